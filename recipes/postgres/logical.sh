# shellcheck shell=sh
# Keeps logical replication slots through a change of primary. PostgreSQL does not replicate them, and loads them only at a start.
#
#   primary   keeps the catalog rows that its slots needed a moment ago, with two slots of its own that it renews in turn
#   standby   copies the files of the primary's slots into `logical_slots`, and retains their WAL with a slot of its own
#   promotion restarts the server with those files
#
# A slot then continues as after a crash of the primary: it has every change that its consumer has not confirmed, and may repeat some.
#
# A consumer must not get a commit that a failover can undo. From version 17 it waits for the standbys. Earlier versions cannot hold
# it back, so a failover at least continues the WAL far enough ahead that the consumer skips no later commit.

RETAINING_SLOT=holdfast_retain
HORIZON_SLOT=holdfast_horizon
# Those two kinds, and the members' own.
OWN_SLOTS='^holdfast_(retain|horizon_[01]|[0-9]+)$'
USERS_SLOTS="pg_replication_slots where slot_type = 'logical' and not temporary and wal_status <> 'lost'
    and confirmed_flush_lsn is not null and slot_name !~ '$OWN_SLOTS'"

has_logical_wal() { grep -qsi '^wal_level.*logical' config/postgresql.conf altered.conf; }

protect_logical_slots() {
    if [ -s upstream ]; then
        copy_logical_slots
    elif [ -e promoted ] && [ ! -e promoting ] && [ ! -e pgdata/standby.signal ]; then
        hold_back_consumers
    fi
}

# PostgreSQL waits for all of `synchronized_standby_slots`, so that names only `acks` standbys, and others when those fall behind. It
# concerns the slots with the option `failover`, which only an idle slot can be given. A table's first copy is left alone.
hold_back_consumers() {
    has_logical_wal && [ "${data_major:-0}" -ge 17 ] || return 0
    read -r acks <"$HOLDFAST_FILES/acks"
    earlier=$(cat awaited_slots 2>/dev/null) || earlier=
    awaited=$(sql "select string_agg(slot_name, ',' order by slot_name) from (
        select slot_name from pg_replication_slots left join pg_stat_replication on pid = active_pid
        where slot_name ~ '^holdfast_[0-9]+\$' and exists (select from $USERS_SLOTS)
        order by (state = 'streaming' and sync_priority > 0) is true desc, (flush_lag > '2 s') is true,
            slot_name = any (string_to_array('$earlier', ',')) desc limit $acks) as chosen")
    if [ "$awaited" != "$earlier" ]; then
        printf %s "$awaited" >"awaited_slots.$$"
        mv "awaited_slots.$$" awaited_slots
        configure
    fi
    [ -n "$awaited" ] || return 0
    for name in $(sql "select slot_name from $USERS_SLOTS and not failover and slot_name !~ '^pg_[0-9]+_sync_'"); do
        # The change waits for the slot, so it has to get there before the consumer reconnects.
        timeout 2 psql -XAtq -d "$LOCAL $SESSION replication=database" -c "select pg_terminate_backend(pid) from pg_stat_replication
            where pid = (select active_pid from pg_replication_slots where slot_name = '$name')" \
            -c "ALTER_REPLICATION_SLOT \"$name\" (FAILOVER true)" >/dev/null || true
    done
}

# Leaves at least one whole segment between the old primary's WAL that this member has and the next commit.
outrun_consumers() {
    has_logical_wal && [ "${data_major:-0}" -lt 17 ] || return 0
    sql "select pg_create_restore_point('holdfast'), pg_switch_wal() from generate_series(1, 2)
        where exists (select from $USERS_SLOTS)" >/dev/null
}

# A standby's copy is a few seconds old, and the primary's slot may have released catalog rows since.
hold_catalog_horizon() {
    rm -f logical_slots
    renewed=${HORIZON_SLOT}_$(($(date +%s) / 10 % 2))
    sql "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name in ('$renewed', '$RETAINING_SLOT')
            or (slot_name ^@ '$HORIZON_SLOT' and not exists (select from $USERS_SLOTS));
        select pg_copy_logical_replication_slot(slot_name, '$renewed', false, 'pgoutput')
        from (select slot_name from $USERS_SLOTS order by age(catalog_xmin) desc limit 1) as oldest" >/dev/null
}

