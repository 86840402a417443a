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
TIME ?=
JOBS ?= 2
RUNS ?= 1000000
ROUNDS ?= 20
SHARD ?= 0/20

.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

help: ## list the targets
	@echo "usage: make TARGET"
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16
	@echo
	@echo "variables: NODES=$(NODES) PARTITIONS=$(PARTITIONS) DATA_DIR=$(DATA_DIR) BASE_PORT=$(BASE_PORT) SEEDS=$(SEEDS) JOBS=$(JOBS) RUNS=$(RUNS) ROUNDS=$(ROUNDS) TIME=$(TIME) TARGETS=$(TARGETS) SHARD=$(SHARD)"
	@echo "           CARGO_TARGET_DIR=$(CARGO_TARGET_DIR)"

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

screenshots: test-binary ## take the console's screenshots in docs/images
	@scripts/install-deps.sh console
	HOLDFAST_BIN=$(DEV)/holdfast $(TOOLS)/../python-client/bin/python -m tests.integration.console.screenshots docs/images

image: build ## build the container image holdfast:latest
	scripts/image.sh $(BIN)

unit: ## run the unit tests of one crate: CRATE=orchestrator [FILTER=name]
	$(CARGO) test --profile dev --locked --lib -p $(or $(CRATE),$(error set CRATE)) $(BINARY_PACKAGES) -- $(FILTER)

lint: deps ## check formatting, clippy lints and the repository's layout
	$(CARGO) fmt --all -- --check
	$(CARGO) clippy --locked --workspace --lib --bins --examples --tests -- -D warnings
	$(TEST_BUILD) --bin xtask
	CARGO_MANIFEST_DIR=$(CURDIR)/xtask $(DEV)/xtask tidy

