# shellcheck shell=sh
# The role probe, and the hooks that change a member's role without replacing its data.

probe() {
    [ ! -e incomplete ] || fail "being rewound or copied"
    require_tablespaces
    [ ! -e upgrading ] || { echo refusing=true; return; }
    [ -d pgdata ] || { echo role=none empty=true; return; }
    if state=$(probe_sql 2>&1); then
        # Any earlier line is about a connection that was refused.
        state=$(printf '%s\n' "$state" | tail -n 1)
        case $state in role=*) ;; *) fail "replaying WAL" ;; esac
        ! needs_other_limits "$state" || state="$state restart=true"
        case $state in role=replica*) [ ! -s other_collations ] || state="$state refusing=true" ;; esac
        case $state in *" paused"*) state=${state%% paused*}${state#* paused} ;; esac
        echo "$state" "data_version=${data_major:-0}" "$(unarchived)"
        [ -z "${HOLDFAST_MAX_LAG_MS:-}" ] || ! { read -r position <upstream_position; } 2>/dev/null || echo "upstream_position=$position"
        return
    fi
    # A promotion can include a restart. The controllers give it the hook's timeout.
    if [ -e promoting ] || [ -e demoting ]; then echo refusing=true && return; fi
    case $(server_state) in
        accepting) echo refusing=true ;;
        rejecting) probe_without_sql ;;
        *) fail "$state" ;;
    esac
}

# A standby is fenced once its startup process has found no source of WAL. Before that it may still be receiving, or replaying
# its own WAL after a restart. One that waits for more WAL has applied all but part of a record.
probe_sql() {
    [ -e promoted ] && promoted=true || promoted=false
    [ -e leading ] && leading=true || leading=false
    sql "
        select case
            when not pg_is_in_recovery() then 'role=primary position=' || pg_current_wal_flush_lsn() - '0/0'
            else case
                when $leading then 'role=primary linked=' || linked
                when upstream is not null then 'role=replica upstream=' || upstream || ' linked=' || linked || ' applied='
                    || case when waiting then received else pg_last_wal_replay_lsn() end - '0/0'
                when not $promoted and idle then 'role=none applied=' || pg_last_wal_replay_lsn() - '0/0'
            end || ' position=' || received - '0/0' || case when pg_is_wal_replay_paused() then ' paused' else '' end
        end || ' restart=' || exists (
            select from pg_settings where pending_restart and name <> all (string_to_array('hot_standby $LIMITS', ' ')))
        from array_to_string(regexp_match(current_setting('primary_conninfo'), 'host=([^ ]*) port=([^ ]*)'), ':') as upstream,
            greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) as received,
            lateral (select exists (select from pg_stat_get_wal_receiver()
                where status = 'streaming' and sender_host || ':' || sender_port = upstream) as linked) as receiver,
            (select bool_or(wait_event = 'RecoveryRetrieveRetryInterval') as idle,
                bool_or(wait_event in ('RecoveryRetrieveRetryInterval', 'RecoveryWalStream')) as waiting
                from pg_stat_get_activity(null) where backend_type = 'startup') as startup"
}

# A standby reports a restart only once it could start with other limits. So raised ones reach the standbys first, and lowered
# ones the primary. Replay pauses when it finds that the primary has higher ones.
needs_other_limits() {
    read -r running <limits
    read -r wanted <config/limits
    if [ ! -e pgdata/standby.signal ]; then
        [ "$running" != "$wanted" ]
    else
        case $1 in *paused*) ;; *) [ "$running" != "$wanted" ] || return 1 ;; esac
        [ "$running" != "$(standby_limits)" ]
    fi
}

