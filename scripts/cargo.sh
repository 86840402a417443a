#!/usr/bin/env bash
# Runs cargo with the shared target directory and the prebuilt RocksDB, whatever .cargo/config.toml says.
# Usage: scripts/cargo.sh CARGO-ARGUMENTS...
set -euo pipefail

export PATH="$HOME/.cargo/bin:$PATH"
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}
ROCKSDB_LIB_DIR=${ROCKSDB_LIB_DIR:-$("$(dirname "$0")/build-rocksdb.sh")}
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
exec cargo "$@"
