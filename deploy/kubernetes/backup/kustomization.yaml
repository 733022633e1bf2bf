# An hourly backup to a bucket. Add this directory and the cluster's overlay to `resources` in your kustomization.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [cronjob.yaml]
