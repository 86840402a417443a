#!/usr/bin/env bash
# A rustc wrapper for coverage-guided fuzzing. It adds LLVM's edge coverage and comparison tracing, and overflow checks.
# As RUSTC_WORKSPACE_WRAPPER it affects only the workspace's crates, so dependencies such as RocksDB keep their
# fingerprints and are not rebuilt.
set -euo pipefail

rustc=$1
shift
case " $* " in
*" --crate-name build_script_build "* | *" --print"*) exec "$rustc" "$@" ;;
esac
exec "$rustc" "$@" \
    -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares \
    -Coverflow-checks=on \
    -Clto=off
