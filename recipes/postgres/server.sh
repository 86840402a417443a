# shellcheck shell=sh
# The server's process, connections to it, and its periodic upkeep.

SLOT=holdfast_$HOLDFAST_INSTANCE
LOCAL="host='$HOLDFAST_DATA' port=$PORT"
# The options for a connection to an instance that has a certificate from the cluster.
VERIFY=${HOLDFAST_TLS_CA:+" sslmode=verify-ca sslrootcert='$HOLDFAST_TLS_CA'"}
# A certificate of the user's may name no member. With channel binding, the server proves that it has both that certificate's key
# and the password. That needs SCRAM, and a primary that already has the certificate (`note_binding`).
BINDING=
if [ -n "${PARAMETER_TLS_CERTIFICATE:-}" ] && [ -z "${PARAMETER_SOURCE:-}" ] && [ ! -e unbound ] &&
    ! printf '%s\n' "${PARAMETER_SETTINGS:-}" | grep -qix 'password_encryption md5'; then
    BINDING=" channel_binding=require"
fi
PRIMARY="host=${PRIMARY_HOST:-} port=${PRIMARY_PORT:-}${PRIMARY_TLS:+$VERIFY}$BINDING"
# No default of the server, a role or a database may fail, block or mislead the recipe's own statements.
SESSION_OPTIONS="-c statement_timeout=0 -c lock_timeout=0 -c idle_session_timeout=0 -c idle_in_transaction_session_timeout=0 \
-c synchronous_commit=local -c default_transaction_read_only=off -c default_transaction_isolation=read\\\\ committed \
-c search_path=pg_catalog -c role=none -c client_min_messages=warning -c client_encoding=UTF8 -c standard_conforming_strings=on \
-c exit_on_error=off -c session_preload_libraries= -c local_preload_libraries= -c jit=off"
DEBIAN_BIN='/usr/lib/postgresql/{version}/bin'
BIN_PATTERN=${PGBIN:-$DEBIAN_BIN}
SYSTEM_PATH=$PATH

fail() { echo "$*" >&2; exit 1; }

