#!/usr/bin/env bash
# Runs a command on the volume of a node that is stopped or keeps crashing, in a pod with the nodes' image and user.
#   NAMESPACE=games maintain.sh lastgood-1 rm /data/node/halted
set -euo pipefail
if [ $# -lt 2 ] || [ -z "${NAMESPACE:-}" ]; then
  echo "usage: NAMESPACE=games $0 POD COMMAND…" >&2
  exit 2
fi
node=$1
pod=lastgood-maintenance
shift
kubectl() { command kubectl --namespace "$NAMESPACE" "$@"; }
node_pod_spec() { kubectl get statefulset lastgood --output "jsonpath={.spec.template.spec.$1}"; }

kubectl get persistentvolumeclaim "data-$node" >/dev/null
kubectl create --filename - >&2 <<END
apiVersion: v1
kind: Pod
metadata: {name: $pod}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: $(node_pod_spec securityContext)
  imagePullSecrets: $(node_pod_spec imagePullSecrets)
  tolerations: $(node_pod_spec tolerations)
  affinity:
    podAffinity: # while the node's pod exists, its volume is on that machine
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector: {matchLabels: {statefulset.kubernetes.io/pod-name: $node}}
  containers:
    - name: maintenance
      image: $(node_pod_spec 'containers[0].image')
      command: [sleep, infinity]
      securityContext: $(node_pod_spec 'containers[0].securityContext')
      volumeMounts: [{name: data, mountPath: /data}, {name: tmp, mountPath: /tmp}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data-$node}}
    - {name: tmp, emptyDir: {}}
END
trap 'kubectl delete pod $pod >&2' EXIT
kubectl wait --for condition=Ready --timeout 5m "pod/$pod" >&2
kubectl exec --stdin "$pod" -- "$@"
