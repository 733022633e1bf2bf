# Draining machines evicts at most one lastgood node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lastgood
  labels: {app.kubernetes.io/name: lastgood}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: lastgood}
