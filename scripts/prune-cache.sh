#!/usr/bin/env bash
# Bounds the shared target directory. Above the limit, this removes the workspace's own artifacts and incremental state
# and keeps the compiled dependencies.
# Usage: scripts/prune-cache.sh [LIMIT_GB]     (default 20)
set -euo pipefail

cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}
size_gb() { du -s --block-size=1G "$CARGO_TARGET_DIR" | cut -f1; }

[ -d "$CARGO_TARGET_DIR/debug" ] && [ "$(size_gb)" -gt "${1:-20}" ] || exit 0
cargo clean --workspace
echo "prune-cache: $CARGO_TARGET_DIR now has $(size_gb) GB" >&2
