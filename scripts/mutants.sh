#!/usr/bin/env bash
# Runs mutation tests (docs/testing.md). Needs cargo-mutants, and cargo-nextest, which runs tests in parallel and stops at
# the first failure.
# Usage: scripts/mutants.sh [CRATE ...]     (default: planner machine service-machine entity-machine checker storage raft)
#   SHARD=0/20     the shard of each crate's mutants to test
set -euo pipefail

cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
common=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}
# The mutated copy of the tree lacks the .cargo/config.toml that points to the prebuilt RocksDB.
ROCKSDB_LIB_DIR=$(scripts/build-rocksdb.sh --dev)
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
# Use a separate target directory, so that no other build picks up a mutant. Proptest neither shrinks failing cases, which
# is slow, nor persists them, which would test later mutants with cases that the test suite does not have.
export CARGO_TARGET_DIR=$common/mutants
mkdir -p "$CARGO_TARGET_DIR"
export PROPTEST_DISABLE_FAILURE_PERSISTENCE=1 PROPTEST_MAX_SHRINK_ITERS=0 PROPTEST_CASES=64
export NEXTEST_TEST_THREADS=8

[ $# -gt 0 ] || set -- planner machine service-machine entity-machine checker storage raft
for crate in "$@"; do
    # Status 2 (missed mutants) and status 3 (timeouts) are results, so continue with the next crate.
    nice -n 19 cargo mutants --package "$crate" --test-tool nextest --cargo-test-arg=--max-fail=1:immediate \
        --shard "${SHARD:-0/20}" --sharding round-robin --output "$CARGO_TARGET_DIR/$crate" || [[ $? == [23] ]]
done
