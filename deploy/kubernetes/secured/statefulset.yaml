apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: lastgood
spec:
  template:
    spec:
      containers:
        - name: node
          env:
            # LASTGOOD_ID is repeated because kustomize puts these variables before those of the base, and $(NAME) can
            # refer only to earlier variables.
            - name: LASTGOOD_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: LASTGOOD_TLS_CERT, value: /etc/lastgood-secrets/$(LASTGOOD_ID).pem}
            - {name: LASTGOOD_TLS_KEY, value: /etc/lastgood-secrets/$(LASTGOOD_ID).key}
            - {name: LASTGOOD_ENDPOINTS, value: "https://localhost:7801"}
            - {name: LASTGOOD_CACERT, value: /etc/lastgood-secrets/ca.pem}
            - {name: LASTGOOD_TOKEN_FILE, value: /etc/lastgood-secrets/admin.token}
          startupProbe: {httpGet: {scheme: HTTPS}}
          livenessProbe: {httpGet: {scheme: HTTPS}}
          readinessProbe: {httpGet: {scheme: HTTPS}}
          volumeMounts:
            - {name: secrets, mountPath: /etc/lastgood-secrets, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: lastgood, defaultMode: 0440}
