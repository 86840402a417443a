# Run `make` to list the targets.
#
# `make run` uses cargo's dev profile, and tests use the test profile, which optimises a few crates. Both put their programs
# in the directory debug, where the last build wins. What is shipped or benchmarked uses profile dist, with link-time
# optimisation. Every cargo call selects the whole workspace, because a narrower selection changes the features of
# dependencies and would compile them again; cargo still builds only what the requested binary or test needs.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:

# Debian installs nginx in /usr/sbin.
export PATH := $(HOME)/.cargo/bin:$(PATH):/usr/sbin
export CARGO_TARGET_DIR ?= $(HOME)/.cache/holdfast/target

CARGO := scripts/cargo.sh
TEST_BUILD := $(CARGO) build --profile test --locked --workspace
BIN := $(CARGO_TARGET_DIR)/dist/holdfast
DEV := $(CARGO_TARGET_DIR)/debug
TOOLS := $(dir $(CARGO_TARGET_DIR))tools/bin

# Selecting these keeps the features of dependencies unchanged: see tests/workspace-features.
BINARY_PACKAGES := -p workspace-features -p holdfast -p bench -p xtask -p examples

NODES ?= 3
PARTITIONS ?=
DATA_DIR ?= data
BASE_PORT ?= 2379
SEEDS ?= 0..200
JOBS ?= 2

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

help: ## list the targets
	@echo "usage: make TARGET"
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 18
	@echo
	@echo "Single suites, modules and tests: python3 -m tests"
	@echo "variables: NODES=$(NODES) PARTITIONS=$(PARTITIONS) DATA_DIR=$(DATA_DIR) BASE_PORT=$(BASE_PORT) CARGO_TARGET_DIR=$(CARGO_TARGET_DIR)"

dev: deps ## build the binary for development: $(CARGO_TARGET_DIR)/debug/holdfast
	$(CARGO) build --locked --workspace --bin holdfast

run: dev ## run three controllers on this machine in the foreground; Ctrl-C stops them
	exec $(DEV)/holdfast dev --nodes $(NODES) $(if $(PARTITIONS),--partitions $(PARTITIONS)) --data-dir $(DATA_DIR) --base-port $(BASE_PORT)

demo: deps ## scale and update a service while controllers, agents and instances are killed (about two minutes)
	$(CARGO) build --locked --workspace --bin holdfast --bin demo --bin example-hello
	HOLDFAST_BIN=$(DEV)/holdfast $(DEV)/demo

demo-redis: dev ## run Redis under load through a failover, an update and a restore, and count the lost writes
	@scripts/install-deps.sh redis
	HOLDFAST_BIN=$(DEV)/holdfast python3 -m tests.integration.recipes.demo_redis

demo-outage: dev ## kill instances of a web service and Redis while all controllers are down, and count failed requests: [OUTAGE=600]
	@scripts/install-deps.sh redis
	HOLDFAST_BIN=$(DEV)/holdfast python3 -m tests.integration.recipes.demo_outage $(OUTAGE)

demo-elastic: test-binary ## add load and controllers until partitions split, then delete a prefix and restore it (about a minute)
	HOLDFAST_BIN=$(DEV)/holdfast python3 -m tests.integration.operations.demo_elastic

demo-zones: test-binary ## destroy one of three zones under load, let the cluster heal, destroy one more controller, and count the lost writes
	HOLDFAST_BIN=$(DEV)/holdfast python3 -m tests.integration.operations.demo_zones

build: deps ## build the optimised binary: $(CARGO_TARGET_DIR)/dist/holdfast
	$(CARGO) build --profile dist --locked --workspace --bin holdfast

install: build ## copy the optimised binary to PREFIX/bin (default /usr/local)
	install -D -m 0755 $(BIN) $(or $(PREFIX),/usr/local)/bin/holdfast

dist: build ## build a tarball and a Debian package in $(CARGO_TARGET_DIR)/packages
	scripts/dist.sh $(BIN) $(CARGO_TARGET_DIR)/packages

reference: dev ## regenerate docs/reference from the code
	scripts/reference/pages.py $(DEV)/holdfast
	HOLDFAST_UPDATE_SCHEMA=1 $(MAKE) unit CRATE=spec FILTER=schema

image: build ## build the container image holdfast:latest
	scripts/image.sh $(BIN)

unit: ## run the unit tests of one crate: CRATE=orchestrator [FILTER=name]
	$(CARGO) test --profile dev --locked --lib -p $(or $(CRATE),$(error set CRATE)) $(BINARY_PACKAGES) -- $(FILTER)

