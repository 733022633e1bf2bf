# shellcheck shell=bash
# Functions that .ci/run and .ci/full share.

unset PYTHONDONTWRITEBYTECODE # Thousands of processes would otherwise compile the same modules.
export PIP_COMPILE=false      # Tests import only a small part of the installed packages.
export PINS=${PINS:-required} # A pinned version that is unavailable must fail the run; see deploy/install.py.

# COMMAND:PACKAGE for Debian. A test that needs a missing command is skipped, and reports what is missing.
GATE_TOOLS=(
  make:make git:git curl:curl gcc:build-essential ip:iproute2 nft:nftables mkfs.ext4:e2fsprogs promtool:prometheus
  kubectl:kubernetes-client go:golang-go node:nodejs npm:npm nginx:nginx-light chromium:chromium
)

have() { command -v "$1" >/dev/null 2>&1; }

apt_install() { DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null; }

# install_tools [COMMAND:PACKAGE...] installs the tools of the gate and the given ones. It needs root and apt.
install_tools() {
  have apt-get && [ "$(id -u)" = 0 ] || return 0
  local tool package packages=()
  for tool in "${GATE_TOOLS[@]}" "$@"; do
    have "${tool%:*}" || packages+=("${tool#*:}")
  done
  dpkg -s python3-venv &>/dev/null || packages+=(python3-venv)
  [ "${#packages[@]}" -gt 0 ] || return 0
  apt-get update -qq || echo "could not update the package lists"
  apt_install "${packages[@]}" || for package in "${packages[@]}"; do
    apt_install "$package" || echo "could not install $package: tests that need it will be skipped"
  done
}

# Installs pyright in .venv for the test of the SDK's signatures, which is skipped without it.
install_pyright() {
  have npm || { echo "npm is not installed: the test with pyright will be skipped"; return 0; }
  npm install --silent --no-save --no-package-lock --prefix .venv pyright@1.1.414
}

run_tests() { .venv/bin/python -m pytest -q -n "${WORKERS:-4}" --durations 20 "$@"; }

summary=()
exit_status=0

# step NAME COMMAND... runs the command, records its result and duration for `finish`, and returns its status.
step() {
  local name=$1 started_s=$SECONDS status=0 result=passed
  echo "==> $name"
  "${@:2}" || { status=$? result=FAILED exit_status=1; }
  summary+=("$(printf '%-16s %s %5d s' "$name" "$result" $((SECONDS - started_s)))")
  return "$status"
}

finish() {
  printf '%s\n' "" "${summary[@]}"
  printf '%-23s %5d s\n' total "$SECONDS"
  exit "$exit_status"
}

# pytest handles Ctrl-C itself, so the shell would otherwise continue with the next step.
trap 'exit 130' INT
