# shellcheck shell=sh
# Keeps the data of a replaced primary, which may have writes that its successor lacks.
#
# Redis overwrites that data as soon as it follows the successor, and with Sentinel or Redis Cluster no hook runs before. So a
# primary always has hard links to its append-only files in `held`. They cost no disk space until Redis replaces those files.

# Each is as large as the database.
MAX_SET_ASIDE=3

# The argument is the output of `probe_info`, with the section on replication.
track_data() {
    case $1 in
        *"role master"*) hold_data ;;
        *"master_link_status up"*) [ ! -d held ] || settle_held_data "$1" ;;
    esac
    [ ! -d aside ] || find aside -mindepth 1 -maxdepth 1 -mmin +$((${PARAMETER_KEEP_DISCARDED_DAYS:-7} * 24 * 60)) -exec rm -r {} +
} >&2

# The manifest changes whenever Redis begins another file.
hold_data() {
    aof=$(setting appenddirname appendonlydir)
    [ -d "$aof" ] && ! cmp -s "$aof"/*.manifest held/*.manifest || return 0
    rm -rf held.new
    cp -al "$aof" held.new && release_data && mv held.new held
}

release_data() { rm -rf held; }

# A replica that has continued its own log keeps that log's ID as its second. A full copy clears it.
settle_held_data() {
    case $1 in
        *"master_replid2 0000000000"*) set_aside ;;
        *) release_data ;;
    esac
}

set_aside() {
    mkdir -p aside
    touch held
    mv held "aside/$(date -u +%Y%m%dT%H%M%SZ)"
    set -- aside/*
    [ $# -le $MAX_SET_ASIDE ] || rm -r "$1"
}
