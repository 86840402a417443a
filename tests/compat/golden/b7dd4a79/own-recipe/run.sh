#!/bin/sh
# Usage: run.sh ACTION. It leaves its variables in a file with the action's name.
set -eu
cd "$HOLDFAST_DATA"
[ "$1" = probe ] || { env >".$1" && mv ".$1" "$1"; }
case $1 in
    start) exec sleep 86400 ;;
    probe) echo "$(cat role 2>/dev/null || echo role=none) position=1 applied=1 unarchived=0" ;;
    fence) echo role=none >.role && mv .role role ;;
    promote) echo role=primary >.role && mv .role role ;;
    follow) echo "role=replica upstream=$PRIMARY_HOST:$PRIMARY_PORT linked=true" >.role && mv .role role ;;
    dump)
        mkdir -p "$HOLDFAST_SPOOL"
        echo log >"$HOLDFAST_SPOOL/.new"
        mv "$HOLDFAST_SPOOL/.new" "$HOLDFAST_SPOOL/1"
        echo data >"$HOLDFAST_BACKUP_FILE"
        echo archive_from=1
        ;;
esac
