# Each target prints the command that it runs, which also works without make.
# PYTHON selects the interpreter (3.11 or newer). The first target that needs .venv creates it.

PYTHON ?= $(shell for p in python3 python3.13 python3.12 python3.11; do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$p && break; done)
BIN := .venv/bin
INSTALLED := .venv/.installed

# Some images disable the bytecode cache, so every process that the demo and the tests start would recompile everything.
unexport PYTHONDONTWRITEBYTECODE

# Creates a virtual environment, or completes one. A failed venv leaves links to its Python, which the next would keep.
environment = $(1)/bin/python -m pip --version >/dev/null 2>&1 || \
	{ echo "$(PYTHON) -m venv $(1)"; rm -f $(1)/bin/python $(1)/bin/python3*; $(PYTHON) -m venv $(1); } || \
	{ echo "make: cannot create $(1); on Debian and Ubuntu, install python3-venv, then repeat this command" >&2; exit 2; }

.DEFAULT_GOAL := help
.PHONY: help install demo docs test test-required test-extended test-report test-all test-cluster test-host times mutants soak flower lint format types headline benchmarks charts release-results release proto constraints clean

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "make %-15s %s\n", $$1, $$2}'

install: $(INSTALLED)  ## create .venv and install fedfleet with its development dependencies

$(INSTALLED): pyproject.toml constraints.txt
	@test -n "$(PYTHON)" || { echo "make: Python 3.11 or newer is needed; name it: make PYTHON=/path/to/python3.12" >&2; exit 2; }
	@echo "==> installing fedfleet into .venv with $$($(PYTHON) --version); torch is the largest part"
	@$(call environment,.venv)
	$(BIN)/python .ci/install.py
	@touch $(INSTALLED)
	@echo "==> installed; next time this is skipped"

demo: $(INSTALLED)  ## train on handwritten digits with a real federation of three local sites
	@echo "==> fl demo (without make: .venv/bin/fl demo)"
	@$(BIN)/fl demo

MERMAID_VERSION := 11.17.2
# The site includes Mermaid if npm is available; otherwise browsers load it from a CDN.
.venv/.installed-docs: $(INSTALLED)
	$(BIN)/python .ci/install.py docs
	-cd .venv && npm pack --silent mermaid@$(MERMAID_VERSION) && \
		tar -xzf mermaid-$(MERMAID_VERSION).tgz --strip-components 2 package/dist/mermaid.min.js && rm mermaid-*.tgz
	@touch $@

docs: .venv/.installed-docs  ## build the documentation site in build/site; fails on broken links
	$(BIN)/mkdocs build --strict
	@echo "==> built; to browse and search it: python3 -m http.server --bind 127.0.0.1 -d build/site"

test: $(INSTALLED)  ## run quick tests of every package, and a secure federation
	$(BIN)/pytest -q -n 2 --part=test @tests/quick.txt $(OPTIONS)

test-required:  ## run the required tier, as CI does
	@bash .ci/run

test-extended:  ## run the tests that CI leaves out, or some parts: make test-extended PARTS="kernel sites" RESUME=1
	$(if $(filter-out 0 1,$(RESUME)),$(error RESUME is "$(RESUME)"; use 1 to continue, or 0 to start again))
	@bash .ci/run $(if $(filter 1,$(RESUME)),--resume) install $(or $(PARTS),extended)

test-report: $(INSTALLED)  ## print where each part last passed, and its slowest tests: make test-report PARTS=slow SLOWEST=20
	@bash .ci/run --report $(PARTS)

test-all:  ## run both tiers
	@bash .ci/run required extended

test-cluster: $(INSTALLED)  ## run the tests on a real Kubernetes; needs root on Debian 12
	@bash .ci/cluster

# Only make's own arguments count, because some shells export HOST as the name of this machine.
option = $(if $(filter command line,$(origin $(1))),--$(2)='$($(1))')

test-host: $(INSTALLED)  ## follow the fleet tutorial on a disposable host: make test-host HOST=user@address DISTRO=k3s
	$(if $(and $(call option,HOST),$(call option,DISTRO)),,$(error name a disposable host: make test-host HOST=user@address DISTRO=k3s|microk8s))
	exec $(BIN)/python -m tests.support.acceptance $(strip $(call option,HOST,host) $(call option,DISTRO,distro) \
		$(call option,FINGERPRINT,fingerprint) $(call option,SSH_KEY,ssh-key) $(call option,BUNDLE_EXTRA,bundle-extra) \
		$(call option,REPORT,report) $(call option,KEEP,keep) $(call option,YES,yes))

