# `make demo` and `make test` install what they need in .venv; nothing outside this directory is read.
VENV := .venv
BIN := $(VENV)/bin
# An existing environment keeps its Python if that is still supported. The last choice is resolved outside this
# directory, where pyenv would insist on .python-version. deploy/install.py also reads PINS.
PYTHON_VERSION := $(file < .python-version)
PYTHON ?= $(shell for python in $(BIN)/python python$(PYTHON_VERSION); do \
  $$python deploy/require_platform.py 2> /dev/null && echo $$python && exit; done; \
  cd / && python3 -c 'import shlex, sys; print(shlex.quote(sys.executable))' 2> /dev/null || echo python3)
# Tests with real nodes spend much of their time waiting, so four workers keep two cores busy.
WORKERS ?= 4
SEEDS ?= 0:100
SCENARIO ?= partition-leader
SECONDS ?= 20
FAULT_SECONDS ?= 300
TRUST_SEEDS ?= 0:3000
TRUST_ARCHIVE_SEEDS ?= 0:1000
TRUST_TRADE_SEEDS ?= 0:300
TRUST_NEMESES ?= 1 2 3
TRUST_SECONDS ?= 1800
TRUST_FUZZ_SECONDS ?= 60
SEED ?= 1
STAMP := $(VENV)/.installed
SERVER_STAMP := $(VENV)/.runs
MERMAID_VERSION := 13.0.0
MERMAID_STAMP := $(VENV)/docs/mermaid/.$(MERMAID_VERSION)
INSTALL := .python-version deploy/install.py constraints.txt pyproject.toml

# The tests start hundreds of node processes. Without cached bytecode, each would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup demo demo-svg test lint check sim chaos faults fuzz trust bench bench-transfer bench-hotupdate compose-partition damage example players up reference regenerate record-release format wheels bom clean

help:
	@echo "Usage: make TARGET [VARIABLE=value ...]"
	@echo; echo "Try it:"
	@echo "  demo               Watch a game room survive a bad update and node failures"
	@echo "  up                 Run a local cluster until Ctrl-C"
	@echo "  example            Update a game while 1,000 players play (PLAYERS)"
	@echo "  players            Roll back a bad deploy with 100,000 players (PLAYERS)"
	@echo; echo "Develop:"
	@echo "  setup              Create .venv with all development tools (PYTHON, PINS)"
	@echo "  format             Format the code and fix simple lint errors"
	@echo "  lint               Check formatting, style and types"
	@echo "  check              Run lint and the layer, unit and contract tests"
	@echo "  test               Test each guarantee"
	@echo "  reference          Regenerate the reference pages in docs/"
	@echo "  regenerate         Regenerate the pages, unreleased golden files and data"
	@echo "  record-release     Record this commit for the compatibility tests"
	@echo "  docs               Build the manual as a searchable site"
	@echo "  demo-svg           Record the demo for the README"
	@echo "  wheels             Collect the wheels for an offline image build"
	@echo "  bom                Write a software bill of materials"
	@echo "  clean              Delete .venv, caches and results"
	@echo; echo "Inject faults:"
	@echo "  sim                Simulate a cluster (SEED or SEEDS=a:b, NODES, PLANT)"
	@echo "  chaos              Run one fault scenario (SCENARIO, SECONDS, SEED)"
	@echo "  faults             Run all real faults; needs root (SECONDS, SEED)"
	@echo "  damage             Corrupt each file of a node (SEED, ROUNDS, ONLY)"
	@echo "  fuzz               Fuzz each decoder (SECONDS)"
	@echo "  compose-partition  Partition a Docker Compose cluster; needs root"
	@echo "  trust              Run long simulations, faults and fuzzing (5 hours)"
	@echo; echo "Benchmark:"
	@echo "  bench              Measure throughput and latency on this machine"
	@echo "  bench-transfer     Compare transfers with etcd, Redis and rsync (an hour)"
	@echo "  bench-hotupdate    Measure rollbacks, arenas and latency during updates"

setup: $(STAMP)

# The demo and the examples skip the development tools, which take a while to install.
$(STAMP): $(INSTALL)
	@$(PYTHON) deploy/require_platform.py
	@$(PYTHON) deploy/install.py $(VENV) dev
	@touch $(STAMP) $(SERVER_STAMP)

