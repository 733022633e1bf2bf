#!/usr/bin/env bash
# Tests docker-compose.yml on a private Docker engine in its own network namespace. It uses no host ports and pulls
# no images. It needs root and the Debian packages docker.io, docker-compose, iptables and libpython3-stdlib.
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

# Builds a base image from the files of the locally installed packages, with the Python of .venv in /usr/local.
python_prefix=$(.venv/bin/python -c 'import os, sys; print(os.path.realpath(sys.base_prefix))')
python=$(.venv/bin/python -c 'import sysconfig; print("python" + sysconfig.get_python_version())')
packages=$(apt-cache depends --recurse --no-{recommends,suggests,conflicts,breaks,replaces,enhances} \
  libpython3-stdlib ca-certificates libstdc++6 bash dash coreutils findutils grep sed | grep '^[a-z0-9]' | sort -u)
{
  dpkg -L $(dpkg-query -f '${db:Status-Abbrev}${binary:Package}\n' -W $packages 2>/dev/null | sed -n 's/^ii *//p') |
    sed -nE 's,^/(bin|sbin|lib|lib64)/,/usr/\1/,; \,^/(bin|sbin|lib|lib64|\.)?$,d; \,^/usr/share/(doc|man|locale),d; /^\//p' | sort -u
  ls -d /bin /sbin /lib /lib64
} | tar -C / --no-recursion --ignore-failed-read -cf "$engine/base.tar" -T - 2>/dev/null
mkdir -p "$engine"/usr/local/{bin,lib}
ln -s "$python" "$engine/usr/local/bin/python3"
cp "$python_prefix/bin/$python" "$engine/usr/local/bin"
find "$python_prefix/lib" -maxdepth 1 \( -name "$python" -o -name '*.so*' \) -exec cp -at "$engine/usr/local/lib" {} +
tar -C "$engine" --exclude={site-packages,test} -rf "$engine/base.tar" usr/local
docker import -c 'ENV PATH=/usr/local/bin:/usr/bin LD_LIBRARY_PATH=/usr/local/lib' "$engine/base.tar" lastgood-base >/dev/null
docker build --quiet --network none --build-arg BASE=lastgood-base -t lastgood:0.14.0 .

.venv/bin/python -m pytest -q tests/system/operations/test_compose.py "$@"
make compose-partition
