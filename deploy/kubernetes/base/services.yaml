# For clients: any node that is ready.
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
# For the nodes: a name for each, also before it is ready, since they need each other to become so.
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
# For a pod that stops: this name exists as long as some pod is ready and does not stop.
apiVersion: v1
kind: Service
metadata:
  name: lastgood-staying
  labels: {app.kubernetes.io/name: lastgood}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: lastgood}