check: deps-test lint test-binary ## run the lints, then check Python, recipes, docs/reference and dependencies; changes nothing
	scripts/check-python.sh
	shellcheck --external-sources recipes/*/*.sh
	scripts/reference/pages.py --check $(DEV)/holdfast
	scripts/check-dependencies.sh

advisories: ## download the RustSec advisory database and check the dependencies against it
	scripts/check-dependencies.sh --fetch

fix: deps ## format the code and apply clippy's suggestions
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged -- -D warnings
	$(CARGO) fmt --all
	scripts/check-python.sh --fix

quick: lint ## run the lints, the fast unit tests and a smoke test
	scripts/test-rust.sh quick

test: ## run all checks and tests, except those of test-integration, and list what was skipped
	@scripts/list-skips.sh scripts/test.sh

test-binary: deps
	$(TEST_BUILD) --bin holdfast

test-binaries: deps
	$(TEST_BUILD) --lib --bins --examples --tests

released-programs: deps
	$(TEST_BUILD) --bin holdfast --bin released-client --bin released-entities --bin released-durable

chaos-programs: deps
	$(TEST_BUILD) --bin holdfast --bin jepsen --lib

test-scripts: deps-test ## check that skipped tests are listed, and that CI rejects the avoidable skips
	python3 -m tests scripts

test-rust: deps-test ## run the unit and end-to-end tests
	scripts/test-rust.sh short

test-doc: deps ## run the examples in the crates' documentation
	$(CARGO) test --locked --workspace --doc

test-long: deps-test ## run the Rust tests that need minutes of CPU time: crash points, regression seeds and the largest checker tests
	scripts/test-rust.sh long

test-compat: deps-test released-programs ## check that the data, names and client programs of the releases still work
	HOLDFAST_BIN=$(DEV)/holdfast python3 -m tests compat

test-manual: deps-test test-binary ## run the commands of the README's tour and of eight pages of the manual
	HOLDFAST_BIN=$(DEV)/holdfast python3 -m tests manual

test-integration: ## run the parts of the long suites that have not passed on this tree: [PARTS="a b"] [FORCE=1] [LIST=1]
	@scripts/test-integration.py $(if $(filter 1,$(FORCE)),--force) $(if $(filter 1,$(LIST)),--list) $(PARTS)

# The parts of test-integration, in order. Each must fit in an hour on two slow cores, with what it builds after `build`.
part-build: deps-test test-binary
part-demos: test-demos
part-long: test-long
part-rustdoc: test-rustdoc
part-chaos: test-chaos-secure test-chaos-voters test-chaos-entities test-chaos-archive test-sim-archive
part-operations: ; $(MAKE) test-operations MODULES="test_access test_etcd_clients test_restores test_runbooks"
part-entities: test-entities
part-certificates: ; $(MAKE) test-operations MODULES=test_certificates
part-programs: test-etcd-programs test-monitoring
part-console: test-console
part-redis: ; $(MAKE) test-recipes MODULES="test_redis test_redis_hooks"
part-redis-sharded: ; $(MAKE) test-recipes MODULES="test_redis_cluster test_redis_sentinel"
part-postgres: ; $(MAKE) test-recipes MODULES="test_postgres test_postgres_settings"
part-postgres-faults: ; $(MAKE) test-recipes MODULES="test_postgres_faults test_postgres_recovery"
part-postgres-users: ; $(MAKE) test-recipes MODULES=test_postgres_users
part-postgres-upgrade: ; $(MAKE) test-recipes MODULES=test_postgres_upgrade
part-second-day: ; $(MAKE) test-recipes MODULES="test_online_changes test_pooler test_drills"
part-mariadb: ; $(MAKE) test-recipes MODULES=test_mariadb
part-recipe-rules: ; $(MAKE) test-recipes MODULES=test_rules
part-recipe-upgrades: ; $(MAKE) test-recipes MODULES=test_released
part-failover: test-failover
part-kubernetes: test-kubernetes
part-drivers: test-drivers
part-systemd: test-systemd
part-setup: test-setup
part-upgrade-3b18888: ; $(MAKE) test-upgrade RELEASES=3b18888
part-upgrade-7c20a0b: ; $(MAKE) test-upgrade RELEASES=7c20a0b
part-upgrade-a3f745fc: ; $(MAKE) test-upgrade RELEASES=a3f745fc
part-install-packages: ; $(MAKE) test-install STEPS="tarball deb lintian"
# These steps do not need the optimised binary.
part-install-clients: deps-test test-binary ; scripts/test-install.sh $(DEV)/holdfast python cargo-package
part-install-cargo: test-binary ; scripts/test-install.sh $(DEV)/holdfast cargo-install

test-demos: OUTAGE = 40
# Those that use the test profile come first, because the last build wins.
test-demos: test-examples demo-elastic demo-zones demo demo-outage demo-redis ## run every demo and example of the manual

test-examples: ## run the examples that no other suite runs, and check that none is left out: [FILTER=name]
	python3 -m tests examples $(if $(FILTER),-k $(FILTER))

test-rustdoc: deps ## build the documentation of all crates, and fail on a warning
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps

test-operations: ## repeat and combine renewals, restores, restarts and runbooks: [MODULES="a b"] [FILTER=name]
	python3 -m tests $(or $(addprefix operations.,$(MODULES)),operations) $(if $(FILTER),-k $(FILTER))

test-entities: ## run durable handlers under agents through updates, kills, a move and a restore: [FILTER=name]
	python3 -m tests entities $(if $(FILTER),-k $(FILTER))

test-etcd-programs: ## run kube-apiserver and Patroni through elections, moves and recoveries
	python3 -m tests etcd-programs $(if $(FILTER),-k $(FILTER))

test-monitoring: ## check the alert rules and the dashboard with a real Prometheus, and kill controllers
	python3 -m tests monitoring $(if $(FILTER),-k $(FILTER))

test-console: ## open every page and run every action of the web console in headless Chromium: [FILTER=name]
	python3 -m tests console $(if $(FILTER),-k $(FILTER))

test-failover: ## fail over the Redis, PostgreSQL and MariaDB recipes a few times each and look for lost writes; needs root
	python3 -m tests failover $(if $(FILTER),-k $(FILTER))

test-recipes: ## run the built-in and the released recipes with real databases: [MODULES="a b"] [FILTER=name]
	python3 -m tests $(or $(addprefix recipes.,$(MODULES)),recipes) $(if $(FILTER),-k $(FILTER))

test-kubernetes: ## run the driver, the agents, the operator and the Helm chart on real Kubernetes clusters: [FILTER=module]; needs root
	python3 -m tests $(or $(addprefix kubernetes.,$(FILTER)),kubernetes)

bench-kubernetes: ## count the API requests of an idle agent and operator with 5 and with 500 Pods; needs root
	$(MAKE) test-kubernetes FILTER=idle_requests

test-drivers: ## run the manual's promises on processes, containers and Pods, and examples/shop on three hosts: [FILTER=module]; needs root
	python3 -m tests $(or $(addprefix drivers.,$(FILTER)),drivers)

test-upgrade: deps-test test-binary ## upgrade a cluster from each release under load; builds each release once: [RELEASES="a b"]
	@scripts/install-deps.sh redis
	scripts/test-upgrade.sh $(DEV)/holdfast $(RELEASES)

test-install: deps-test build ## install from the packages, git and wheels outside the checkout: [STEPS="a b"]
	@scripts/install-deps.sh packages
	scripts/test-install.sh $(BIN) $(STEPS)

test-systemd: ## install the Debian package in a virtual machine, and check its units and cgroup v2 limits: [FILTER=name]; needs root
	python3 -m tests systemd $(if $(FILTER),-k $(FILTER))

test-setup: ## follow the deployment page on hosts with systemd, and interrupt `holdfast setup`: [FILTER=module]; needs root
	python3 -m tests $(or $(addprefix setup.,$(FILTER)),setup)

test-compose: test-binary ## run docker-compose.yml and kill its containers (skipped without a Docker daemon)
	@scripts/test-compose.sh $(DEV)/holdfast

test-chaos: CHAOS := --workload kv,register,set --nemesis power,kill --nodes 3 --time 30s --rate 20
# Only faults whose effect is nearly always observed, because two minutes inject each just a few times.
test-chaos-secure: CHAOS := --secure --workload all --nodes 3 --time 2m --gap 500 2500 --rate 20 \
	--nemesis clock,cut,full,kill,loss,members,pause,power,reset,restart,slow,wipe
# The logs are short, so that successors need a full state transfer even on a slow machine.
test-chaos-voters: CHAOS := --secure --workload kv,register,set --nodes 6 --voters 5 --zones 3 --partitions 2 --time 2m \
	--log-entries 50 --gap 500 2500 --rate 10 --nemesis cut,destroy,kill,members,pause,power
test-chaos-entities: CHAOS := --secure --workload entities --nodes 3 --partitions 1 --time 1m --gap 500 2500 --rate 10 \
	--nemesis cut,kill,pause,member-cut,member-kill,member-pause,member-restart
test-chaos-archive: CHAOS := --workload archive,balancer,moves --nodes 3 --partitions 2 --time 1m --rate 20 \
	--nemesis cut,kill,pause,power,repository
test-chaos: ## kill real processes and drop their unsynced writes for 30 s (skipped without root and FUSE)
test-chaos-secure: ## run all workloads under mixed faults for two minutes with TLS and authorization (skipped likewise)
test-chaos-voters: ## destroy and replace controllers of a secure cluster with five voters for two minutes (skipped likewise)
test-chaos-entities: ## kill, pause and cut off the members of entities and the controllers for a minute (skipped likewise)
test-chaos-archive: ## move namespaces and restore them to random times under faults for a minute (skipped likewise)

# An inconclusive run (status 2) found no violation but exercised too little, as on a busy machine. It gets a second try.
test-chaos test-chaos-secure test-chaos-voters test-chaos-entities test-chaos-archive: chaos-programs
	@if [ "$$(id -u)" = 0 ] && [ -e /dev/fuse ] && [ -e /dev/net/tun ]; then \
	scripts/install-deps.sh chaos; \
	run() { JEPSEN_NO_BUILD=1 jepsen/run $(CHAOS); }; \
	run || { [ $$? = 2 ] && run; }; \
	else scripts/skip.sh machine $@ "needs root, /dev/fuse and /dev/net/tun"; fi

test-sim-archive: deps ## simulate moves and restores to random times under faults, with two seeds
	$(TEST_BUILD) --bin sim
	$(DEV)/sim --seeds 2..4 --jobs $(JOBS) --workloads archive,balancer,moves --faults kill,cut,repository,speed

sim: deps ## simulate clusters under faults: SEEDS=0..200 JOBS=2
	$(CARGO) build --profile sim --locked --workspace --bin sim
	$(CARGO_TARGET_DIR)/sim/sim --seeds $(SEEDS) --jobs $(JOBS)

sim-messages: deps ## simulate Raft alone, without gRPC, for ten times as long per seed
	$(CARGO) build --profile sim --locked --workspace --bin sim
	$(CARGO_TARGET_DIR)/sim/sim --messages --seeds $(SEEDS) --jobs $(JOBS)

rollouts: deps ## check the invariants of rollouts on model hosts: SEEDS=0..20000 takes about ten minutes
	HOLDFAST_SEEDS=$(SEEDS) $(CARGO) test --locked --lib -p planner $(BINARY_PACKAGES) -- rollout_model --nocapture

injected-bugs: deps ## inject each known bug and check that the simulator finds it within 500 seeds
	scripts/injected-bugs.sh

fuzz-targets: deps ## run coverage-guided fuzzing: RUNS=1000000 or TIME=seconds per target, TARGETS="commands ..."
	RUNS=$(if $(TIME),-1,$(RUNS)) SECONDS_EACH=$(or $(TIME),0) JOBS=$(JOBS) scripts/fuzz.sh $(TARGETS)

mutants: ## run mutation tests on SHARD=0/20 of CRATES; needs cargo-mutants
	SHARD=$(SHARD) scripts/mutants.sh $(CRATES)

chaos: ## inject every kind of fault into real processes for TIME (5m); needs root
	jepsen/run --workload all --nemesis mixed --time $(or $(TIME),5m)

chaos-failover: test-binary ## fail over the Redis, PostgreSQL and MariaDB recipes FAILOVERS (100) times each and look for lost writes; needs root
	@scripts/install-deps.sh chaos recipes databases
	status=0; for recipe in redis postgres mariadb; do \
	jepsen/run-failover chaos $$recipe --holdfast $(DEV)/holdfast --failovers $(or $(FAILOVERS),100) || status=$$?; done; exit $$status

second-opinion: ## compare our linearizability checker with porcupine-rs on a million histories
	$(CARGO) fmt --manifest-path tests/checker/second-opinion/Cargo.toml -- --check
	$(CARGO) test --release --locked --manifest-path tests/checker/second-opinion/Cargo.toml

soak: second-opinion ## run chaos for TIME (60m), then 50 million inputs per fuzz target
	status=0; jepsen/run soak --workload all --nemesis mixed --time $(or $(TIME),60m) || status=$$?; \
	FUZZ_EXECUTIONS=$(or $(FUZZ_EXECUTIONS),50000000) $(CARGO) test --release --locked --workspace --test million || status=$$?; \
	exit $$status

recovery: ## measure how long requests pause after each kind of fault: ROUNDS=20; needs root
	status=0; for load in "--partitions 1" "--partitions 64" "--partitions 64 --probers 64 --every 20"; do \
	jepsen/run recovery $$load --rounds $(ROUNDS) || status=$$?; done; exit $$status

# The part `release` compares with the optimised binary of this commit, which is built once.
BENCH_RELEASE := a3f745fc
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

clean-data: ## delete the cluster that `make run` keeps in DATA_DIR
	rm -rf -- $(DATA_DIR)