$(SERVER_STAMP): $(INSTALL)
	@$(PYTHON) deploy/require_platform.py
	@$(PYTHON) deploy/install.py $(VENV)
	@touch $(SERVER_STAMP)

demo: $(SERVER_STAMP)
	@$(BIN)/lastgood demo
	@echo; echo "Or watch 1,000 players in a browser while their game is updated:"; echo; echo "  make example"

# Records a run of the demo for the README. The last frame is shown for ten seconds before the animation repeats.
demo-svg: $(SERVER_STAMP)
	@$(PYTHON) -m venv $(VENV)/svg && $(VENV)/svg/bin/pip install --quiet termtosvg-ng==1.4.1
	@$(BIN)/python -m lastgood_server.chaos.demo.recording > $(VENV)/svg/demo.cast
	@$(VENV)/svg/bin/termtosvg render $(VENV)/svg/demo.cast docs/images/demo.svg --template window_frame --loop-delay 10000
	@rm -r $(VENV)/svg

# Skip compilation during the install, because the tests import only a small part of the development tools.
test: export PIP_COMPILE := false
test: setup
	@$(BIN)/python -m pytest -q -n $(WORKERS)

lint: setup
	@$(BIN)/ruff format --check . && $(BIN)/ruff check .
	@$(BIN)/mypy --num-workers 2

check: lint
	@$(BIN)/python -m pytest -q -n $(WORKERS) -m "not slow" tests/tidy tests/unit tests/contract

sim: setup
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster $(if $(filter command line,$(origin SEED)),--trace $(SEED),--seeds $(SEEDS)) \
	  --jobs 2 $(or $(NODES:%=--nodes %),--nodes 3 --nodes 5) $(PLANT:%=--plant %)

chaos: setup
	@$(BIN)/lastgood chaos run $(SCENARIO) --seconds $(SECONDS) --seed $(SEED)

fuzz: setup
	@$(BIN)/python -m lastgood_server.chaos.fuzz all --seconds $(SECONDS)
	@HYPOTHESIS_PROFILE=random $(BIN)/python -m pytest -q tests/fuzz tests/unit/wal tests/unit/node/test_twin.py

# Runs the partition experiment on docker-compose.yml. Requires root, a container engine and the image.
compose-partition: setup
	@$(BIN)/python -m lastgood_server.chaos.transfer_cuts.compose $(if $(filter command line,$(origin SECONDS)),--seconds $(SECONDS))

faults: setup
	@$(BIN)/lastgood chaos run nemesis --seconds $(if $(filter command line environment,$(origin SECONDS)),$(SECONDS),$(FAULT_SECONDS)) --seed $(SEED) $(NODES:%=--nodes %)
	@$(BIN)/python -m pytest -q tests/root

trust: setup
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --seeds $(TRUST_SEEDS) --nodes 3 --jobs 2
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --seeds $(TRUST_SEEDS) --nodes 5 --jobs 2
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --history --seeds $(TRUST_SEEDS) --jobs 2
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --fleet --seeds $(TRUST_SEEDS) --jobs 2
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --archive --seeds $(TRUST_ARCHIVE_SEEDS) --jobs 2
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --trades --seeds $(TRUST_TRADE_SEEDS) --jobs 2
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --deadlines --seeds $(TRUST_SEEDS) --jobs 2
	@$(BIN)/python -m lastgood_server.chaos.sim.cluster --locks --seeds $(TRUST_SEEDS) --jobs 2
	@for seed in $(TRUST_NEMESES); do \
	  $(BIN)/lastgood chaos run nemesis --seconds $(TRUST_SECONDS) --seed $$seed --result results/nemesis-$$seed; status=$$?; \
	  if [ $$status = 5 ]; then continue; fi; \
	  $(BIN)/lastgood chaos report results/nemesis-$$seed && [ $$status = 0 ] || exit 1; \
	done
	@$(BIN)/python -m lastgood_server.chaos.fuzz all --seconds $(TRUST_FUZZ_SECONDS)

bench: setup
	@$(BIN)/python -m benchmarks

# Reports medians over RUNS runs. SIZE_MIB sets the state size for the rejoin and delta transfers. The results are
# compared with etcd, redis-server and rsync if those are installed.
bench-transfer: setup
	@$(BIN)/python -m benchmarks transfer --page docs/benchmarks.md $(RUNS:%=--runs %) $(SIZE_MIB:%=--size-mib %) $(FOLDER:%=--folder %)
	@$(BIN)/python -m benchmarks.chart docs/benchmarks.md docs/images/etcd.svg

