#!/usr/bin/env bash
# Builds the container image from an existing binary. Compiling inside a container would build RocksDB again and
# need access to a crate registry.
# Usage: scripts/image.sh PATH/TO/holdfast [TAG]     (default tag holdfast:latest)
set -euo pipefail

binary=${1:?usage: scripts/image.sh PATH/TO/holdfast [TAG]}
tag=${2:-holdfast:latest}
root=$(cd "$(dirname "$0")/.." && pwd)

[ -x "$binary" ] || { echo "image: $binary is not an executable; run make build" >&2; exit 1; }
"$root/scripts/base-image.sh"

strip --strip-debug -o "$root/docker/holdfast" "$binary"
trap 'rm -f "$root/docker/holdfast"' EXIT

# Fall back to the legacy builder if buildx is not installed.
docker buildx version >/dev/null 2>&1 || export DOCKER_BUILDKIT=0
docker build --quiet --tag "$tag" --file "$root/Dockerfile" "$root" 2>&1 >/dev/null | grep -viE "DEPRECATED|BuildKit|environment-variable|^$" >&2 || [ "${PIPESTATUS[0]}" = 0 ]
if ! docker run --rm --network none --entrypoint holdfast "$tag" --version >/dev/null; then
    echo "image: the binary does not run on the base image; this machine's C library is probably newer" >&2
    echo "       than Debian bookworm's. Build on bookworm, or run docker build --build-arg BASE=<a newer image>." >&2
    exit 1
fi
echo "image: $tag, $(docker image inspect --format '{{.Size}}' "$tag" | numfmt --to=iec)B" >&2
