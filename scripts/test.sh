#!/usr/bin/env bash
# Runs the suites of `make test`, in an order that keeps the CPUs busy.
#
# The suites that drive the binary from outside mostly wait, so the lints and the documentation tests run beside them, at
# the lowest priority. Cargo builds one thing at a time, so everything that those suites need is built before.
# Usage: scripts/test.sh
set -euo pipefail

cd "$(dirname "$0")/.."
make=(make --no-print-directory)

finished() { echo "test: $1 finished after $((SECONDS / 60)) min $((SECONDS % 60)) s"; }

"${make[@]}" deps-test test-binaries
finished "the build"

make+=(--assume-old={deps,deps-test,test-binary,released-programs,chaos-programs})
log=$(mktemp)
trap 'rm -f "$log"' EXIT
nice -n 19 "${make[@]}" check test-doc >"$log" 2>&1 &
checks=$!
status=0
"${make[@]}" test-scripts test-compat test-manual test-compose test-chaos || status=$?
finished "the suites that wait"
echo "test: waiting for the lints and the documentation tests"
wait $checks || status=$?
cat "$log"
finished "the lints"
[ $status = 0 ] || exit $status

"${make[@]}" test-rust
finished "the Rust tests"
