.DEFAULT_GOAL := help
# Clusters lose their leases if the simulator or the linters take all processors.
.NOTPARALLEL:

PYTHON ?=
ENGINE ?= sqlite
ENGINES ?= postgresql mysql mariadb
ARGS ?=
PART ?=
HOURS ?=
MARK ?= soak
SEED ?= 1
SEEDS ?= 2
SOAK_SEEDS ?= 75
ROUNDS ?= 10
MINUTES ?= 60
SHAPE ?= three
# The virtual environment whose primacy the crash test runs.
TESTED ?= .venv
WORKERS ?= $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)

BIN := .venv/bin
STAMP := .venv/.installed
PYTEST := $(BIN)/python -m pytest -q
# Each file stays with one worker, so that its tests can share a cluster. Such tests often
# wait, so it takes one more worker than processors to keep these busy.
PARALLEL := -n $$(($(WORKERS) + 1)) --dist loadfile --no-loadscope-reorder
# The quick tier's clusters are small, and wait more than they compute.
PARALLEL_QUICK := $(subst + 1,+ 2,$(PARALLEL))
QUICK := not servers and not soak
FIRST_TESTS := tests/integration/test_smoke.py tests/tidy tests/unit
COMPILE := $(BIN)/uv pip compile --quiet --universal --python-version 3.15 --all-extras --custom-compile-command "make lock"
INSTALL_SERVERS := $(BIN)/python scripts/install_servers.py
# Installs the server for ENGINE, unless it is built in, and puts its programs on the path.
WITH_ENGINE := $(if $(wildcard scripts/servers/$(ENGINE).toml),\
	server=$$($(INSTALL_SERVERS) $(ENGINE)) && PATH="$$server/bin:$$PATH")
# A part that was run with other variables, such as ARGS, does not count in the report.
UNRECORDED := $(if $(filter-out PART=% HOURS=% PYTHON=% WORKERS=%,$(MAKEOVERRIDES)),--unrecorded)
# The tests start many Python processes, which should share compiled modules.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: $(shell grep -oE '^[a-z-]+:' Makefile | tr -d :)

help:  ## List the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 16

install: $(STAMP)  ## Create .venv from requirements.lock

$(STAMP): requirements.lock pyproject.toml scripts/make-venv.sh
	@bash scripts/make-venv.sh "$(PYTHON)"
	@touch $(STAMP)

demo: install  ## Show a cluster surviving four faults (ENGINE=..., ARGS="--fault all")
	@$(WITH_ENGINE) $(BIN)/primacy demo --engine $(ENGINE) $(ARGS)

test: install  ## Run the unit tests, and take one SQLite cluster through its main tasks
	$(PYTEST) $(FIRST_TESTS) -m "$(QUICK)" $(PARALLEL) $(ARGS)

test-all: test test-rest  ## Run the static checks and all tests that need only Python

test-rest: lint types layers
	$(PYTEST) tests $(FIRST_TESTS:%=--ignore=%) -m "$(QUICK)" $(PARALLEL_QUICK) --durations=15 $(ARGS)

test-servers: servers  ## Install outside servers and test against them (Debian, as root)
	$(PYTEST) tests -m "servers and not soak" $(PARALLEL) --durations=15 $(ARGS)

test-install: install  ## Test the wheel on every engine with the newest dependencies (Debian, as root)
	$(PYTEST) tests/integration/install/test_wheel.py -m "not soak" $(ARGS)

soak: install  ## Search for faults (PART=NAME or HOURS=N), or show all results
	@$(BIN)/python scripts/soak.py $(UNRECORDED) $(HOURS:%=--hours %) $(PART)

release-check: install  ## Run what a release needs, or one PART of it (Debian, as root)
	@$(BIN)/python scripts/soak.py $(UNRECORDED) --check $(PART)

check: lint types layers unit  ## Run the static checks and the unit tests

lint: install  ## Check formatting and style
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	@find src benchmarks -name '*.py' -exec awk 'FNR == 501 { print "warning: " FILENAME \
		" has over 500 lines; split it if it has more than one job" }' {} +

types: install  ## Check type annotations
	$(BIN)/mypy --num-workers auto src

layers: install  ## Check the import rules between packages
	PYTHONPATH=src $(BIN)/lint-imports

unit: install  ## Run the unit tests
	$(PYTEST) tests/unit tests/tidy -m "$(QUICK)" $(PARALLEL)

sim: sim-seeds  ## Run the simulator's tests and SEEDS seeds for each engine model
	$(PYTEST) tests/sim -m "$(QUICK)" -n $(WORKERS) --dist worksteal

sim-seeds: install
	$(BIN)/primacy sim run --seeds $(SEEDS)
	$(BIN)/primacy sim run --engine sqlite --seeds $(SEEDS)

integration: install  ## Test real processes, sockets and SQLite clusters
	$(PYTEST) tests/integration tests/conformance -m "$(QUICK)" $(PARALLEL) --durations=15 $(ARGS)

