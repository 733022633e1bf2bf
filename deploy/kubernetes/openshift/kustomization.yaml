# Removes the fixed user and group IDs, for platforms such as OpenShift 4 that assign a range of IDs to each namespace.
# Add this directory to `components` in your kustomization.yaml.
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