times:  ## run the required tests, and print the durations of the slowest
	HYPOTHESIS_PROFILE=fedfleet bash .ci/run install test crashes suite
	SLOWEST=100 bash .ci/run --report test crashes suite

mutants: $(INSTALLED)  ## check that the tests catch random faults: make mutants SEED=2 COUNT=30
	$(BIN)/python -m tests.support.mutation $(if $(SEED),--seed $(SEED)) $(if $(COUNT),--count $(COUNT))

soak: $(INSTALLED)  ## apply random faults to a real federation, as root: make soak SEED=2 FAULTS=30 STORE=postgresql
	$(BIN)/python -m tests.support.soak $(if $(SEED),--seed $(SEED)) $(if $(FAULTS),--faults $(FAULTS)) $(if $(STORE),--store $(STORE))

flower: $(INSTALLED)  ## test another version of Flower: make flower VERSION=1.41.0
	$(BIN)/python -m tests.support.flower_versions $(VERSION)

lint: $(INSTALLED)  ## run ruff, the import contracts, mypy --strict and codespell
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports
	$(BIN)/mypy
	$(BIN)/mypy -p tests.support.suite -p tests.support.record -p tests.support.mutation
	$(BIN)/codespell fl server edge simulations docs benchmarks examples README.md ARCHITECTURE.md CONTRIBUTING.md CHANGELOG.md SECURITY.md

format: $(INSTALLED)  ## format the code and apply ruff's fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

headline: $(INSTALLED)  ## measure the headline figures in 12 minutes, as root, and write them to performance.md
	$(BIN)/python -m benchmarks.headline --write

benchmarks: $(INSTALLED)  ## measure the figures of docs/reference/performance.md
	$(BIN)/python -m benchmarks.training
	$(BIN)/python -m benchmarks.rounds
	$(BIN)/python -m benchmarks.data
	$(BIN)/python -m benchmarks.measure
	$(BIN)/python -m benchmarks.boosted_trees classification regression scaling
	$(BIN)/python -m benchmarks.secagg
	$(BIN)/python -m benchmarks.privacy
	$(BIN)/python -m benchmarks.simulation
	$(BIN)/python -m benchmarks.files
	$(BIN)/python -m benchmarks.simulated_script
	$(BIN)/python -m benchmarks.equal_time
	$(BIN)/python -m benchmarks.methods
	$(BIN)/python -m benchmarks.commands
	$(BIN)/python -m benchmarks.idle
	$(BIN)/python -m benchmarks.link
	$(BIN)/python -m benchmarks.network
	$(BIN)/python -m benchmarks.flower_apps
	$(BIN)/python -m benchmarks.models
	$(BIN)/python -m benchmarks.large_script
	$(BIN)/python -m benchmarks.confinement
	$(BIN)/python -m benchmarks.serving
	$(BIN)/python -m benchmarks.control
	$(BIN)/python -m benchmarks.year
	test "$$(id -u)" -ne 0 || $(BIN)/python -m benchmarks.fleet

charts: $(INSTALLED)  ## regenerate the Helm charts' values, schemas, references and golden files
	$(BIN)/python helm/make.py
	$(BIN)/python helm/golden.py

release-results: $(INSTALLED)  ## copy the test results of a release candidate from the record: make release-results CANDIDATE=COMMIT
	$(if $(CANDIDATE),,$(error name the commit on which both tiers ran: make release-results CANDIDATE=COMMIT))
	$(BIN)/python -m tests.support.releasing.results '$(CANDIDATE)'

release: $(INSTALLED)  ## check a release and build it in dist/, or run some steps: make release STEPS="version wheel"
	$(BIN)/python -m tests.support.releasing $(strip $(call option,TAG,tag) $(STEPS))

proto:  ## generate fl/link/*_pb2* from link.proto, in a separate environment
	@$(call environment,.fedfleet/proto)
	.fedfleet/proto/bin/python -m pip install --disable-pip-version-check -q grpcio-tools==1.81.1 mypy-protobuf==5.1.0
	PATH=.fedfleet/proto/bin:$$PATH .fedfleet/proto/bin/python -m grpc_tools.protoc -I. --python_out=. --grpc_python_out=. \
		--mypy_out=. --mypy_grpc_out=. fl/link/link.proto

constraints:  ## update the pinned versions in constraints.txt
	rm -rf .venv && $(PYTHON) -m venv .venv && $(BIN)/pip install -e '.[dev,docs]'
	{ head -2 constraints.txt; $(BIN)/pip list --format=freeze | grep -viE '^(fedfleet|pip|setuptools)=' | sed 's/+cpu//' | sort -f; } > constraints.new
	mv constraints.new constraints.txt

clean:  ## remove .venv and caches
	rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache build *.egg-info