unarchived() {
    set -- pgdata/pg_wal/archive_status/*.ready
    [ ! -e "$1" ] || echo "unarchived=$#"
}

# A standby accepts no connections while its WAL shows an open transaction with more than 64 savepoints. It replicates all the
# same, and can be promoted.
probe_without_sql() {
    upstream=$(cat upstream)
    if [ -z "$upstream" ] && [ ! -e promoted ] && [ -s fenced_at ]; then
        echo "role=none position=$(cat fenced_at) refusing=true data_version=$data_major"
    elif [ -n "$upstream" ] && position=$(streamed_position "$upstream") && [ -n "$position" ]; then
        if [ -e leading ]; then role=primary; else role=replica; fi
        echo "role=$role upstream=$(echo "$upstream" | sed 's/host=//; s/ port=/:/; s/ .*//') position=$position refusing=true"
    else
        fail "replaying WAL"
    fi
}

# Prints what this member has acknowledged to a server, if it is streaming from it.
streamed_position() {
    query "$1" "select flush_lsn - '0/0' from pg_stat_replication where state = 'streaming' and pid in (
        select active_pid from pg_replication_slots where slot_name in ('$SLOT', '$(source_slot)'))"
}

# Prints the end of the last complete record in pg_wal, on the newest timeline that has one.
end_of_wal() {
    for timeline in $(wal_timelines); do
        end=$(dump_wal "$timeline" --stats | sed -n 's/^WAL statistics between .* and \(.*\):$/\1/p')
        [ -z "$end" ] || { lsn "$end"; return; }
    done
    return 1
}

wal_segments() { (cd pgdata/pg_wal && printf '%s\n' * | grep -Ex '[0-9A-F]{24}'); }

wal_timelines() { wal_segments | cut -c 1-8 | sort -ru; }

