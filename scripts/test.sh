#!/usr/bin/env bash
# Runs the suites of `make test`, in an order that keeps the CPUs busy.
#
# The suites that drive the binary from outside mostly wait, so the lints and the documentation tests run beside them, at
# the lowest priority. Cargo builds one thing at a time, so everything that those suites need is built before.
# Usage: scripts/test.sh
set -euo pipefail

cd "$(dirname "$0")/.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}
make=(make --no-print-directory)

finished() { echo "test: $1 finished after $((SECONDS / 60)) min $((SECONDS % 60)) s"; }

"${make[@]}" deps-test
scripts/cargo.sh build --profile test --locked --workspace --lib --bins --examples --tests
finished "the build"

log=$(mktemp)
trap 'rm -f "$log"' EXIT
{
    nice -n 19 "${make[@]}" --assume-old={deps,deps-test,test-binary} check
    nice -n 19 python3 -m tests --no-install doc
} >"$log" 2>&1 &
checks=$!
status=0
HOLDFAST_BIN=$CARGO_TARGET_DIR/debug/holdfast python3 -m tests scripts compat manual compose chaos || status=$?
finished "the suites that wait"
echo "test: waiting for the lints and the documentation tests"
wait $checks || status=$?
cat "$log"
finished "the lints"
[ $status = 0 ] || exit $status

python3 -m tests --no-install rust
finished "the Rust tests"
