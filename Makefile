# Everything runs in .venv, which is created at its first use. To choose the interpreter: make PYTHON=/path/to/python3.15 ...
SHELL := /bin/sh
VENV := .venv
PYTHON ?= $(shell tools/find-python)
BIN := $(VENV)/bin
# --no-build-isolation: pip would otherwise fetch setuptools again for each of our packages.
# --no-compile: compiling all modules of all packages would take longer than the rest of the installation.
# The recipes set PYTHONWARNINGS, because setuptools prints a warning for each editable package.
INSTALL := -m pip --disable-pip-version-check --quiet install --no-build-isolation --no-compile
# Without stored bytecode, each of the hundreds of processes that the tests start would compile its modules again.
unexport PYTHONDONTWRITEBYTECODE
VERSIONS := 3.14 3.15
OTHER_VERSIONS = $(filter-out $(shell $(PYTHON) -c 'import sys; print("%d.%d" % sys.version_info[:2])'),$(VERSIONS))
PLUGINS := $(addprefix -e ,$(dir $(wildcard plugins/*/setup.cfg)))
SETTINGS := setup.cfg pyproject.toml $(wildcard plugins/*/setup.cfg)
# With --dry-run, make still runs each recipe line that names the variable MAKE itself. This other name prevents that.
SUBMAKE := $(MAKE) --no-print-directory --silent
# Six processes share the test files, since many tests spend most of their time waiting. One process runs all tests of a
# file, because they may share a cluster. tests/helpers/file_order.py orders the files.
PROCESSES := 6
SIDE_BY_SIDE = -n $(PROCESSES) --dist loadfile --no-loadscope-reorder --max-worker-restart 2
FIRST_TIER := not (slow or extended or long)

.DEFAULT_GOAL := help
.PHONY: help demo page test tests test-fast test-guards test-rest test-all test-long test-pythons test-lowest \
	test-django5 chromium test-programs environments prove fuzz lint types fix proto bench bench-peers bench-models \
	bench-grown bench-pages reference docs release clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "make %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: $(VENV)/site ## Three copies of a Django site take orders: kill the leader, lose nothing (about 20 s)
	$(BIN)/python examples/django_site/demo.py $(ARGS)

page: $(VENV)/runtime ## Three temporary nodes and their web page, until Ctrl-C
	@$(BIN)/python -c "import geraft_web" 2>/dev/null || PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e plugins/geraft-web
	$(BIN)/geraft web --try --open

test: $(VENV)/dev ## Lint, types, and the most important tests: two to three minutes on two cores
	@$(MAKE) --no-print-directory --jobs 2 lint types tests

# Without bytecode, each of the processes would compile all modules at the first run.
tests test-fast test-guards test-rest: $(VENV)/dev
	@[ -d tests/__pycache__ ] || $(BIN)/python -m pytest -q -m "$(or $(MARKS),$(FIRST_TIER))" --collect-only >/dev/null || true
	$(BIN)/python -m pytest -q -m "$(or $(MARKS),$(FIRST_TIER))" $(SIDE_BY_SIDE) $(ARGS)

# The tests of the first tier seldom wait, so further processes would only repeat the imports.
tests test-fast: PROCESSES = $(if $(MARKS),6,3)
test-guards: MARKS = slow and not (extended or long)
test-rest: MARKS = (slow or extended) and not long
test-guards test-rest: test-programs
test-rest: chromium

# After test-programs, also with --jobs: only one apt-get can run at a time.
chromium: test-programs
	tools/install-chromium

test-programs:
	tools/install-test-programs

# One target after the other, also with --jobs: each of them keeps two cores busy.
test-all: ## Before a release: all three tiers of tests, all Pythons and the lowest versions: 30 minutes or more
	@for target in test test-rest test-django5 test-lowest environments test-pythons; do \
		echo "== make $$target"; $(SUBMAKE) $$target || exit 1; \
	done

test-long: $(VENV)/dev ## The tests that take minutes each; no other command runs them
	$(BIN)/python -m pytest -q -m long --timeout 1800

prove: $(VENV)/dev ## The simulator, the differential tests and chaos: about five minutes (ARGS="--long": 90 minutes)
	$(BIN)/python tools/prove $(ARGS)

fuzz: $(VENV)/dev ## Feed slightly damaged input to every decoder: about five minutes (ARGS="--seconds 300" for more)
	$(BIN)/python tests/fuzz/fuzzing.py $(ARGS)

test-pythons: ## Process exit, forks, servers and threads on the other supported Pythons (MARKS="not long": all tests)
	@for version in $(OTHER_VERSIONS); do \
		python=$$(tools/find-python $$version); \
		if [ -z "$$python" ]; then echo "== Python $$version: SKIPPED, as this machine has none"; continue; fi; \
		echo "== Python $$version: $$python"; \
		$(SUBMAKE) $(VENV)-$$version/suite || exit 1; \
		$(VENV)-$$version/bin/python -m pytest -q -m "$(or $(MARKS),interpreter and not long)" $(SIDE_BY_SIDE) || exit 1; \
	done

test-lowest: $(VENV)-lowest/suite ## `make test` and the longer tests that depend on the requirements, with their lowest allowed versions
	$(VENV)-lowest/bin/python tools/lowest_versions.py --check
	$(VENV)-lowest/bin/python -m pytest -q -m "$(or $(MARKS),$(FIRST_TIER))" $(SIDE_BY_SIDE)
	$(VENV)-lowest/bin/python -m pytest -q -m "slow and not (extended or long)" $(SIDE_BY_SIDE) \
		$(addprefix tests/,client runtime security sql storage transport db/test_db_*.py compat/test_stores.py) \
		tests/integration/test_cluster_*.py plugins/geraft-django plugins/geraft-jobs
	$(VENV)-lowest/bin/python -m pytest -q -m "(slow or extended) and not long" $(SIDE_BY_SIDE) \
		plugins/geraft-flask tests/db/test_dialect*.py tests/db/test_table_races.py tests/backups/test_buckets.py

test-django5: $(VENV)-django5/suite ## The tests of the Django plugin with Django 5.2, the oldest supported release
	$(VENV)-django5/bin/python -m pytest -q -m "not long" plugins/geraft-django $(SIDE_BY_SIDE)

environments: ## Prepare test-pythons: install missing Pythons with micromamba, and create their environments
	tools/install-python $(OTHER_VERSIONS)
	@for version in $(OTHER_VERSIONS); do \
		[ -z "$$(tools/find-python $$version)" ] || $(SUBMAKE) $(VENV)-$$version/suite || exit 1; \
	done

lint: $(VENV)/dev ## Check style and formatting, without changing files
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/dev ## mypy --strict
	$(BIN)/mypy

fix: $(VENV)/dev ## Format the sources, and apply the automatic fixes of ruff
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

proto: $(VENV)/dev ## Generate geraft/pb from proto/
	$(BIN)/python tools/generate_code.py .

bench: $(VENV)/runtime ## Writes and reads per second, compared with the same components without Raft: about five minutes
	$(BIN)/python benchmarks/writes.py $(ARGS)

bench-peers: $(VENV)/peers ## geraft compared with etcd, ZooKeeper, PySyncObj and Redis, called from Python: about six minutes
	$(BIN)/python benchmarks/peers.py $(ARGS)

bench-models: $(VENV)/peers ## Django's ORM on geraft, compared with PostgreSQL and plain SQLite, and without ARGS bench-grown too: about 11 minutes
	$(BIN)/python benchmarks/models.py $(ARGS)
	$(if $(ARGS),,$(BIN)/python benchmarks/grown_site.py)

bench-grown: $(VENV)/peers ## Queries over many pages on the same three databases, with 60 MB and 600 MB: about three minutes
	$(BIN)/python benchmarks/grown_site.py $(ARGS)

bench-pages: $(VENV)/peers ## Whole pages under gunicorn, compared with PostgreSQL with Redis and plain SQLite: about five minutes
	$(BIN)/python benchmarks/pages.py $(ARGS)
	$(if $(ARGS),,$(BIN)/python benchmarks/reads_beside_writes.py)

reference: | $(VENV)/made ## Generate docs/reference from the docstrings and the help of the commands
	@$(BIN)/python -c "import geraft_audit, geraft_jobs, geraft_web" 2>/dev/null || \
		PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e . $(PLUGINS)
	$(BIN)/python -m tools.reference

docs: $(VENV)/docs ## The manual as HTML, in build/docs
	$(BIN)/sphinx-build -q -W --keep-going -j auto -c docs -d build/doctrees . build/docs
	@echo "open build/docs/index.html"

release: $(VENV)/release ## Build the packages, check them, and run the demo from the wheel (VERSION=1.2.0 also commits and tags the release)
	$(BIN)/python tools/release $(VERSION)

clean: ## Remove the environments and all generated files
	rm -rf $(VENV) $(VENV)-lowest $(VENV)-django5 $(addprefix $(VENV)-,$(VERSIONS)) .pythons *.egg-info build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(VENV)/made:
	tools/make-venv "$(PYTHON)" $(VENV)

$(VENV)/runtime: setup.cfg pyproject.toml | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e .
	@touch $@

$(VENV)/site: setup.cfg pyproject.toml plugins/geraft-django/setup.cfg | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e . -e 'plugins/geraft-django[db]' gunicorn
	@touch $@ $(VENV)/runtime

$(VENV)/dev: $(SETTINGS) | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e '.[dev]' $(PLUGINS)
	@touch $@ $(VENV)/runtime $(VENV)/site

$(VENV)-3.%/suite: $(SETTINGS)
	[ -f $(@D)/made ] || tools/make-venv "$$(tools/find-python 3.$*)" $(@D)
	PYTHONWARNINGS=ignore $(@D)/bin/python $(INSTALL) -e '.[suite]' $(PLUGINS)
	@touch $@

$(VENV)-lowest/suite: $(SETTINGS) tools/lowest_versions.py
	[ -f $(@D)/made ] || tools/make-venv "$(PYTHON)" $(@D)
	$(@D)/bin/python tools/lowest_versions.py >$(@D)/constraints.txt
	PYTHONWARNINGS=ignore $(@D)/bin/python $(INSTALL) -c $(@D)/constraints.txt -e '.[suite]' $(PLUGINS)
	@touch $@

$(VENV)-django5/suite: $(SETTINGS)
	[ -f $(@D)/made ] || tools/make-venv "$(PYTHON)" $(@D)
	PYTHONWARNINGS=ignore $(@D)/bin/python $(INSTALL) -e '.[test,db]' -e plugins/geraft-django -e plugins/geraft-jobs \
		'django>=5.2,<6' gunicorn pytest-timeout pytest-xdist
	@touch $@

$(VENV)/peers: setup.cfg pyproject.toml plugins/geraft-django/setup.cfg | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e '.[peers]' -e plugins/geraft-django
	@touch $@

$(VENV)/docs $(VENV)/release: $(VENV)/%: setup.cfg pyproject.toml | $(VENV)/made
	PYTHONWARNINGS=ignore $(BIN)/python $(INSTALL) -e '.[$*]'
	@touch $@
