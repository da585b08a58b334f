# All that a developer or the continuous integration runs. `make help` lists it.
# Everything needed is set up by the first target that needs it, see .ci/prepare.

SHELL := /bin/bash
VENV := .venv
BIN := $(VENV)/bin
# The tests start thousands of processes, and without its bytecode each would compile the product.
unexport PYTHONDONTWRITEBYTECODE
# A file of tests at a time on each core.
SHARED := -n auto --dist loadfile
# Tests of clusters on the machine's own clock: one after the other, and mostly they wait.
ALONE := tests/chaos tests/cluster tests/foreign
# Long tests with a clock of their own: in the time that those leave idle.
SIMULATED := tests/chaos/test_simulation.py tests/chaos/test_mutations.py tests/consensus
SLOWEST := --durations=15
# Tests that need neither a real process nor a foreign client nor minutes of simulation; newer
# Pythons run these alone.
UNIT := tests --ignore=tests/conformance --ignore=tests/cluster --ignore=tests/foreign \
	--ignore=tests/test_typing.py \
	--ignore=tests/chaos/test_simulation.py --ignore=tests/chaos/test_mutations.py \
	--ignore=tests/chaos/test_real_cluster.py \
	--ignore=tests/test_layout.py --ignore=tests/test_docs.py \
	--ignore=tests/test_package.py --ignore=tests/test_deploying.py \
	--ignore=tests/client/test_against_brokers.py --ignore=tests/client/test_blocking.py \
	--ignore=tests/client/test_docstrings.py --ignore=tests/client/test_failover.py \
	--ignore=tests/client/test_tls.py
NEWER := 3.12 3.13 3.14
# What touches every package that the product uses, in a minute: for other versions of these.
QUICK := tests/actors tests/catalog tests/cli tests/storage tests/testing tests/transport \
	--ignore=tests/cli/test_cluster.py --ignore=tests/cli/test_node.py \
	--ignore=tests/testing/test_plugin.py
OLDEST := $(VENV)/oldest
# Folders whose tests need packages for Node.
NODE := docs/examples/amqplib tests/management/page

.DEFAULT_GOAL := help
.PHONY: help cluster test alone simulated check chaos bench docs release upgrade quick \
	quick-oldest unit-newer

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  make %-10s %s\n", $$1, $$2 }'

cluster: $(VENV)/.installed ## start a demo cluster of three nodes on this machine
	$(BIN)/leveret cluster --demo

test: check $(NODE:%=%/node_modules/.installed) ## everything: check, all tests, some with old dependencies and newer Pythons
	$(BIN)/python -m pytest $(SHARED) $(SLOWEST) --ignore=tests/test_layout.py \
		$(ALONE:%=--ignore=%) $(SIMULATED:%=--ignore=%)
	@$(MAKE) --no-print-directory --jobs=2 alone simulated
	@$(MAKE) --no-print-directory quick-oldest unit-newer

alone: $(VENV)/.installed
	$(BIN)/python -m pytest $(SLOWEST) $(ALONE) $(SIMULATED:%=--ignore=%)

simulated: $(VENV)/.installed
	chrt --idle 0 $(BIN)/python -m pytest -q $(SHARED) $(SLOWEST) $(SIMULATED)

check: $(VENV)/.installed ## what needs no broker: format, lints, types, import rules, layout
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy --strict cluster nodes chaos
	$(BIN)/lint-imports
	$(BIN)/python -m pytest -q tests/test_layout.py

chaos: $(VENV)/.installed ## faults against a cluster; pass options by ARGS="..."
	$(BIN)/python -m chaos $(ARGS)

# By the system's Python, as people run it: others are often built without optimisations.
bench: ## measure Leveret beside RabbitMQ in 5 minutes, and save table and plot in the docs
	.ci/prepare .venv-system $(or $(wildcard /usr/bin/python3),python3)
	.venv-system/bin/python tests/benchmarks/bench_brokers.py --save docs/reference/figures.md $(ARGS)

# Without Debian's chromium the pictures stay as they are.
docs: $(VENV)/.installed $(NODE:%=%/node_modules/.installed) ## write the reference's tables, take the pictures, check the pages, run their examples
	$(BIN)/leveret config reference > docs/reference/configuration.md
	$(BIN)/python -m tests.support.write_reference
	$(BIN)/python -m tests.support.draw_architecture
	$(BIN)/python -m tests.support.take_pictures
	$(BIN)/python -m pytest tests/test_docs.py tests/conformance/test_examples.py

release: $(VENV)/.installed ## build the package, and try it on a clean Debian, as root
	.ci/release

upgrade: ## try the newest versions of what the tests use, and take them; of some by ONLY="NAME..."
	.ci/upgrade $(ONLY)

quick: $(VENV)/.installed
	$(BIN)/python -m pytest -q $(SHARED) $(QUICK) tests/conformance/test_clients.py

# The product's dependencies in the oldest versions that it says it works with.
quick-oldest: $(OLDEST)/.installed
	PYTHONPATH=$(OLDEST) $(BIN)/python -m pytest -q $(SHARED) $(QUICK)

$(OLDEST)/.installed: pyproject.toml $(VENV)/.installed
	rm -rf $(OLDEST)
	sed -n '/^dependencies/,/^]/s/^ *"\([^>"]*\)>=\([0-9.]*\).*/\1==\2/p' pyproject.toml > $(VENV)/oldest.txt
	$(BIN)/python -m pip install --quiet --no-deps --target $(OLDEST) --requirement $(VENV)/oldest.txt
	touch $@

# A version that is not on the PATH, or only as a shim that does not run, is left out.
unit-newer:
	@set -e; for version in $(NEWER); do \
		if python$$version -c '' 2>/dev/null; then \
			echo "unit tests on Python $$version"; \
			.ci/prepare .venv-$$version python$$version; \
			.venv-$$version/bin/python -m pytest -q $(SHARED) $(UNIT); \
		fi; \
	done

$(VENV)/.installed: pyproject.toml .ci/requirements.txt .ci/prepare .ci/compile.py \
		$(wildcard nodes/leveret/*/*.c)
	.ci/prepare $(VENV)

# Without node their tests are skipped and say so, therefore this never fails.
%/node_modules/.installed: %/package-lock.json .ci/prepare-node
	.ci/prepare-node $*
