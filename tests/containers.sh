#!/usr/bin/env bash
# Tests docker-compose.yml on a private Docker engine in its own network namespace. It uses no host ports and pulls
# no images. It needs root and the Debian packages docker.io, docker-compose, iptables and python3-venv.
#   tests/containers.sh [PYTEST_OPTIONS]
set -euo pipefail
cd "$(dirname "$0")/.."
for tool in dockerd docker docker-compose iptables ip unshare dpkg; do
  command -v "$tool" >/dev/null || { echo "cannot test containers: $tool is not installed" >&2; exit 1; }
done
[ "$(id -u)" = 0 ] || { echo "cannot test containers: root is required" >&2; exit 1; }
if [ -z "${LASTGOOD_ENGINE:-}" ]; then
  make wheels
  LASTGOOD_ENGINE=$(mktemp -d) exec unshare --net "$0" "$@"
fi

engine=$LASTGOOD_ENGINE
export DOCKER_HOST=unix://$engine/socket DOCKER_BUILDKIT=0
unset LASTGOOD_ENGINE
ip link set lo up
dockerd --data-root "$engine/data" --exec-root "$engine/run" --pidfile "$engine/pid" --host "$DOCKER_HOST" &>"$engine/log" &
dockerd=$!
end() {
  kill "$dockerd" 2>/dev/null || true
  wait "$dockerd" || true
  rm -r --one-file-system "$engine"
}
trap end EXIT
for _ in {1..120}; do docker info &>/dev/null && break; sleep 0.5; done
docker info >/dev/null || { tail "$engine/log"; exit 1; }

# Builds a Python base image from the files of the locally installed packages.
packages=$(apt-cache depends --recurse --no-{recommends,suggests,conflicts,breaks,replaces,enhances} \
  python3-venv ca-certificates libstdc++6 bash dash coreutils findutils grep sed | grep '^[a-z0-9]' | sort -u)
{
  dpkg -L $(dpkg-query -f '${db:Status-Abbrev}${binary:Package}\n' -W $packages 2>/dev/null | sed -n 's/^ii *//p') |
    sed -nE 's,^/(bin|sbin|lib|lib64)/,/usr/\1/,; \,^/(bin|sbin|lib|lib64|\.)?$,d; \,^/usr/share/(doc|man|locale),d; /^\//p' | sort -u
  ls -d /bin /sbin /lib /lib64
  find /usr/lib/python3.* -path '*/__pycache__*' # No package lists the bytecode, but health checks are slow without it.
} | tar -C / --no-recursion --ignore-failed-read -cf - -T - 2>/dev/null | docker import - lastgood-base >/dev/null
docker build --quiet --network none --build-arg BASE=lastgood-base -t lastgood:0.13.0 .

.venv/bin/python -m pytest -q tests/system/operations/test_compose.py "$@"
make compose-partition