# Reports medians over RUNS runs, with PLAYERS players in the room.
bench-hotupdate: setup
	@$(BIN)/python -m benchmarks hotupdate $(RUNS:%=--runs %) $(PLAYERS:%=--players %) $(FOLDER:%=--folder %)

# Runs a game room with PLAYERS players, and updates its code five times.
example: $(SERVER_STAMP)
	@$(BIN)/python -m examples.arena_server $(PLAYERS:%=--players %) $(FOLDER:%=--folder %)

# Rolls back a bad version of a game while PLAYERS players (100,000 by default) keep playing.
players: $(SERVER_STAMP)
	@$(BIN)/python -m examples.players $(PLAYERS:%=--players %)

up: $(SERVER_STAMP)
	@$(BIN)/lastgood up

# Applies every kind of corruption to every file in a node's data directory, on a real cluster. ROUNDS repeats this on
# further nodes, and ONLY selects the files whose path contains that text.
damage: setup
	@$(BIN)/python -m lastgood_server.chaos.damage --seed $(SEED) $(ROUNDS:%=--rounds %) $(ONLY:%=--only %)

# Regenerates the pages in docs/ that are derived from the code.
reference: setup
	@$(BIN)/python -m lastgood_server.tools.cli.reference docs
	@$(BIN)/python -m lastgood_server.cluster.api.errorsdoc > docs/errors.md
	@$(BIN)/python -m benchmarks.chart docs/benchmarks.md docs/images/etcd.svg

# Also regenerates the golden files and the stored data of the current feature level, unless a release has frozen them.
regenerate: reference
	@REGENERATE_GOLDEN=1 $(BIN)/python -m pytest -q $$(grep -rl --include='test_*.py' 'import assert_golden' tests)
	@$(BIN)/python -m tests.compat.make_level

# Records the current commit in tests/compat. CONTRIBUTING.md lists the steps of a release.
record-release: setup
	@$(BIN)/python -m tests.compat.record

format: setup
	@$(BIN)/ruff format . && $(BIN)/ruff check --fix .

# The site generator has its own environment, so that no other target installs it.
.PHONY: docs
docs: $(MERMAID_STAMP)
	@$(VENV)/docs/bin/python -m docs.site
	@echo "To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory results/docs/site"

$(VENV)/docs/.installed: docs/site/requirements.txt
	@$(PYTHON) -m venv --clear $(@D)
	@$(@D)/bin/pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

# The site serves its own copy of Mermaid, so that its diagrams need no CDN.
$(MERMAID_STAMP): $(VENV)/docs/.installed
	@command -v npm > /dev/null || { echo "make docs needs npm to fetch Mermaid, which draws the diagrams" >&2; exit 1; }
	@mkdir -p $(@D) && cd $(@D) && npm pack --loglevel error mermaid@$(MERMAID_VERSION) > /dev/null
	@cd $(@D) && tar -xzf mermaid-$(MERMAID_VERSION).tgz --strip-components 1 package/dist/mermaid.min.js package/LICENSE
	@touch $@

# Collects the wheels for an offline image build (see Dockerfile).
wheels: setup
	@$(BIN)/python -m pip wheel --quiet --wheel-dir deploy/wheels -c constraints.txt 'setuptools>=77' '.[server]'
	@rm deploy/wheels/lastgood-*.whl

# Lists a node's dependencies at the versions that the image pins (see deploy/kubernetes/policy/README.md).
bom:
	@rm -rf $(VENV)/bom && mkdir -p $(VENV)/bom results
	@$(PYTHON) -m venv $(VENV)/bom/runs && $(VENV)/bom/runs/bin/pip install --quiet -c constraints.txt '.[server]'
	@$(VENV)/bom/runs/bin/pip uninstall --quiet --yes pip setuptools
	@$(PYTHON) -m venv $(VENV)/bom/tool && $(VENV)/bom/tool/bin/pip install --quiet cyclonedx-bom==9.0.2
	@env -u PYTHONPATH $(VENV)/bom/tool/bin/cyclonedx-py environment $(VENV)/bom/runs/bin/python \
	  --pyproject pyproject.toml --output-reproducible --output-file results/lastgood.cdx.json
	@rm -r $(VENV)/bom; echo results/lastgood.cdx.json

clean:
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis results
