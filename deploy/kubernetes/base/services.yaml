# Routes clients to any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: lastgood
  labels: {app.kubernetes.io/name: lastgood}
spec:
  selector: {app.kubernetes.io/name: lastgood}
  ports:
    - {name: http, port: 7801, targetPort: http}
---
# Gives each node a DNS name even before it is ready, because nodes must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: lastgood-nodes
  labels: {app.kubernetes.io/name: lastgood}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: lastgood}
  ports:
    - {name: http, port: 7801, targetPort: http}
    - {name: raft, port: 7811, targetPort: raft}
    - {name: bulk, port: 7821, targetPort: bulk}
---
# This name resolves as long as any pod is ready and not terminating. The preStop hook uses it to detect that the whole
# cluster is shutting down.
apiVersion: v1
kind: Service
metadata:
  name: lastgood-staying
  labels: {app.kubernetes.io/name: lastgood}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: lastgood}
