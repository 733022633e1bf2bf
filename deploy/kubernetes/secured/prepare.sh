#!/usr/bin/env bash
# Generates a certificate authority, tokens, and certificates for up to seven nodes in secrets/, from which
# kustomization.yaml builds a Secret. Run it again before the certificates expire after a year, or to change the
# namespace. Later runs replace only the nodes' certificates.
set -euo pipefail
cd "$(dirname "$0")"
LASTGOOD=${LASTGOOD:-lastgood}
: "${NAMESPACE:?name the namespace of the cluster: NAMESPACE=games $0}"
umask 077
mkdir -p secrets
names=localhost,127.0.0.1,lastgood,lastgood.$NAMESPACE,lastgood.$NAMESPACE.svc,lastgood.$NAMESPACE.svc.cluster.local
nodes=()
for node in lastgood-{0..6}; do
  nodes+=(--node "$node=$node.lastgood-nodes,$node.lastgood-nodes.$NAMESPACE.svc.cluster.local,$names")
done
# Use a staging directory, so that a failure leaves the old certificates intact.
staging=$(mktemp -d secrets/new.XXXXXX)
trap 'rm -r "$staging"' EXIT
[ ! -e secrets/ca.pem ] || cp secrets/ca.pem secrets/ca.key "$staging"
"$LASTGOOD" certs "$staging" "${nodes[@]}" >/dev/null
mv "$staging"/* secrets
if [ ! -s secrets/tokens ]; then
  for role in read write admin; do
    "$LASTGOOD" token new --role "$role" --name "kubernetes-$role" --out "secrets/$role.token"
  done >secrets/tokens
fi
echo "$PWD/secrets has the certificates for namespace $NAMESPACE, and the tokens"
