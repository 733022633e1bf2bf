# shellcheck shell=bash
# Functions that .ci/run and .ci/full share.

unset PYTHONDONTWRITEBYTECODE # Thousands of processes would otherwise compile the same modules.
export PIP_COMPILE=false      # Tests import only a small part of the installed packages.
export PINS=${PINS:-required} # A pinned version that is unavailable must fail the run; see deploy/install.py.

# COMMAND:PACKAGE for Debian. A test that needs a missing command is skipped, and reports what is missing.
GATE_TOOLS=(
  make:make git:git curl:curl gcc:build-essential ip:iproute2 nft:nftables mkfs.ext4:e2fsprogs promtool:prometheus
  kubectl:kubernetes-client nginx:nginx-light chromium:chromium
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
  [ "${#packages[@]}" -gt 0 ] || return 0
  apt-get update -qq || echo "could not update the package lists"
  apt_install "${packages[@]}" || for package in "${packages[@]}"; do
    apt_install "$package" || echo "could not install $package: tests that need it will be skipped"
  done
}

# Debian's package is too old, so the machine must provide Node.js.
require_node() {
  local major_min=26 version
  version=$(node --version 2>/dev/null)
  [[ $version =~ ^v([0-9]+) ]] && ((BASH_REMATCH[1] >= major_min)) && have npm && return
  echo "the tests need Node.js $major_min or later and npm on the PATH; node is ${version:-not installed}" >&2
  return 1
}

# Debian's package is too old for the Go client, so this installs Go from conda-forge in .venv if the machine has none
# that is new enough. Without micromamba, the tests of that client are skipped.
provide_go() {
  local version_min
  version_min=$(sed -n 's/^go //p' examples/clients/go.mod)
  [ -x .venv/go/bin/go ] && export PATH=$PWD/.venv/go/bin:$PATH
  if ! printf '%s\n' "go$version_min" "$(go env GOVERSION 2>/dev/null)" | sort --check=quiet --version-sort; then
    have micromamba || { echo "found neither Go $version_min nor micromamba: tests that need Go will be skipped"; return; }
    micromamba create --yes --quiet --prefix "$PWD/.venv/go" --override-channels --channel conda-forge \
      "go-nocgo>=$version_min" || return
    export PATH=$PWD/.venv/go/bin:$PATH
  fi
  go -C examples/clients vet . # This also compiles the standard library, which could exceed the timeout of a test.
}

# Installs pyright in .venv for the test of the SDK's signatures, which is skipped without it.
install_pyright() {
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
