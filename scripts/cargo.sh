#!/usr/bin/env bash
# Runs cargo with the shared target directory and the machine's RocksDB, whatever .cargo/config.toml says.
#
# Optimised builds, which are shipped or measured, compile RocksDB and jemalloc from the sources in their crates. That takes
# minutes, so other builds use prebuilt libraries where the machine has them.
# Usage: scripts/cargo.sh CARGO-ARGUMENTS...
set -euo pipefail

export PATH="$HOME/.cargo/bin:$PATH"
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}
scripts=$(cd "$(dirname "$0")" && pwd)
rocksdb=("$scripts/build-rocksdb.sh")
optimised=' (install|--release|--profile[ =](release|dist|sim)) '
if ! [[ " $* " =~ $optimised ]]; then
    rocksdb+=(--dev)
    export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$scripts/rustc-tests.sh}
    jemalloc=/usr/lib/$(uname -m)-linux-gnu/libjemalloc_pic.a
    [ ! -e "$jemalloc" ] || export JEMALLOC_OVERRIDE=${JEMALLOC_OVERRIDE:-$jemalloc}
fi
ROCKSDB_LIB_DIR=${ROCKSDB_LIB_DIR:-$("${rocksdb[@]}")}
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
exec cargo "$@"
