#!/usr/bin/env bash
# Runs a chaos test with the programs that were built for the tests, or skips it on a machine that cannot.
# Usage: scripts/test-chaos.sh JEPSEN-ARGUMENTS...
set -euo pipefail

cd "$(dirname "$0")/.."
if [ "$(id -u)" != 0 ] || [ ! -e /dev/fuse ] || [ ! -e /dev/net/tun ]; then
    exec scripts/skip.sh machine "${HOLDFAST_TEST_SUITE:-chaos}" "needs root, /dev/fuse and /dev/net/tun"
fi
JEPSEN_NO_BUILD=1 exec jepsen/run "$@"
