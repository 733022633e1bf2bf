# Nodes may connect to each other, to DNS and to a trace collector. Clients must be in the same namespace and have the
# label `lastgood-client: "true"`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: lastgood
  labels: {app.kubernetes.io/name: lastgood}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: lastgood}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: &nodes
        - podSelector:
            matchLabels: {app.kubernetes.io/name: lastgood}
      ports: &all
        - {port: http}
        - {port: raft}
        - {port: bulk}
    - from:
        - podSelector:
            matchLabels: {lastgood-client: "true"}
      ports:
        - {port: http}
  egress:
    - to: *nodes
      ports: *all
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP} # DNS on OpenShift
        - {port: 5353, protocol: TCP}
        - {port: 4318} # the trace collector; must match the port in the `trace_to` setting
