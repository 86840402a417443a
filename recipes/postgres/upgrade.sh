# shellcheck shell=sh disable=SC2154 # server.sh sets data_major
# Upgrades between major versions, with pg_upgrade. It copies the files, so the old data stays usable.
#
#   pgdata.upgraded   the new data, until Holdfast has decided; `upgraded_by` names the operation that has completed it
#   pgdata.committed  the same after the point of no return, until `supervise` has put it in place

# The port of the servers that an upgrade starts. They listen only on a socket in the volume, where the probe does not find them.
PRIVATE_PORT=$((PORT == 50432 ? 50433 : 50432))
PRIVATE="host='$HOLDFAST_DATA' port=$PRIVATE_PORT"

use_new_version() { use_version "$HOLDFAST_TARGET_DATA_VERSION"; }

upgrade_check() {
    [ ! -e pgdata/holdfast_following ] || fail "it follows a source; cut over first"
    (use_new_version && [ "$(major_version)" = "$HOLDFAST_TARGET_DATA_VERSION" ]) ||
        fail "PostgreSQL $HOLDFAST_TARGET_DATA_VERSION is not installed beside $data_major, or \`bin\` lacks {version}"
    needed=$(du -skL pgdata/base pgdata/global pgdata/pg_tblspc | awk '{ sum += $1 } END { printf "%.0f", sum * 1.2 + 262144 }')
    free=$(df -Pk . | awk 'NR == 2 { print $4 }')
    [ "$free" -ge "$needed" ] || fail "the new data needs $((needed / 1024)) MiB, but $((free / 1024)) MiB are free"
    slots=$(sql "select string_agg(slot_name, ', ') from pg_replication_slots where slot_name !~ '$OWN_SLOTS' and not temporary")
    [ -z "$slots" ] || fail "the upgrade would lose the replication slots $slots; drop them first"
    subscriptions=$(sql "select string_agg(subname, ', ') from pg_subscription")
    [ -z "$subscriptions" ] || [ "$data_major" -ge 17 ] ||
        fail "the upgrade would lose the progress of the subscriptions $subscriptions; drop them first"
    available=$(use_new_version && ask_empty_server 'select name from pg_available_extensions')
    installed=$(in_each_database "$LOCAL" 'select extname from pg_extension')
    missing=$(printf '%s\n' "$installed" | sort -u | grep -vxF "$available" | paste -s -d ' ' -)
    [ -z "$missing" ] || fail "PostgreSQL $HOLDFAST_TARGET_DATA_VERSION lacks the extensions $missing"
    [ ! -e pgdata/standby.signal ] || return 0
    discard_upgrade
    trap discard_upgrade EXIT
    prepare_upgrade
    run_pg_upgrade --check --old-port "$PORT"
}

upgrade() {
    [ "$(cat upgraded_by 2>/dev/null)" != "$HOLDFAST_OPERATION" ] || return 0
    discard_upgrade
    prepare_upgrade
    touch upgrading
    stop_server
    archive_rest
    # pg_upgrade needs a primary that was shut down. `supervise` makes it a standby again.
    rm -f pgdata/standby.signal
    before=$(inventory pgdata old)
    echo "converting the data to PostgreSQL $HOLDFAST_TARGET_DATA_VERSION"
    run_pg_upgrade --jobs "$(nproc)" --old-port "$PRIVATE_PORT"
    after=$(use_new_version && inventory pgdata.upgraded new)
    [ "$before" = "$after" ] || fail "the tables differ after the upgrade: $(echo "$before" | head -n 5), and then $after"
    printf 'v%s.' "$HOLDFAST_TARGET_DATA_VERSION" >pgdata.upgraded/holdfast_archive_prefix
    [ ! -e pgdata/holdfast_initdb.conf ] || cp pgdata/holdfast_initdb.conf pgdata.upgraded
    touch pgdata.upgraded/holdfast_analyze
    echo "$HOLDFAST_OPERATION" >upgraded_by
    sync pgdata.upgraded/holdfast_* pgdata.upgraded upgraded_by .
}

# Creates an empty pgdata.upgraded like the old data, and a configuration for each version.
prepare_upgrade() {
    set -- --wal-segsize $(($(control 'Bytes per WAL segment') >> 20))
    if [ "$(control 'Data page checksum version')" != 0 ]; then
        set -- "$@" --data-checksums
    elif [ "$HOLDFAST_TARGET_DATA_VERSION" -ge 18 ]; then
        set -- "$@" --no-data-checksums
    fi
    write_private_config old
    (use_new_version && write_private_config new && initdb -D pgdata.upgraded -U postgres --auth trust -E UTF8 --no-sync "$@" >/dev/null)
}

