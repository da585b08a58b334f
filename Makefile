# All that a developer or the continuous integration runs. `make help` lists it.
# Everything needed is set up by the first target that needs it, see .ci/prepare.

SHELL := /bin/bash
VENV := .venv
BIN := $(VENV)/bin
# The tests start thousands of processes, and without its bytecode each would compile the product.
unexport PYTHONDONTWRITEBYTECODE
# A file of tests at a time on each core.
SHARED := -n auto --dist loadfile
# Tests of clusters on the machine's own clock. Mostly they wait, so two files run at a time.
CLUSTERS := tests/chaos tests/foreign tests/cluster
# Long tests with a clock of their own. They get the processor time that the others leave.
SIMULATED := tests/chaos/test_simulation.py tests/chaos/test_mutations.py \
	tests/consensus/test_simulation.py tests/consensus/test_idle_groups.py
# .ci/stages.py sets REPORT, to count the tests.
PYTEST = -m pytest -q $(REPORT)
SLOWEST := --durations=15
# All tests but these are unit tests.
NOT_UNIT := $(shell grep '^tests/' tests/not-unit.txt)
NEWER := 3.12 3.13 3.14
# What newer Pythons leave out: real processes, foreign clients, minutes of simulation.
NOT_NEWER := tests/conformance tests/cluster tests/foreign tests/chaos/test_real_cluster.py \
	tests/chaos/test_simulation.py tests/chaos/test_mutations.py \
	$(patsubst %,tests/test_%.py,deploying docs layout package typing) \
	$(patsubst %,tests/client/test_%.py,against_brokers blocking docstrings failover tls)
# What touches every package that the product uses, in a minute: for other versions of these.
QUICK := tests/actors tests/catalog tests/cli tests/storage tests/testing tests/transport \
	--ignore=tests/cli/test_cluster.py --ignore=tests/cli/test_node.py \
	--ignore=tests/testing/test_plugin.py
# Folders whose tests need packages for Node.
NODE := docs/examples/amqplib tests/management/page

.DEFAULT_GOAL := help
.PHONY: help cluster unit test check chaos bench docs site release upgrade lint unit-tests \
	packages clusters simulated quick quick-oldest client-oldest

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  make %-10s %s\n", $$1, $$2 }'

cluster: ## start a demo cluster of three nodes on this machine; pass options by ARGS="..."
	@.ci/prepare --node $(VENV)
	$(BIN)/leveret cluster --demo $(ARGS)

unit: $(VENV)/.installed ## in two minutes: lints, and the quick tests of every package
	@$(BIN)/python .ci/stages.py lint unit-tests

test: $(VENV)/.installed ## everything: check, all tests, some with old dependencies and newer Pythons
	@$(BIN)/python .ci/stages.py --background simulated \
		check site packages clusters quick-oldest client-oldest $(NEWER:%=unit-%)

check: lint ## what needs no broker: format, lints, types, import rules, layout
	$(BIN)/mypy --strict cluster nodes chaos
	$(BIN)/python $(PYTEST) tests/test_layout.py

lint: $(VENV)/.installed
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports

unit-tests: $(VENV)/.installed
	$(BIN)/python $(PYTEST) $(SHARED) tests $(NOT_UNIT:%=--ignore=%)

packages: $(VENV)/.proton $(NODE:%=%/node_modules/.installed)
	$(BIN)/python $(PYTEST) $(SHARED) $(SLOWEST) --ignore=tests/test_layout.py \
		$(CLUSTERS:%=--ignore=%) $(SIMULATED:%=--ignore=%)

# In this order, the longest files come first.
clusters: $(VENV)/.installed
	$(BIN)/python $(PYTEST) -n 2 --dist loadfile --no-loadscope-reorder $(SLOWEST) $(CLUSTERS) \
		$(SIMULATED:%=--ignore=%)

# They limit their own processor time, and may wait long for it.
simulated: $(VENV)/.installed
	$(if $(shell command -v chrt),chrt --idle 0,nice -n 19) \
		$(BIN)/python $(PYTEST) $(SHARED) $(SLOWEST) -o faulthandler_timeout=0 $(SIMULATED)

chaos: $(VENV)/.installed ## faults against a cluster; pass options by ARGS="..."
	$(BIN)/python -m chaos $(ARGS)

