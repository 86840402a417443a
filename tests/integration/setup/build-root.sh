#!/usr/bin/env bash
# Installs a Debian system with systemd, PostgreSQL and Redis from the mirror that apt uses (or DEBIAN_MIRROR), unless it is
# cached. Needs root. Prints its directory.
set -euo pipefail

suite=trixie
packages=systemd-sysv,dbus,procps,iproute2,nftables,adduser,ca-certificates,curl,strace,postgresql,redis-server,python3-psycopg2

root=$(dirname "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}")/tools/debian-host-$(cksum <"$0" | cut -d' ' -f1)
if [ ! -d "$root" ]; then
    echo "build-root: installing Debian $suite into $root" >&2
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
    mkdir -p "$(dirname "$root")"
    work=$(mktemp -d "$root.XXXXXX")
    trap 'rm -rf --one-file-system "$work"' EXIT
    chmod 0755 "$work"
    mmdebstrap --quiet --mode=root --variant=apt --include=$packages \
        $suite "$work/tree" "deb ${DEBIAN_MIRROR:-${mirror:-http://deb.debian.org/debian}} $suite main" >&2
    : >"$work/tree/etc/resolv.conf"
    mv -T "$work/tree" "$root"
fi
echo "$root"