# Prints "FIRST LAST PATH BASE64" for each file that a server's slots need, with the positions between which they need its WAL.
# Without the snapshot at its restart position, a slot would skip the transactions that were open there.
list_slot_files() {
    query "$1" "
        select concat_ws(' ', restart_lsn - '0/0', confirmed_flush_lsn - '0/0', path,
            translate(encode(pg_read_binary_file(path), 'base64'), E'\n', ''))
        from (select * from $USERS_SLOTS) as slot, lateral (
            values ('pg_replslot/' || slot_name || '/state'),
                ('pg_logical/snapshots/' || translate(restart_lsn::text, '/', '-') || '.snap')
            union all select 'pg_logical/mappings/' || pg_ls_dir('pg_logical/mappings')
        ) as files (path)
        where (pg_stat_file(path, true)).size is not null"
}

# Replaces the copy, unless this standby has yet to receive what the consumers have confirmed.
copy_logical_slots() {
    [ -s upstream ] && [ ! -e leading ] && [ ! -e incomplete ] || return 0
    files=$(list_slot_files "$(cat upstream)" 2>/dev/null) || return 0
    if [ -z "$files" ]; then
        rm -f logical_slots
        return
    fi
    first=$(printf '%s\n' "$files" | cut -d ' ' -f 1 | sort -n | head -n 1)
    last=$(printf '%s\n' "$files" | cut -d ' ' -f 2 | sort -n | tail -n 1)
    for _ in 1 2 3 4 5; do
        if [ "$(sql "select greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0' >= $last")" = t ]; then
            printf '%s\n' "$files" >"logical_slots.$$"
            sync "logical_slots.$$"
            mv "logical_slots.$$" logical_slots
            retain_wal "$first"
            return
        fi
        sleep 0.1
    done
}

retain_wal() {
    sql "$(slot_statements "$RETAINING_SLOT")
        select pg_replication_slot_advance(slot_name, '0/0'::pg_lsn + $1) from pg_replication_slots
        where slot_name = '$RETAINING_SLOT' and restart_lsn - '0/0' < $1" >/dev/null
}

# Prints the position at which a server's WAL begins.
oldest_wal() { segment_start "$(query "$1" "select min(substr(name, 9)) from pg_ls_waldir() where length(name) = 24")"; }

# A member that was copied after a consumer has stopped lacks the WAL that the consumer has yet to read.
check_candidate_has_wal() {
    has_logical_wal || return 0
    oldest=$(oldest_wal "host=$MEMBER_HOST port=$MEMBER_PORT${PRIMARY_TLS:+$VERIFY}")
    behind=$(sql "select string_agg(slot_name, ', ') from $USERS_SLOTS and restart_lsn - '0/0' < $oldest")
    [ -z "$behind" ] || fail "$MEMBER_NAME lacks the WAL of the logical slots $behind; let their consumers catch up, or drop them"
}

# Asks for a start with the slots. They have to be there before the promotion, or the server would remove catalog rows that they need.
# After a switchover, the old primary has their last state.
request_logical_slots() {
    has_logical_wal || return 0
    copy_logical_slots || true
    [ ! -s logical_slots ] || touch led loading_slots
}

# Runs before each start of the server.
install_logical_slots() {
    rm -rf "pgdata/pg_replslot/$HORIZON_SLOT"_*
    [ -e loading_slots ] && [ -s logical_slots ] || return 0
    oldest=$(segment_start "$(cd pgdata/pg_wal && printf '%s\n' * | grep -Ex '[0-9A-F]{24}' | cut -c 9- | sort | head -n 1)")
    while read -r first _ path contents; do
        if [ "$first" -ge "$oldest" ]; then
            mkdir -p "pgdata/${path%/*}"
            printf %s "$contents" | base64 -d >"pgdata/$path"
            sync "pgdata/$path" "pgdata/${path%/*}" pgdata/pg_replslot
        else
            echo "leaving out $path, because this member lacks that slot's WAL" >&2
        fi
    done <logical_slots
    rm logical_slots
}
