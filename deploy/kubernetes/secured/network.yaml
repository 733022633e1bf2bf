# Clients authenticate with a token, so they may connect from anywhere.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: lastgood
spec:
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: lastgood}
      ports:
        - {port: raft}
        - {port: bulk}
    - ports:
        - {port: http}
