# Connection settings for `lastgood` commands in other pods, such as the job in ../backup.
apiVersion: v1
kind: ConfigMap
metadata:
  name: lastgood-client
  labels: {app.kubernetes.io/name: lastgood}
data:
  LASTGOOD_ENDPOINTS: http://lastgood:7801
