#!/usr/bin/env bash
# Ensures that Docker has the base image. Pulls it if it is missing; if that fails, builds it with debootstrap from the
# mirror that apt uses (or DEBIAN_MIRROR).
# Usage: scripts/base-image.sh      needs a Docker daemon; debootstrap needs root or sudo
set -euo pipefail

image=debian:bookworm-slim
suite=bookworm
here=$(cd "$(dirname "$0")" && pwd)

say() { echo "base-image: $*" >&2; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

if docker image inspect "$image" >/dev/null 2>&1; then
    exit 0
fi
say "pulling $image"
if timeout 120 docker pull --quiet "$image" >&2; then
    exit 0
fi

say "cannot pull $image; building it with debootstrap"
"$here/install-deps.sh" image
mirror=$(apt-get indextargets --format '$(REPO_URI) $(RELEASE)' 'Created-By: Packages' 2>/dev/null \
    | awk -v suite=$suite '$2 == suite && $1 ~ /^https?:/ { print $1; exit }')
mirror=${DEBIAN_MIRROR:-${mirror:-http://deb.debian.org/debian}}

work=$(mktemp -d)
trap 'as_root rm -rf "$work"' EXIT
as_root env PATH="/usr/sbin:/sbin:$PATH" debootstrap --variant=minbase --include=ca-certificates \
    "$suite" "$work/tree" "$mirror" >"$work/log" 2>&1 || {
    tail -20 "$work/log" >&2
    say "debootstrap failed"
    exit 1
}
# Remove what the official slim image omits.
as_root rm -rf "$work"/tree/usr/share/{doc,man,info,locale,lintian} "$work"/tree/var/lib/apt/lists/* \
    "$work"/tree/var/cache/apt/*.bin "$work"/tree/var/cache/apt/archives/*.deb "$work"/tree/var/log/*.log
as_root tar -C "$work/tree" --numeric-owner --one-file-system -c . \
    | docker import --change 'CMD ["bash"]' --message "Debian $suite, from packages" - "$image" >/dev/null
say "built $image"
