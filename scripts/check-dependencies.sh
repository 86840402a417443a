#!/usr/bin/env bash
# Checks the Rust dependencies against deny.toml: licences, bans, sources and security advisories.
# Usage: scripts/check-dependencies.sh [--fetch]
#   --fetch  download the advisory database from GitHub; otherwise the last download is used, if there is one
set -euo pipefail

cd "$(dirname "$0")/.."
PATH=$HOME/.cargo/bin:$PATH:$(dirname "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}")/tools/bin

if ! scripts/install-deps.sh deny || ! command -v cargo-deny >/dev/null; then
    exec scripts/skip.sh machine "cargo deny" "cannot get it from conda-forge; run \`cargo install --locked cargo-deny\`"
fi
[ "${1:-}" != --fetch ] || exec cargo-deny --locked check

# A build downloads only the crates of its own platform.
cargo fetch --locked --quiet
# With --frozen instead of these flags, cargo-deny still tries to download the database.
check=(cargo-deny --locked --offline check --disable-fetch)
"${check[@]}" bans licenses sources
if compgen -G "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs/*/crates" >/dev/null; then
    "${check[@]}" advisories
else
    scripts/skip.sh machine "cargo deny advisories" "the advisory database is absent; \`scripts/check-dependencies.sh --fetch\` downloads it"
fi
