# The resources that all clusters share. Apply an overlay such as ../three, which adds the peers and the replica count.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [statefulset.yaml, services.yaml, disruption.yaml, network.yaml, client.yaml]
