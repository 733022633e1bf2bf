# What every size of cluster shares. Apply one of the folders beside this one: they add the peers and the number of nodes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [statefulset.yaml, services.yaml, disruption.yaml, network.yaml, client.yaml]
