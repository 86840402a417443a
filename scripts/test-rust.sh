#!/usr/bin/env bash
# Builds the workspace and runs its tests with cargo-nextest, or one crate at a time without it.
#
# A failed assertion always fails the run. The only tests that get a second try are those that start real processes and
# ran into a deadline, which can happen on a busy machine (`xtask retryable`).
# Usage: scripts/test-rust.sh [PROFILE]     a profile of .config/nextest.toml (default: default)
set -euo pipefail

cd "$(dirname "$0")/.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}
cargo=scripts/cargo.sh profile=${1:-default}

# Tests start the binaries, and jepsen preloads its library into controllers.
$cargo build --profile test --locked --workspace --lib --bins --examples
if ! $cargo nextest --version >/dev/null 2>&1; then
    echo "test-rust: running one crate at a time; this is much faster after: cargo install --locked cargo-nextest"
    [ "$profile" != quick ] || exec $cargo test --locked --workspace --no-fail-fast --lib
    exec $cargo test --locked --workspace --no-fail-fast
fi

run=("$cargo" nextest run --locked --workspace --profile "$profile")
report=target/nextest/$profile/junit.xml
rm -f "$report"
"${run[@]}" && exit 0
retry=$("$CARGO_TARGET_DIR/debug/xtask" retryable "$report")
echo "test-rust: retrying the tests that ran into a deadline: $retry"
"${run[@]}" --test-threads 1 --filterset "$retry"