# Runs pg_waldump on what a start would replay of a timeline: TIMELINE OPTION
dump_wal() {
    start=$(control "Latest checkpoint's REDO location")
    if [ $((0x$1)) -gt "$(control "Latest checkpoint's TimeLineID")" ]; then
        start=$(awk '/^[0-9]/ { fork = $2 } END { print fork }' "pgdata/pg_wal/$1.history")
    fi
    # Without a first segment, pg_waldump reads the segment size from any file, even from a preallocated one of zeros.
    # Without a last one, it gives up at the first missing segment before it has printed anything.
    first=$(segment_name "$1" "$(lsn "$start")")
    last=$(wal_segments | grep "^$1" | tail -n 1)
    LC_ALL=C pg_waldump "$2" -p pgdata/pg_wal -s "$start" "$first" "$last" 2>/dev/null || true
}

# Prints the name of the segment that holds a position: TIMELINE POSITION
segment_name() {
    printf %s%08X%08X "$1" $(($2 >> 32)) $((($2 & 0xFFFFFFFF) / $(control 'Bytes per WAL segment')))
}

# Prints the position at which a segment begins. Its name may lack the timeline.
segment_start() {
    number=${1#"${1%????????????????}"}
    echo $(((0x${number%????????} << 32) + 0x${number#????????} * $(control 'Bytes per WAL segment')))
}

has_role() { (probe) 2>/dev/null | grep -q "role=$1"; }

# A primary cannot become a standby without a restart. Its shutdown sends the standbys all of its WAL.
fence() {
    rm -f lowering loading_slots promoting demoting leading upgrading
    [ -d config ] || return 0
    set_upstream ""
    [ ! -e incomplete ] || fail "its data is incomplete until it follows a primary"
    require_tablespaces
    attempts=0
    until
        if [ -e promoted ]; then stop_server; await_start; fi
        has_role none
    do
        attempts=$((attempts + 1))
        [ $((attempts % 25)) != 0 ] || help_fence
        sleep 0.01
    done
}

help_fence() {
    case $(server_state) in
        accepting)
            # Promoted by hand, paused, or out of connections. Resuming would end a server whose limits are too low.
            is_running=$(sql "select case when pg_is_in_recovery() then not pg_is_wal_replay_paused() end") || true
            if [ "$is_running" = t ]; then unblock_replay; else stop_server; fi
            ;;
        rejecting)
            if [ -e streamed ]; then
                stop_server
            elif [ ! -e promoted ] && end_of_wal >fenced_at.new; then
                mv fenced_at.new fenced_at
            fi
            ;;
    esac
}

# Replay waits for conflicting queries for up to max_standby_streaming_delay, and notices neither a fence nor a promotion until
# then. PostgreSQL does not say which sessions conflict, so all that are not idle end.
unblock_replay() {
    sql "select pg_terminate_backend(pid) from pg_stat_activity
        where pg_is_in_recovery() and backend_type = 'client backend' and state <> 'idle'
            and not (client_port = -1 and application_name = 'holdfast')
            and exists (select from pg_stat_activity where backend_type = 'startup'
                and (wait_event like 'RecoveryConflict%' or wait_event_type in ('Lock', 'BufferPin')))" >/dev/null 2>&1 || true
}

prepare_switchover() {
    check_candidate_has_wal
    await_poolers
}

# Gives each pooler a moment to finish its transactions. It has paused once it says so in this setting (pooler.sh).
await_poolers() {
    deadline=$(($(date +%s) + 4))
    while read -r host port tls; do
        pooler="host=$host port=$port${tls:+$VERIFY}"
        while [ -n "$host" ] && [ "$(date +%s)" -lt "$deadline" ] &&
            settings=$(psql -XAtq -d "$pooler user=postgres dbname=pgbouncer connect_timeout=2" -c 'show config'); do
            case $settings in *'/* paused */'*) break ;; esac
            sleep 0.02
        done
    done <"$HOLDFAST_FILES/poolers"
}

promote() {
    finish_upgrade
    if [ ! -d pgdata ] || [ -e incomplete ]; then fail "it has no data"; fi
    leave_source_unless_writable
    if [ -e pgdata/holdfast_following ]; then
        lead
        return
    fi
    touch promoting
    request_logical_slots
    [ -s upstream ] && is_switchover=true || is_switchover=false
    end_recovery
    # Two promotions in a row can choose the same timeline number. This comment tells them apart.
    if tail -n 1 "$(history_file)" | grep -q '^[0-9]'; then
        echo "# Promoted instance $HOLDFAST_INSTANCE in term $HOLDFAST_TERM." >>"$(history_file)"
        sync "$(history_file)"
    fi
    $is_switchover || outrun_consumers
    hold_back_consumers
    rm -f promoting
    # Otherwise `upkeep` does this, outside the pause.
    [ ! -e pgdata/holdfast_new ] || create_accounts
}

end_recovery() {
    set_upstream ""
    touch led
    if [ -e pgdata/standby.signal ] && must_lower_limits; then touch lowering; fi
    if [ -e lowering ] || [ -e loading_slots ]; then
        stop_server
        while [ -e lowering ] || [ -e loading_slots ]; do sleep 0.01; done
    fi
    touch promoted
    attempts=0
    until [ ! -e pgdata/standby.signal ] && [ "$(sql 'select pg_is_in_recovery()' 2>/dev/null)" = f ]; do
        pg_ctl promote -s -W -D pgdata 2>/dev/null || true
        attempts=$((attempts + 1))
        [ $((attempts % 10)) != 0 ] || unblock_replay
        sleep 0.01
    done
    rm -f leading fenced_at
}

history_file() {
    set -- "${1:-pgdata}"/pg_wal/*.history
    shift $(($# - 1))
    [ ! -e "$1" ] || echo "$1"
}

member_leave() {
    awk '$2 == ENVIRON["MEMBER_HOST"] ":" ENVIRON["MEMBER_PORT"] { print $1 }' "$HOLDFAST_FILES/members" >>left
    configure
    while sql "select application_name from pg_stat_replication where sync_priority > 0" >acknowledging; do
        grep -qxFf left acknowledging || return 0
        sleep 0.1
    done
    return 1
}
