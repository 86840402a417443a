#!/usr/bin/env bash
# Runs coverage-guided fuzzing. Each target starts from the inputs in tests/fuzz and runs for RUNS executions or
# TIME seconds. Failing inputs are written to tests/fuzz/found/TARGET. Inputs that reached new code are kept
# in cargo's target directory for the next run.
#
# Usage: scripts/fuzz.sh [TARGET...]         RUNS=1000000 or TIME=600, JOBS=2
set -euo pipefail
cd "$(dirname "$0")/.."

: "${CARGO_TARGET_DIR:=$HOME/.cache/holdfast/target}"
export CARGO_TARGET_DIR
[ -z "${TIME:-}" ] || RUNS=-1
: "${RUNS:=1000000}" "${TIME:=0}" "${JOBS:=2}"
work=$CARGO_TARGET_DIR/fuzz
# Select the whole workspace, because a narrower selection would change features and recompile RocksDB.
RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/rustc-guided.sh \
    scripts/cargo.sh build --release --locked --workspace --bin fuzz-targets
mkdir -p "$work"
# Copy the instrumented binary, because the next ordinary build overwrites it.
cp "$CARGO_TARGET_DIR/release/fuzz-targets" "$work/fuzz-targets"
FUZZ_SEEDS=$work/seeds "$work/fuzz-targets" -runs=1 >"$work/seeds.log" 2>&1

targets=("$@")
if [ ${#targets[@]} -eq 0 ]; then
    mapfile -t targets < <(ls "$work/seeds")
fi

run() {
    local target=$1 reached=$work/reached/$1 found=tests/fuzz/found/$1 log=$work/$1.log status=0
    mkdir -p "$reached"
    local inputs=("$reached" "$work/seeds/$target")
    for kept in tests/fuzz/corpus/$target "$found"; do
        if [ -d "$kept" ]; then inputs+=("$kept"); fi
    done
    mkdir -p "$found"
    FUZZ_TARGET=$target "$work/fuzz-targets" -runs="$RUNS" -max_total_time="$TIME" -max_len=1024 \
        -rss_limit_mb=1024 -timeout=10 -print_final_stats=1 -artifact_prefix="$found/" \
        "${inputs[@]}" >"$log" 2>&1 || status=$?
    rmdir --ignore-fail-on-non-empty "$found"
    grep -E '^#[0-9]+.*DONE' "$log" | tail -1 | sed "s/^/$target: /" || true
    if [ "$status" -ne 0 ]; then
        echo "$target: FAILED, see $log"
        grep -E "panicked at|^thread|SUMMARY|Test unit written" -A1 "$log" | head -8
    fi
    return "$status"
}
export -f run
export work RUNS TIME
printf '%s\n' "${targets[@]}" | xargs -P "$JOBS" -I{} bash -euo pipefail -c 'run {}'
