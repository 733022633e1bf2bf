# An hourly backup into a bucket. Add the folder to `resources` of your own kustomization.yaml, beside that of the cluster.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [cronjob.yaml]
