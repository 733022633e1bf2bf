# A three-node cluster with certificates and tokens. Run ./prepare.sh first to generate them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
configMapGenerator:
  - name: lastgood
    files: [node.toml]
secretGenerator:
  - name: lastgood
    files:
      - secrets/ca.pem
      - secrets/tokens
      - secrets/admin.token
      - secrets/write.token
      - secrets/lastgood-0.pem
      - secrets/lastgood-0.key
      - secrets/lastgood-1.pem
      - secrets/lastgood-1.key
      - secrets/lastgood-2.pem
      - secrets/lastgood-2.key
      - secrets/lastgood-3.pem
      - secrets/lastgood-3.key
      - secrets/lastgood-4.pem
      - secrets/lastgood-4.key
      - secrets/lastgood-5.pem
      - secrets/lastgood-5.key
      - secrets/lastgood-6.pem
      - secrets/lastgood-6.key
    # Nodes reload changed files within a second. A name with a hash suffix would needlessly restart them all.
    options: {disableNameSuffixHash: true}
patches:
  - path: statefulset.yaml
  - path: network.yaml
  - path: client.yaml
