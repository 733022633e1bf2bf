# How the command line reaches the cluster from another pod, such as that of ../backup.
apiVersion: v1
kind: ConfigMap
metadata:
  name: lastgood-client
  labels: {app.kubernetes.io/name: lastgood}
data:
  LASTGOOD_ENDPOINTS: http://lastgood:7801
