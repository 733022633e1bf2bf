apiVersion: batch/v1
kind: CronJob
metadata:
  name: lastgood-backup
  labels: {app.kubernetes.io/name: lastgood-backup}
spec:
  schedule: "17 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 10800 # a job that hangs would prevent all later ones
      backoffLimit: 3 # each attempt continues where the last one stopped
      template:
        metadata:
          # The pod is labelled as a client, so the NetworkPolicy lets it reach both the nodes and the bucket.
          labels: {app.kubernetes.io/name: lastgood-backup, lastgood-client: "true"}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: lastgood:0.14.0
              command: [lastgood, backup, run, $(REPOSITORY), --prefix, "", --keep-hourly, "48", --keep-daily, "30"]
              envFrom:
                - configMapRef: {name: lastgood-client}
                - secretRef: {name: lastgood-backup} # provides REPOSITORY and the bucket's AWS_* variables
              resources:
                requests: {cpu: 100m, memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: secrets, mountPath: /etc/lastgood-secrets, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - name: secrets
              secret:
                secretName: lastgood
                optional: true # only the ../secured overlay creates this Secret
                defaultMode: 0440
                items: [{key: ca.pem, path: ca.pem}, {key: write.token, path: write.token}]
            - name: tmp
              emptyDir: {sizeLimit: 1Gi}