# Selects the programs of a major version, or without one the newest. Debian keeps them off the PATH.
use_version() {
    bin=$BIN_PATTERN
    case $BIN_PATTERN in *'{version}'*)
        bin=
        head=${BIN_PATTERN%%\{version\}*} rest=${BIN_PATTERN#*\{version\}}
        # shellcheck disable=SC2027 # the middle part is a pattern
        for program in "$head"${1:-[0-9]*}"$rest"/postgres; do
            [ ! -x "$program" ] || bin=${program%/*}
        done
        ;;
    esac
    PATH=${bin:+$bin:}$SYSTEM_PATH
    options=$SESSION_OPTIONS
    [ "${1:-0}" -lt 17 ] || options="$options -c transaction_timeout=0"
    SESSION="user=postgres dbname=postgres connect_timeout=5 application_name=holdfast options='$options'"
}

# Existing data, in pgdata or the argument, needs its own version.
find_programs() {
    data_major=
    [ ! -s "${1:-pgdata}/PG_VERSION" ] || read -r data_major <"${1:-pgdata}/PG_VERSION"
    use_version "${data_major:-${HOLDFAST_DATA_VERSION:-${HOLDFAST_TARGET_DATA_VERSION:-}}}"
}

# Switches to the programs for the data in a directory, which may be older than the host's newest. The configuration follows them.
adopt_version() {
    previous_bin=$bin
    find_programs "$1"
    # A new shell reads the current files.
    [ "$bin" = "$previous_bin" ] || sh "$HOLDFAST_FILES/run.sh" accept_config_for "$1"
}

# Clients can take every ordinary connection, but not those for replication, which run SQL too.
query() {
    psql -XAtq -d "$1 $SESSION" -c "$2" || { [ $? = 2 ] && psql -XAtq -d "$1 $SESSION replication=database" -c "$2"; }
}
sql() { query "$LOCAL" "$1"; }
primary_sql() { query "$PRIMARY" "$1"; }

# Runs a script in each database of a server.
in_each_database() {
    databases=$(query "$1" "select replace(replace(datname, '\\', '\\\\'), '''', '\\''') from pg_database
        where datallowconn and datconnlimit <> -2 order by 1")
    printf '%s\n' "$databases" | while IFS= read -r database; do
        printf '%s\n' "$2" | psql -XAtq -v ON_ERROR_STOP=1 -d "$1 $SESSION dbname='$database'" || exit
    done
}

# Prints `accepting`, `rejecting` while the server starts or stops, or `down`.
server_state() {
    pg_isready -q -d "$LOCAL user=postgres dbname=postgres" && status=0 || status=$?
    case $status in 0) echo accepting ;; 1) echo rejecting ;; *) echo down ;; esac
}

# Prints a field of pg_control.
control() { LC_ALL=C pg_controldata "${2:-pgdata}" | sed -n "s/^$1: *//p"; }

# Converts an LSN such as 0/3000060 to a number.
lsn() { echo $(((0x${1%/*} << 32) + 0x${1#*/})); }

signal() { { read -r pid <server.pid && kill -s "$1" "$pid"; } 2>/dev/null; }

# `supervise` starts it again.
stop_server() {
    signal INT || return 0
    while kill -s INT "$pid" 2>/dev/null; do sleep 0.01; done
}

# Gives the next server a moment to accept connections. Trying to connect would slow down its start.
await_start() {
    for _ in $(seq 30); do
        ! grep -qs '^ready' pgdata/postmaster.pid || return 0
        sleep 0.01
    done
}

# Hooks stop the server in order to fence or rewind it, so it cannot be the instance's main process. Every start is as a
# standby, and the first has no upstream.
supervise() {
    # For PostgreSQL, SIGTERM lets open sessions go on committing. SIGINT ends them.
    trap 'stop_server; archive_rest; exit' TERM INT
    trap '' HUP # inherited, so that a reload does not kill a server that is just starting
    command -v postgres >/dev/null || fail "PostgreSQL is not installed, or not in \`bin\`"
    # The agent has ended all earlier processes, and others may have their IDs by now.
    rm -f server.pid pgdata/postmaster.pid .s.PGSQL.* lowering loading_slots promoting demoting leading upgrading
    # A kubelet gives the Pod's `fsGroup` access to the whole volume, and libpq ignores such a password file.
    chmod go= pgpass password 2>/dev/null || true
    certificate_sum >certificate_checked
    touch left
    : >upstream
    [ -n "$PARAMETER_TLS_CERTIFICATE" ] || touch unbound
    carry_altered_settings
    accept_config || [ -d config ] || until [ -d config ]; do sleep 1; done
    keep_up &
    keep_ending_stuck_commits &
    keep_checking_collations &
    while :; do
        until install_upgrade && [ -d pgdata ] && [ ! -e upgrading ] && { [ ! -e incomplete ] || [ -s upstream ]; } &&
            [ -z "$(missing_tablespaces)" ]; do
            sleep 0.1
        done
        run_server
    done
}

run_server() {
    rm -f new_tablespaces
    adopt_version pgdata || true
    forget_recorded_passwords
    chmod go-w,o= pgdata
    install_logical_slots
    export_password
    touch pgdata/standby.signal
    carry_altered_settings
    [ ! -e leading ] || : >upstream
    rm -f fenced_at leading accounts awaited_slots
    [ -s upstream ] || rm -f streamed
    configure
    # A hot standby refuses to start with lower limits than its last primary's, and any other standby with logical slots. A recovery
    # from an empty archive replays the same WAL, and then promotes the server.
    if mv lowering promoted 2>/dev/null; then
        set -- -c hot_standby=off -c restore_command=false
        mv pgdata/standby.signal pgdata/recovery.signal
        cp config/limits limits.new
    else
        set -- -c hot_standby=on
        rm -f promoted pgdata/recovery.signal
        standby_limits >limits.new
    fi
    mv limits.new limits
    rm -f loading_slots
    # shellcheck disable=SC2046 # one word per option
    postgres -D pgdata -c config_file="$HOLDFAST_DATA/server.conf" "$@" $(limit_options <limits) &
    echo $! >server.pid
    wait $! && has_crashed=false || has_crashed=true
    rm server.pid
    # Replay ends the server when it finds that the primary had higher limits.
    if $has_crashed && { [ -e promoted ] || [ "$(standby_limits)" = "$(cat limits)" ]; }; then
        [ -e promoted ] || create_new_tablespaces
        fail "the server has crashed"
    fi
}

# Version 1 of this recipe let pg_stat_statements record its passwords. The extension keeps its statistics in this file.
forget_recorded_passwords() {
    statistics=pgdata/pg_stat/pg_stat_statements.stat
    ! grep -aqsE 'alter role (postgres|"[^"]*" login) password ' $statistics || rm $statistics
}

keep_up() {
    seconds=0
    while sleep 1; do
        seconds=$((seconds + 1))
        if [ $((seconds % 10)) = 0 ] || { [ -e promoted ] && [ ! -e accounts ] && [ $((seconds % 2)) = 0 ]; }; then
            # A new shell reads the current files.
            sh "$HOLDFAST_FILES/run.sh" upkeep || true
        fi
        [ $((seconds % 2)) = 1 ] || ! has_logical_wal || sh "$HOLDFAST_FILES/run.sh" protect_logical_slots || true
    done
}

upkeep() {
    expire_discarded_data
    note_binding
    [ ! -e incomplete ] && [ ! -e promoting ] && [ "$(server_state)" = accepting ] || return 0
    if [ -e leading ] || [ ! -e pgdata/standby.signal ]; then
        keep_member_slots
        [ -e leading ] || ! has_logical_wal || hold_catalog_horizon || true
        if [ -e leading ]; then adopt_password "$(cat upstream)"; else create_accounts && analyze_after_upgrade; fi
    elif [ -s upstream ]; then
        adopt_password "$(cat upstream)"
        learn_source "$(cat upstream)"
        note_upstream_position
        mirror_slots
    fi
}

note_upstream_position() {
    query "$(cat upstream)" "select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_flush_lsn() end - '0/0'" \
        >upstream_position.new 2>/dev/null || true
    mv upstream_position.new upstream_position
}

# A client that cancels a commit while it waits for a standby gets a success, although a failover can lose it. Ending its
# session first gives it an error instead. A transaction has waited if two samples in a row show it.
keep_ending_stuck_commits() {
    waiting=
    while sleep 1; do
        read -r acks <"$HOLDFAST_FILES/acks"
        if [ ! -e promoted ] || [ "$acks" = 0 ]; then continue; fi
        waiting=$(sql "select string_agg(backend_xid::text, ' ') from pg_stat_activity
            where wait_event = 'SyncRep' and backend_type = 'client backend' and case
                when backend_xid::text = any (string_to_array('$waiting', ' ')) and query_start < now() - interval '2 s'
                then not pg_terminate_backend(pid) else true end" 2>/dev/null) || waiting=
    done
}

# A member that has run without a certificate of the user's requires channel binding once its primary has offered that.
note_binding() {
    if [ -z "$PARAMETER_TLS_CERTIFICATE" ] || [ -n "$PARAMETER_SOURCE" ]; then
        touch unbound
    elif [ -e unbound ] && [ -d config ]; then
        server=$(cat upstream)
        query "${server:-host=$HOLDFAST_ADDRESS port=$PORT} channel_binding=require" select >/dev/null 2>&1 || return 0
        rm unbound
        sh "$HOLDFAST_FILES/run.sh" configure
    fi
}

# Prints the statements that give a server a usable slot of this name.
slot_statements() {
    echo "select pg_drop_replication_slot(slot_name) from pg_replication_slots
        where slot_name = '$1' and not active and (wal_status = 'lost' or restart_lsn is null);
        select pg_create_physical_replication_slot('$1', true)
        where not exists (select from pg_replication_slots where slot_name = '$1');"
}

# The primary retains WAL for each member, up to max_slot_wal_keep_size.
keep_member_slots() {
    slots=$(awk -v own="i$HOLDFAST_INSTANCE" 'NF && $1 != own { print "holdfast_" substr($1, 2) }' "$HOLDFAST_FILES/members")
    sql "select pg_drop_replication_slot(slot_name) from pg_replication_slots
        where slot_name ~ '^holdfast_[0-9]+\$' and not active and slot_name <> all (string_to_array('$slots', E'\n'));
        $(for slot in $slots; do slot_statements "$slot"; done)" >/dev/null
}

# Slots are not replicated. A standby copies the primary's physical ones, so that it has them if it is promoted.
mirror_slots() {
    slots=$(query "$(cat upstream)" "
        select coalesce(json_object_agg(slot_name, restart_lsn), '{}') from pg_replication_slots
        where slot_type = 'physical' and not temporary and slot_name not in ('$SLOT', '$RETAINING_SLOT')" 2>/dev/null) || return 0
    [ -s logical_slots ] && retaining=$RETAINING_SLOT || retaining=
    theirs="(select key, value::pg_lsn from json_each_text('$slots') where pg_is_in_recovery()) as theirs"
    sql "select pg_drop_replication_slot(slot_name) from pg_replication_slots
        where pg_is_in_recovery() and slot_type = 'physical' and not active and slot_name <> '$retaining'
            and (wal_status = 'lost' or not '$slots'::jsonb ? slot_name);
        select pg_create_physical_replication_slot(key, value is not null) from $theirs
        where key not in (select slot_name from pg_replication_slots);
        select pg_drop_replication_slot(slot_name), pg_create_physical_replication_slot(slot_name, true)
        from pg_replication_slots join $theirs on key = slot_name where restart_lsn is null and value is not null;
        select pg_replication_slot_advance(slot_name, value)
        from pg_replication_slots join $theirs on key = slot_name where not active and value > restart_lsn" >/dev/null
    # Its consumers have moved on to the new primary. PostgreSQL 17 and later keep the failover slots current.
    [ -e led ] || return 0
    sql "select pg_drop_replication_slot(slot_name) from pg_replication_slots as slot
        where pg_is_in_recovery() and slot_type = 'logical' and not active
            and to_jsonb(slot) ->> 'synced' is distinct from 'true'" >/dev/null
    rm -f led
}

metrics() {
    df -Pk . | awk 'NR == 2 { printf "volume_bytes=%.0f max_volume_bytes=%.0f\n", $3 * 1024, ($3 + $4) * 1024 }'
    sql "select 'connections=' || count(*) from pg_stat_activity where backend_type = 'client backend';
        select 'max_connections=' || current_setting('max_connections');
        select 'transaction_id_age=' || max(greatest(age(datfrozenxid), mxid_age(datminmxid))) from pg_database;
        select 'retained_wal_bytes=' || greatest(0, max(case when pg_is_in_recovery() then pg_last_wal_replay_lsn()
            else pg_current_wal_lsn() end - restart_lsn)) from pg_replication_slots" 2>/dev/null || true
}
