apiVersion: v1
kind: ConfigMap
metadata:
  name: lastgood-client
data:
  LASTGOOD_ENDPOINTS: https://lastgood:7801
  LASTGOOD_CACERT: /etc/lastgood-secrets/ca.pem
  LASTGOOD_TOKEN_FILE: /etc/lastgood-secrets/write.token