write_private_config() {
    mkdir -p "upgrade/$1"
    write_config "upgrade/$1"
    cat >>"upgrade/$1/postgresql.conf" <<END
hba_file = '$HOLDFAST_DATA/upgrade/$1/pg_hba.conf'
listen_addresses = ''
unix_socket_directories = '$HOLDFAST_DATA'
unix_socket_permissions = 0700
archive_mode = off
logging_collector = off
max_slot_wal_keep_size = -1
END
}

private_options() { echo "-c config_file='$HOLDFAST_DATA/upgrade/$1/postgresql.conf'"; }

run_pg_upgrade() (
    old_bin=$(dirname "$(command -v postgres)")
    use_new_version
    export PGOPTIONS="-c statement_timeout=0 -c lock_timeout=0 -c idle_session_timeout=0 -c default_transaction_read_only=off"
    pg_upgrade --old-datadir pgdata --new-datadir pgdata.upgraded --old-bindir "$old_bin" --new-port "$PRIVATE_PORT" \
        --old-options "$(private_options old)" --new-options "$(private_options new)" --socketdir "$HOLDFAST_DATA" \
        --username postgres "$@" >upgrade/log 2>&1 && return
    # The volume's copies of these files are removed with the attempt.
    fail "$(grep -E '(fatal|failure)$' upgrade/log || tail -n 3 upgrade/log)" \
        "$(grep -hsE 'ERROR:|FATAL:' pgdata.upgraded/pg_upgrade_output.d/*/log/*.log | tail -n 2)" \
        "$(cat pgdata.upgraded/pg_upgrade_output.d/*/*.txt 2>/dev/null | head -n 4)"
)

# Starts a server on some data, and prints the number and the size of the tables in each database. `-b` starts no workers.
inventory() {
    pg_ctl start -s -t 86400 -D "$1" -l upgrade/server.log -o "-b -p $PRIVATE_PORT $(private_options "$2")" ||
        fail "$(tail -n 3 upgrade/server.log)"
    in_each_database "$PRIVATE" "select current_database(), count(*), sum(pg_relation_size(oid)) from pg_class
        where relkind in ('r', 'm') and relpersistence = 'p' and oid >= 16384" || exit
    pg_ctl stop -s -t 86400 -D "$1" -m fast
}

# Removes what an upgrade has left that was not committed.
discard_upgrade() {
    [ -d upgrade ] || return 0
    rm -f upgraded_by
    if new_major=$(cat pgdata.upgraded/PG_VERSION 2>/dev/null) && [ "$new_major" != "$(cat pgdata/PG_VERSION)" ]; then
        for link in pgdata.upgraded/pg_tblspc/*; do rm -rf "$link/PG_${new_major}_"*; done
    fi
    rm -rf pgdata.upgraded upgrade
}

# A promotion for a newer version than the data's is the point of no return. Any other ends an upgrade that was begun.
finish_upgrade() {
    if [ -d pgdata.upgraded ] && [ -e upgraded_by ] && [ "$(cat pgdata.upgraded/PG_VERSION)" = "${HOLDFAST_DATA_VERSION:-}" ]; then
        touch upgrading
        stop_server
        mv pgdata.upgraded pgdata.committed
        sync .
    fi
    if [ -d pgdata.committed ] || [ -e upgrading ]; then
        rm -f upgrading
        while [ -d pgdata.committed ]; do sleep 0.01; done
        find_programs
    fi
    discard_upgrade
    [ "${data_major:-99}" -ge "${HOLDFAST_DATA_VERSION:-0}" ] ||
        fail "its data is of PostgreSQL $data_major, but the group's was upgraded to $HOLDFAST_DATA_VERSION"
}

# Only `supervise` does this, while no server runs.
install_upgrade() {
    [ -d pgdata.committed ] || return 0
    [ ! -d pgdata ] || set_aside "it was upgraded"
    rm -f archived_history led
    mv pgdata.committed pgdata
    sync .
}

# pg_upgrade keeps no statistics before version 18, and not all of them since. Upkeep does not wait for the new ones.
analyze_after_upgrade() {
    [ -e pgdata/holdfast_analyze ] || return 0
    rm pgdata/holdfast_analyze
    [ "$data_major" -lt 18 ] || set -- --missing-stats-only
    vacuumdb --all --analyze-in-stages "$@" --quiet --maintenance-db "$LOCAL $SESSION" &
}
