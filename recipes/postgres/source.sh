# shellcheck shell=sh
# Follows a server outside the group, which may be another service's, and takes over from it.
#
# While pgdata/holdfast_following exists, it has the source's address. The group's primary is then a standby of the source, and the
# other members are standbys of it. Two services change places in two steps, between which each follows the other:
#
#   A writable, B follows A --A gets `source`--> neither is writable --B loses `source`--> B writable, A follows B
#
# A stops taking writes only if B is streaming from it, and B begins only once it has all that A has.

# How long a cutover waits for the other service's last WAL.
CUTOVER_SECONDS=20
RECEIVED="greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())"

source_address() {
    source_server=${PARAMETER_SOURCE:-$(cat pgdata/holdfast_following)}
    echo "host=$(echo "${source_server%:*}" | tr -d '[]') port=${source_server##*:}"
}

source_slot() { printf holdfast_%.50s "$(printf %s "${HOLDFAST_NAMESPACE}_$HOLDFAST_SERVICE" | tr '[:upper:].-' '[:lower:]__')"; }

note_source() {
    echo "$PARAMETER_SOURCE" >pgdata/holdfast_following
    sync pgdata/holdfast_following pgdata
}

# Prints `t` or `f`, or nothing if the server is down.
is_in_recovery() { query "$1" 'select pg_is_in_recovery()' 2>/dev/null || true; }

# A rollback removes `source` without a validation, and must not make a second writable copy.
leave_source_unless_writable() {
    [ -z "$PARAMETER_SOURCE" ] || return 0
    if [ ! -s pgdata/holdfast_following ] || [ "$PARAMETER_ABANDON_SOURCE" = true ] || [ "$(is_in_recovery "$(source_address)")" != f ]; then
        rm -f pgdata/holdfast_following
    fi
}

# A standby that has missed a change of `source` learns of it from its primary.
learn_source() {
    [ -n "$PARAMETER_SOURCE" ] || [ -e pgdata/holdfast_following ] || return 0
    case ${PARAMETER_SOURCE:+set}/$(is_in_recovery "$1") in
        set/t) [ -s pgdata/holdfast_following ] || note_source ;;
        /f) rm -f pgdata/holdfast_following ;;
    esac
}

# Prints "SLOT POSITION" if the source has this database, and leads a group that follows a source itself.
source_as_follower() {
    query "$(source_address)" "select slot || ' ' || $RECEIVED - '0/0' from pg_control_system(), current_setting('primary_slot_name') as slot
        where pg_is_in_recovery() and system_identifier = $(control 'Database system identifier') and slot !~ '^holdfast_[0-9]+\$'" | grep .
}

# Succeeds if the source streams from this server, and sets `follower` as above.
is_followed_by_source() {
    follower=$(source_as_follower) && sql "select slot_name from pg_replication_slots where active" | grep -qxF "${follower% *}"
}

check_followed_by_source() {
    is_followed_by_source || fail "a service with data can follow only the primary of a service that follows it;" \
        "$PARAMETER_SOURCE is none, so remove \`source\`"
}

# A cutover loses nothing if the last record from the source is its shutdown checkpoint.
has_source_stopped() {
    sql checkpoint
    [ "$(sql "select redo_lsn = checkpoint_lsn and $RECEIVED - checkpoint_lsn < 200
        and not exists (select from pg_stat_wal_receiver where status = 'streaming') from pg_control_checkpoint()")" = t ]
}

check_cutover() {
    [ "$PARAMETER_ABANDON_SOURCE" != true ] && ! has_source_stopped || return 0
    deadline=$(($(date +%s) + CUTOVER_SECONDS))
    while [ -s pgdata/holdfast_following ] && source_as_follower >/dev/null 2>&1 && [ "$(date +%s)" -lt "$deadline" ]; do
        ! is_followed_by_source || [ "$(sql "select $RECEIVED - '0/0' >= ${follower#* }")" != t ] || return 0
        sleep 0.2
    done
    fail "the source's shutdown has not arrived; stop it with \`pg_ctl stop\` or make it follow this service first," \
        "or set \`abandon_source\`"
}

validate_source() {
    if [ -e pgdata/holdfast_following ]; then
        [ -n "$PARAMETER_SOURCE" ] || check_cutover
    else
        [ -z "$PARAMETER_SOURCE" ] || check_followed_by_source
    fi
}

# Makes this member the primary of a group that follows the source.
lead() {
    if [ -e promoted ]; then
        # Its shutdown sends the source the rest of its WAL.
        touch demoting
        stop_server
        until [ ! -e promoted ] && [ "$(server_state)" = accepting ]; do sleep 0.05; done
    fi
    touch leading
    rm -f demoting
    adopt_password "$(source_address)"
    set_upstream "$(source_address)"
    # The group serves reads while its source is down.
    query "$(source_address)" "$(slot_statements "$(source_slot)")" >/dev/null || true
    sql "select 1" >/dev/null || [ "$(server_state)" != down ]
}

cut_over() {
    [ ! -e pgdata/holdfast_following ] || check_cutover
    former_source=$(cat upstream)
    rm -f pgdata/holdfast_following
    # The standbys fetch the new history as soon as it exists, so it gets no comment.
    touch pgdata/holdfast_new
    end_recovery
    # It would retain WAL there.
    [ -z "$former_source" ] || query "$former_source" "select pg_drop_replication_slot('$(source_slot)')" >/dev/null 2>&1 || true
}

follow_or_leave_source() {
    if [ -z "$PARAMETER_SOURCE" ]; then
        if [ -e leading ]; then cut_over; else leave_source_unless_writable; fi
    elif [ -e leading ] || [ -e promoted ]; then
        [ -e pgdata/holdfast_following ] || check_followed_by_source
        note_source
        lead
    elif [ -e pgdata/holdfast_following ] || { [ -d pgdata ] && source_as_follower >/dev/null 2>&1; }; then
        note_source
    fi
}
