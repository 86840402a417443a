#!/usr/bin/env bash
# Reports that a test is skipped, with the reason. With HOLDFAST_NO_SKIP=1, it fails instead.
# Usage: scripts/skip.sh TEST REASON
set -euo pipefail

if [ "${HOLDFAST_NO_SKIP:-}" = 1 ]; then
    echo "FAILED: $1 cannot run ($2), and HOLDFAST_NO_SKIP=1 forbids skipping it" >&2
    exit 1
fi
echo "skipped: $1 ($2)"