# By the system's Python, as people run it: others are often built without optimisations.
bench: ## measure Leveret beside RabbitMQ in 5 minutes, and save table and plot in the docs
	.ci/prepare .venv-system $(or $(wildcard /usr/bin/python3),python3)
	.venv-system/bin/python tests/benchmarks/bench_brokers.py --save docs/reference/figures.md $(ARGS)

# Without Debian's chromium the pictures stay as they are.
docs: $(VENV)/.installed $(NODE:%=%/node_modules/.installed) ## write the reference's tables, take the pictures, record the demo, check the pages, run their examples
	$(BIN)/leveret config reference > docs/reference/configuration.md
	$(BIN)/python -m tests.support.write_reference
	$(BIN)/python -m tests.support.draw_architecture
	$(BIN)/python -m tests.support.take_pictures
	$(BIN)/python -m tests.support.record_demo
	$(BIN)/python -m pytest tests/test_docs.py tests/conformance/test_examples.py

site: .venv-site/.installed ## build the manual as a searchable site, and check its links
	.venv-site/bin/python .ci/build_site.py
	@echo "To read it, run: python3 -m http.server --bind 127.0.0.1 --directory build/site"

release: $(VENV)/.installed ## build the package, and try it on a clean Debian, as root
	.ci/release

upgrade: ## try the newest versions of what the tests use, and take them; of some by ONLY="NAME..."
	.ci/upgrade $(ONLY)

quick: $(VENV)/.installed
	$(BIN)/python $(PYTEST) $(SHARED) $(QUICK) tests/conformance/test_clients.py

# The dependencies of each package in the oldest versions that it says it works with.
quick-oldest: $(VENV)/oldest/.installed
	PYTHONPATH=$(<D) $(BIN)/python $(PYTEST) $(SHARED) $(QUICK)

client-oldest: $(VENV)/oldest-client/.installed
	OLDEST_CLIENT=$(abspath $(<D)) $(BIN)/python $(PYTEST) tests/test_package.py -k client_package

$(VENV)/oldest/.installed: pyproject.toml $(VENV)/.installed
	$(INSTALL_OLDEST)

$(VENV)/oldest-client/.installed: nodes/leveret-client/pyproject.toml $(VENV)/.installed
	$(INSTALL_OLDEST)

define INSTALL_OLDEST
rm -rf $(@D)
sed -n '/^dependencies/,/^]/s/^ *"\([^>"]*\)>=\([0-9.]*\).*/\1==\2/p' $< > $(@D).txt
$(BIN)/python -m pip install --quiet --no-deps --target $(@D) --requirement $(@D).txt
touch $@
endef

# A version that is not on the PATH, or only as a shim that does not run, is left out.
unit-3.%:
	@if python3.$* -c '' 2>/dev/null; then \
		.ci/prepare .venv-3.$* python3.$* && .venv-3.$*/bin/python $(PYTEST) $(SHARED) tests \
			$(NOT_NEWER:%=--ignore=%); \
	else \
		echo "Python 3.$* isn't installed, so it isn't tested"; \
	fi

# There is only its source: without a C compiler and OpenSSL's headers its tests are skipped.
$(VENV)/.proton: | $(VENV)/.installed
	@echo "Compiling Qpid Proton, a client for AMQP 1.0"
	@CFLAGS=-O0 $(BIN)/python -m pip install --quiet --disable-pip-version-check \
		--no-build-isolation --no-deps python-qpid-proton==0.40.0 2> /dev/null && touch $@ \
		|| echo "Qpid Proton can't be built here, so its tests are skipped"

$(VENV)/.installed: pyproject.toml .ci/requirements.txt .ci/prepare .ci/compile.py \
		$(shell find nodes/leveret -name '*.c')
	@.ci/prepare $(VENV)

# In an environment of its own, which needs neither Leveret nor the packages of the tests.
.venv-site/.installed: .ci/requirements-site.txt
	@echo "Installing the site generator into $(@D)"
	python3 -m venv $(@D)
	$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps --requirement $<
	touch $@

# Without node their tests are skipped and say so, therefore this never fails.
%/node_modules/.installed: %/package-lock.json .ci/prepare-node
	.ci/prepare-node $*