servers: install  ## Install the outside servers in scripts/servers without starting them
	@$(INSTALL_SERVERS) >/dev/null

spec: install  ## Check all TLA+ models and their broken variants (ARGS="-k lease")
	@$(INSTALL_SERVERS) java >/dev/null
	$(PYTEST) tests/spec -n $(WORKERS) --dist worksteal $(ARGS)

spec-soak:  ## Check the TLA+ models at larger bounds, which takes hours
	SPEC_BOUNDS=soak $(MAKE) spec ARGS="-k passes $(ARGS)"

soak-folder: install
	$(PYTEST) $(FOLDER) -m $(MARK) --durations=15 $(or $(ARGS),$(PARALLEL))

crash-test: install  ## Crash a cluster during bulk work (ENGINE=... SHAPE=... SEED=... MINUTES=...; as root)
	@$(INSTALL_SERVERS) network etcd $(filter-out sqlite,$(ENGINE)) >/dev/null
	$(TESTED)/bin/python -m tests.integration.crash.run $(ENGINE) --shape $(SHAPE) --seed $(SEED) --minutes $(MINUTES) $(ARGS)

crash-seed:
	$(MAKE) crash-test MINUTES=0 ARGS="--rounds 3 $(ARGS)"

suite-test: install  ## Use MariaDB's test suite as a workload (ENGINE=... SEED=... MINUTES=...; as root)
	$(BIN)/python -m tests.integration.suite.run $(ENGINE) --seed $(SEED) --minutes $(MINUTES) $(ARGS)

# A seed draws nearly the same setup for both engine models, so each model gets its own seeds.
soak-seeds: install
	$(BIN)/primacy sim run --first-seed $(SEED) --seeds $(SOAK_SEEDS) $(ARGS)
	$(BIN)/primacy sim run --engine sqlite --first-seed $$(($(SEED) + $(SOAK_SEEDS))) --seeds $(SOAK_SEEDS) $(ARGS)
	$(BIN)/primacy sim run --engine sqlite --consensus paxos --first-seed $(SEED) --seeds 25 $(ARGS)

soak-faults:
	$(MAKE) demo ARGS="--fault all $(ARGS)"

soak-bulk-%:
	$(MAKE) crash-test ENGINE=$* SHAPE=all MINUTES=15 ARGS="--rounds 3 --second-faults 3 $(ARGS)"

# With the starts and the restores, the four engines take about ten minutes.
soak-groups:
	for engine in sqlite postgresql mariadb mysql; do \
		$(MAKE) crash-test ENGINE=$$engine SHAPE=groups MINUTES=1.7 ARGS="--rounds 3 $(ARGS)" || exit; done

# With the cluster's start and the restore, each engine takes about five minutes.
soak-sample-%:
	$(MAKE) suite-test ENGINE=$* MINUTES=4

soak-crashes: install
	$(BIN)/python -m tests.integration.sqlite.crashing --kills 200 --seed $(SEED)
	$(BIN)/python -m tests.integration.sqlite.counting --failovers 20 --seed $(SEED)

soak-growth: install
	$(BIN)/python benchmarks/sqlite_growth.py
	$(BIN)/python -m tests.unit.engines.sqlite.storage.random_sql --statements 100000 --seed $(SEED)

soak-actions-%: servers
	$(BIN)/python -m tests.integration.administrator.soak $* --seed $(SEED) $(ARGS)

soak-administrator: $(ENGINES:%=soak-actions-%)

soak-sqlite: soak-crashes soak-growth

mutants: install  ## Check that the simulator finds each deliberately inserted bug
	$(BIN)/python -m tests.sim.mutants $(ARGS)

calm: install  ## Count unnecessary failovers during MINUTES of processor load
	$(WITH_ENGINE) $(BIN)/python benchmarks/false_failovers.py --engine $(ENGINE) --minutes $(MINUTES) $(ARGS)

bench: install  ## Measure failover times and SQLite throughput
	$(WITH_ENGINE) $(BIN)/python benchmarks/failover.py --engine $(ENGINE) --rounds $(ROUNDS) $(ARGS)
	$(BIN)/python benchmarks/sqlite.py
	$(BIN)/python benchmarks/sqlite_vs_postgresql.py

docs: install  ## Regenerate the references and build the manual into site/
	$(BIN)/python scripts/generate_reference.py
	$(BIN)/mkdocs build --strict

golden: install  ## Rewrite the expected output of golden tests; review the diff afterwards
	REWRITE=1 $(PYTEST) tests/unit -k "script or golden"
	git diff --stat -- '*/testdata/*' docs/openapi.json

fix: install  ## Format the code and apply automatic fixes
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

lock: install  ## Pin the dependencies of pyproject.toml in requirements.lock and the constraints
	$(COMPILE) --generate-hashes --no-emit-index-url --group dev $(ARGS) pyproject.toml -o requirements.lock
	$(COMPILE) --no-annotate --constraints requirements.lock pyproject.toml -o src/primacy/constraints.txt
