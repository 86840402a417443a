#!/usr/bin/env bash
# Upgrades a running, secure cluster from the previous release to BINARY, under load (tests/compat/upgrade.py).
# Usage: scripts/test-upgrade.sh BINARY
# The release is built once and cached beside Cargo's target directory. HOLDFAST_OLDER names a prebuilt binary instead.
set -euo pipefail

root=$(cd "$(dirname "$0")/.." && pwd)
current=$(realpath -e "${1:?usage: scripts/test-upgrade.sh BINARY}")
releases=$(realpath -m "$(dirname "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}")/releases")
older=${HOLDFAST_OLDER:+$(realpath -e "$HOLDFAST_OLDER")}
cd "$root"
release=$(python3 -c 'from tests.compat.harness import RELEASE; print(RELEASE)')
cache=$releases/$release
export PATH="$HOME/.cargo/bin:$PATH"

# Runs in a subshell, so that the sources and the target directory are deleted as soon as it ends.
build_release() (
    if ! git -C "$root" cat-file -e "$release^{commit}" 2>/dev/null; then
        echo "test-upgrade: this clone lacks commit $release; run git fetch --unshallow, or set HOLDFAST_OLDER" >&2
        exit 1
    fi
    echo "test-upgrade: building commit $release into $cache; this takes several minutes" >&2
    mkdir -p "$cache"
    work=$(mktemp -d "$cache/build.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    git -C "$root" archive "$release" | tar -x -C "$work"
    cd "$work"

    # The release's own script compiles the RocksDB version that it needs, or finds it in the shared cache.
    ROCKSDB_LIB_DIR=${ROCKSDB_LIB_DIR:-$(CARGO_TARGET_DIR=${releases%/*}/target scripts/build-rocksdb.sh)}
    export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
    CARGO_TARGET_DIR=$work/target cargo build --locked --workspace --bin holdfast
    mv target/debug/holdfast "$cache/holdfast"
)

if [ -z "$older" ]; then
    older=$cache/holdfast
    [ -x "$older" ] || build_release
fi
echo "test-upgrade: upgrading from $older" >&2
HOLDFAST_OLDER=$older HOLDFAST_BIN=$current python3 -m unittest tests.compat.upgrade
