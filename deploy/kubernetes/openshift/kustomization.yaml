# For platforms that give each namespace its own range of users and refuse others, as OpenShift 4 does. Add the folder to
# `components` of your own kustomization.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: lastgood
      spec:
        template:
          spec:
            securityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
  - target: {kind: CronJob, name: lastgood-backup}
    patch: |-
      apiVersion: batch/v1
      kind: CronJob
      metadata:
        name: lastgood-backup
      spec:
        jobTemplate:
          spec:
            template:
              spec:
                securityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
