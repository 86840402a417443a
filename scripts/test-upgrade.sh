#!/usr/bin/env bash
# Upgrades a running cluster from each released commit to BINARY, under load (tests/compat/upgrade.py).
# Usage: scripts/test-upgrade.sh BINARY [RELEASE...]
# A release is built once and cached beside Cargo's target directory. HOLDFAST_OLDER names one prebuilt binary instead.
# The upgrade from a3f745fc uses TLS. HOLDFAST_UPGRADE_TLS=1 or 0 overrides that; 3b18888 and 7c20a0b lack its join tokens.
set -euo pipefail

root=$(cd "$(dirname "$0")/.." && pwd)
current=$(realpath -e "${1:?usage: scripts/test-upgrade.sh BINARY [RELEASE...]}")
shift
[ $# -gt 0 ] || set -- 3b18888 7c20a0b a3f745fc
releases=$(realpath -m "$(dirname "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}")/releases")
export PATH="$HOME/.cargo/bin:$PATH"

# Runs in a subshell, so that the sources and the target directory are deleted as soon as it ends.
build_release() ( # RELEASE
    release=$1
    cache=$releases/$release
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
    profile=()
    [ "$release" != 3b18888 ] || profile=(--config "$root/tests/compat/release-profile.toml")
    CARGO_TARGET_DIR=$work/target cargo build --locked "${profile[@]}" --workspace --bin holdfast
    mv target/debug/holdfast "$cache/holdfast"
)

upgrade() ( # OLDER-BINARY
    older=$(realpath -e "$1")
    echo "test-upgrade: upgrading from $older" >&2
    cd "$root"
    HOLDFAST_OLDER=$older HOLDFAST_BIN=$current python3 -m unittest tests.compat.upgrade
)

if [ -n "${HOLDFAST_OLDER:-}" ]; then
    upgrade "$HOLDFAST_OLDER"
else
    for release in "$@"; do
        [ -x "$releases/$release/holdfast" ] || build_release "$release"
        tls=1
        [[ $release != 3b18888 && $release != 7c20a0b ]] || tls=0
        HOLDFAST_UPGRADE_TLS=${HOLDFAST_UPGRADE_TLS:-$tls} upgrade "$releases/$release/holdfast"
    done
fi
