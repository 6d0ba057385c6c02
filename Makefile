# Everything runs in .venv, which is created at the first use. Another interpreter: make PYTHON=/path/to/python3.12 ...
SHELL := /bin/sh
VENV := .venv
PYTHON ?= $(shell tools/find-python)
BIN := $(VENV)/bin
# Our packages are built by the setuptools of the environment, not by one that is fetched for each of them. And Python
# compiles what is imported: all modules of all packages would take longer than the rest of the installation.
# Setuptools would warn of each package that it is installed as a link to its sources.
INSTALL := -m pip --disable-pip-version-check --quiet install --no-build-isolation --no-compile
# If the environment forbids stored bytecode, each of many hundred processes would compile everything again.
unexport PYTHONDONTWRITEBYTECODE
VERSIONS := 3.11 3.12 3.13
# Four processes share the test files, since many tests wait for most of their time. A file stays whole, because its
# tests may share a cluster. tests/conftest.py orders the files.
SIDE_BY_SIDE := -n 4 --dist loadfile --no-loadscope-reorder --max-worker-restart 2

.DEFAULT_GOAL := help
.PHONY: help demo page test tests test-fast test-rest test-long test-pythons prove fuzz lint types fix proto bench \
	bench-peers bench-models docs release clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: $(VENV)/runtime ## Three nodes on real disks: kill the leader under load, lose nothing (about 20 s)
	$(BIN)/geraft demo

page: $(VENV)/runtime ## Three temporary nodes and their web page, until Ctrl-C
	@$(BIN)/python -c "import geraft_web" 2>/dev/null || PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e plugins/geraft-web
	$(BIN)/geraft web --try --open

test: $(VENV)/dev ## Lint, types, and the most important tests: about four minutes on two cores
	@$(MAKE) --no-print-directory --jobs 2 lint types tests

# Without bytecode, each of the four processes would compile all modules at the first run.
tests: $(VENV)/dev
	@[ -d tests/__pycache__ ] || $(BIN)/python -m pytest -q --collect-only >/dev/null || true
	$(BIN)/python -m pytest -q -m "not long and (not slow or essential)" $(SIDE_BY_SIDE)

test-rest: $(VENV)/dev ## All other tests, except those that take minutes each: about ten minutes
	$(BIN)/python -m pytest -q -m "slow and not essential and not long" $(SIDE_BY_SIDE)

test-fast: $(VENV)/dev ## The tests to run while working: those that take less than half a second each
	$(BIN)/python -m pytest -q -m "not slow and not long" $(SIDE_BY_SIDE)

test-long: $(VENV)/dev ## The tests that take minutes each; no other command runs them
	$(BIN)/python -m pytest -q -m long --timeout 1800

prove: $(VENV)/runtime ## The simulator, the differential tests and chaos at length: about 90 minutes (ARGS="--help" shows how to run less)
	$(BIN)/python tools/prove $(ARGS)

fuzz: $(VENV)/dev ## Almost valid bytes for everything that decodes bytes: about five minutes (ARGS="--seconds 300" for more)
	$(BIN)/python tests/fuzz/fuzzing.py $(ARGS)

test-pythons: ## Process ends, forks, servers and threads on the other supported Pythons (MARKS="not long": all tests)
	@for version in $(filter-out $(shell $(PYTHON) -c 'import sys; print("%d.%d" % sys.version_info[:2])'),$(VERSIONS)); do \
		python=$$(tools/find-python $$version); \
		if [ -z "$$python" ]; then echo "== Python $$version: skipped, this machine has none"; continue; fi; \
		echo "== Python $$version: $$python"; \
		[ -f $(VENV)-$$version/made ] || tools/make-venv "$$python" $(VENV)-$$version || exit 1; \
		PYTHONWARNINGS=ignore $(VENV)-$$version/bin/python $(INSTALL) -e '.[suite,rocksdb]' \
			$(addprefix -e ,$(dir $(wildcard plugins/*/setup.cfg))) || exit 1; \
		$(VENV)-$$version/bin/python -m pytest -q -m "$(or $(MARKS),interpreter and not long)" $(SIDE_BY_SIDE) || exit 1; \
	done

lint: $(VENV)/dev ## Style and formatting; changes nothing
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/dev ## mypy --strict
	$(BIN)/mypy

fix: $(VENV)/dev ## Format the sources, and repair what ruff can
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

proto: $(VENV)/dev ## Generate geraft/pb from proto/
	$(BIN)/python tools/generate_code.py .

bench: $(VENV)/runtime ## Writes and reads per second, compared with the parts without Raft: some five minutes
	$(BIN)/python benchmarks/writes.py $(ARGS)

bench-peers: $(VENV)/peers ## geraft beside etcd, ZooKeeper, PySyncObj and Redis, called from Python: some 15 minutes (ARGS="--only redis": two)
	$(BIN)/python benchmarks/peers.py $(ARGS)

bench-models: $(VENV)/peers ## Django's ORM on geraft, beside PostgreSQL and plain SQLite: some two minutes
	$(BIN)/python benchmarks/models.py $(ARGS)

docs: $(VENV)/docs ## The pages of docs/ and the reference as HTML, in build/docs
	$(BIN)/sphinx-build -q -W --keep-going -j auto -c docs -d build/doctrees . build/docs
	@echo "open build/docs/index.html"

release: $(VENV)/release ## Build the packages, check them, and run the demo from the wheel (VERSION=1.2.0 cuts and tags it)
	$(BIN)/python tools/release $(VERSION)

clean: ## Remove the environments and all generated files
	rm -rf $(VENV) $(addprefix $(VENV)-,$(VERSIONS)) *.egg-info build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(VENV)/made:
	tools/make-venv "$(PYTHON)" $(VENV)

$(VENV)/runtime: setup.cfg pyproject.toml | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e .
	@touch $@

$(VENV)/dev: setup.cfg pyproject.toml $(wildcard plugins/*/setup.cfg) | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e '.[dev]' $(addprefix -e ,$(dir $(wildcard plugins/*/setup.cfg)))
	@touch $@ $(VENV)/runtime

$(VENV)/peers: setup.cfg pyproject.toml plugins/geraft-django/setup.cfg | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e '.[peers]' -e plugins/geraft-django
	@touch $@

$(VENV)/docs $(VENV)/release: $(VENV)/%: setup.cfg pyproject.toml | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e '.[$*]'
	@touch $@