lint: deps ## check formatting, clippy lints and the repository's layout
	$(CARGO) fmt --all -- --check
	$(CARGO) clippy --locked --workspace --lib --bins --examples --tests -- -D warnings
	$(TEST_BUILD) --bin xtask
	CARGO_MANIFEST_DIR=$(CURDIR)/xtask $(DEV)/xtask tidy

check: deps-test lint test-binary ## run the lints, then check Python, shell scripts, docs/reference and dependencies; changes nothing
	scripts/check-python.sh
	shellcheck --external-sources recipes/*/*.sh crates/agent/src/sandbox/*.sh
	shellcheck --severity=warning .ci/run scripts/*.sh jepsen/run jepsen/run-failover jepsen/compose tests/integration/*/*.sh
	scripts/reference/pages.py --check $(DEV)/holdfast
	scripts/check-dependencies.sh

fix: deps ## format the code and apply clippy's suggestions
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged -- -D warnings
	$(CARGO) fmt --all
	scripts/check-python.sh --fix

quick: lint ## run the lints, the fast unit tests and a smoke test
	scripts/test-rust.sh quick

test: ## run all checks and tests, except those of test-integration, and list what was skipped
	@scripts/list-skips.sh scripts/test.sh

test-integration: ## run the parts of the long suites whose inputs have changed since they passed: [PARTS="a b"] [FORCE=1] [LIST=1]
	@scripts/test-integration.py $(if $(filter 1,$(FORCE)),--force) $(if $(filter 1,$(LIST)),--list) $(PARTS)

test-upgrade: ## upgrade a cluster of the previous release under load; builds that release once
	python3 -m tests upgrade

sim: deps ## simulate clusters under faults: SEEDS=0..200 JOBS=2
	$(CARGO) build --profile sim --locked --workspace --bin sim
	$(CARGO_TARGET_DIR)/sim/sim --seeds $(SEEDS) --jobs $(JOBS)

chaos: ## inject every kind of fault into real processes for TIME (5m); needs root
	jepsen/run --workload all --nemesis mixed --time $(or $(TIME),5m)

soak: ## run chaos for TIME (60m), then 50 million inputs per fuzz target; needs root
	python3 -m tests second-opinion
	status=0; jepsen/run soak --workload all --nemesis mixed --time $(or $(TIME),60m) || status=$$?; \
	FUZZ_EXECUTIONS=$(or $(FUZZ_EXECUTIONS),50000000) $(CARGO) test --release --locked --workspace --test million || status=$$?; \
	exit $$status

# The part `release` compares with the optimised binary of this commit, which is built once.
BENCH_RELEASE := b7dd4a79
BENCH_RELEASE_BIN := $(dir $(CARGO_TARGET_DIR))releases/$(BENCH_RELEASE)/holdfast-dist

$(BENCH_RELEASE_BIN):
	sources=$$(mktemp -d); target=$(CARGO_TARGET_DIR)-$(BENCH_RELEASE); trap 'rm -rf "$$sources" "$$target"' EXIT; \
	git archive $(BENCH_RELEASE) | tar -x -C "$$sources"; \
	make -C "$$sources" build CARGO_TARGET_DIR="$$target"; \
	install -D "$$target/dist/holdfast" $@

bench: $(if $(ALL)$(findstring release,$(ONLY)),$(BENCH_RELEASE_BIN))
bench: build deps-test ## measure the headline figures (45 to 55 minutes; ONLY=snapshots,idle,... or ALL=1 for others) and write docs/benchmarks.md
	@scripts/install-deps.sh bench chaos recipes databases
	$(CARGO) build --profile dist --locked --workspace --bin bench
	PATH="$$PATH:$(TOOLS)" $(CARGO_TARGET_DIR)/dist/bench --holdfast $(BIN) --s3 $(TOOLS)/../optimised/bin/s3s-fs \
	$$([ ! -x $(TOOLS)/etcd-newest ] || echo --etcd $(TOOLS)/etcd-newest) --etcd $(TOOLS)/etcd-3.5.1 \
	--released $(BENCH_RELEASE_BIN) --python $(TOOLS)/../ray/bin/python --out docs/benchmarks.md $(if $(ONLY),--only $(ONLY)) $(if $(ALL),--all)

deps: ## install missing build dependencies
	@scripts/install-deps.sh build

deps-test: ## install missing test dependencies
	@scripts/install-deps.sh build test

test-binary: deps
	$(TEST_BUILD) --bin holdfast
