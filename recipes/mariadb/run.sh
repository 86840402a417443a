#!/bin/sh
# Usage: run.sh FUNCTION
#
# The volume holds the database in `db`, and beside it:
#   member        exists once the data is the group's
#   started       exists once the running server has accepted a connection
#   leading       exists while the member is the primary
#   incomplete    exists while the data is being replaced, with the position that the member had received
#   upstream      the primary that the member follows; `upstream_position` has a recent position of it (watch.sh)
#   password      the administrator's password, as the primary accepts it; a new one reaches the replicas first
#   hook_password the password of the account with which hooks reach a server that has no free connection
#   settings.cnf  the last settings that were valid; `started.cnf` has those of the running server
#   aside         dumps of data that was replaced, but may have commits that no other member has
#   db.ready      a restored database that takes the place of `db` at the server's next start
#   copies        the pieces of this member's data that another one is receiving (copy.sh)
#   term          the term in which the member was last promoted, or began to follow (backup.sh)
#   archived      the last binary log that has been archived
#
# A read-only server still logs FLUSH, with a GTID. So only the primary logs in domain 0, and every other member in a
# local domain of its own. Local domains count in no position, and followers skip them.
#
# Clients can take every connection of the socket and the first port. The second port has a limit of its own, so replicas
# use it, and so do hooks that the socket refuses.
set -eu
cd "$HOLDFAST_DATA"
# shellcheck source=/dev/null
. "$HOLDFAST_FILES/parameters.sh"
# shellcheck source=recipes/mariadb/backup.sh
. "$HOLDFAST_FILES/backup.sh"
# shellcheck source=recipes/mariadb/copy.sh
. "$HOLDFAST_FILES/copy.sh"
# shellcheck source=recipes/mariadb/events.sh
. "$HOLDFAST_FILES/events.sh"
# shellcheck source=recipes/mariadb/watch.sh
. "$HOLDFAST_FILES/watch.sh"
# shellcheck source=recipes/redis/rotation.sh
. "$HOLDFAST_FILES/rotation.sh"
# shellcheck source=recipes/postgres/stream.sh
. "$HOLDFAST_FILES/stream.sh"
# shellcheck source=recipes/redis/members.sh
. "$HOLDFAST_FILES/members.sh"
# shellcheck source=recipes/mariadb/probe.sh
. "$HOLDFAST_FILES/probe.sh"

# The server gets the password without its final line break.
MYSQL_PWD=$(printf %s "$MYSQL_PWD")
SECRET_PASSWORD=$MYSQL_PWD
BASE=${MARIADB_BASE:-/usr}
PATH=$BASE/bin:$BASE/sbin:$PATH
# Instance ids exceed 32 bits after a cluster restore.
SERVER_ID=$(((HOLDFAST_INSTANCE - 1) % 2147483647 + 1))
LOCAL_DOMAIN=$((FIRST_LOCAL_DOMAIN + SERVER_ID))
# The variable is 0 or 1 before MariaDB 12, and a name since.
IS_READ_ONLY="concat(@@read_only) not in ('0', 'OFF')"
HOOK_USER='holdfast hooks'
AWAITS_REPLICA="state like 'Waiting for semi-sync ACK%'"
IS_CLIENT="host <> 'localhost' and user <> '$HOOK_USER'"
# No global default may fail, block or mislead the recipe's statements, or log the passwords in them.
SESSION="set sql_mode = '', max_statement_time = 0, lock_wait_timeout = 86400, autocommit = 1, sql_safe_updates = 0,
    sql_select_limit = 18446744073709551615, sql_big_selects = 1, sql_log_off = 1, slow_query_log = 0,
    enforce_storage_engine = null, time_zone = '+00:00';
    set session transaction read write"
[ -n "$PARAMETER_TLS_CERTIFICATE" ] || TLS_CERTIFICATE=${HOLDFAST_TLS_IDENTITY:-} TLS_KEY=${HOLDFAST_TLS_IDENTITY:-}
# Set if the primary has a certificate from the cluster. Any other gets TLS if it offers that, so members can change one by one.
PRIMARY_CA=${PRIMARY_TLS:+${HOLDFAST_TLS_CA:-}}

fail() { echo "$*" >&2; exit 1; }

# Runs a client program against this member, for at most `time_limit` seconds if that is set. The socket needs no TLS, whose
# handshake would cost more than the statement.
locally() (
    program="${time_limit:+timeout $time_limit} $1 --no-defaults"
    shift
    { error=$($program --skip-ssl -S db.sock -u "$(id -un)" "$@" 2>&1 >&3) && status=0 || status=$?; } 3>&1
    # Only a refused connection is tried again, because the program has then read no input.
    case $error in "ERROR 1040 "* | "mariadb-dump: Got error: 1040:"*)
        [ -z "${PORT_REPLICATION:-}" ] || ! MYSQL_PWD=$(cat hook_password) $program -h "$HOLDFAST_ADDRESS" -P "$PORT_REPLICATION" \
            --protocol=tcp -u "$HOOK_USER" ${TLS_CERTIFICATE:+--ssl} --disable-ssl-verify-server-cert "$@" || exit 0
    esac
    [ -z "$error" ] || printf '%s\n' "$error" >&2
    exit "$status"
)

# Runs a client program against another member: HOST PORT PROGRAM OPTION...
on_member() (
    member_host=$1 member_port=$2 program=$3
    shift 3
    exec "$program" --no-defaults -h "$member_host" -P "$member_port" -u admin --ssl --disable-ssl-verify-server-cert \
        ${PRIMARY_CA:+"--ssl-ca=$PRIMARY_CA" --ssl-verify-server-cert} "$@"
)

# shellcheck disable=SC2153 # The agent sets PRIMARY_HOST.
remotely() { on_member "$PRIMARY_HOST" "$PRIMARY_PORT" "$@"; }

# A primary of version 1 has no second port, and a firewall may block it.
choose_primary_port() {
    [ -n "${PRIMARY_PORT_REPLICATION:-}" ] || return 0
    ! remotely mariadb-admin -P "$PRIMARY_PORT_REPLICATION" --connect-timeout=2 ping >/dev/null 2>&1 ||
        PRIMARY_PORT=$PRIMARY_PORT_REPLICATION
}

client() { locally mariadb --init-command="$SESSION" "$@"; }
sql() { client -N -B -e "$1"; }
is_read_only() { [ "$(sql "select $IS_READ_ONLY")" = 1 ]; }
replica_status() { client -e 'show slave status\G' | awk -v name="$1:" '$1 == name { $1 = ""; print substr($0, 2) }'; }
await_server() { until sql 'select 1' >/dev/null 2>&1; do sleep 0.1; done; }
quoted() { printf "'%s'" "$(printf %s "$1" | sed "s/['\\\\]/&&/g")"; }

# Fails unless the server knows all settings.
write_settings() {
    case $PARAMETER_KEEP_DISCARDED_DAYS in *[!0-9]*) fail "keep_discarded_days must be a whole number" ;; esac
    ! printf '%s\n' "$PARAMETER_DATABASES" | grep -Evqx '([^ ]+ [A-Za-z0-9_.-]+)?' || fail "a database's user must be a name"
    {
        printf '%s\n' '[mariadbd]' sync_binlog=1 sync_relay_log=1 binlog_format=ROW binlog_expire_logs_seconds=604800 \
            slave_net_timeout=4 skip_name_resolve=1 character_set_server=utf8mb4 "tmpdir=\"$PWD/tmp\""
        # From 11.4, a server without a replica of its own would never delete a binary log.
        echo loose-slave_connections_needed_for_purge=0
        printf '%s\n' "$PARAMETER_SETTINGS" | sed '/^$/d; s/["\\]/\\&/g; s/ /="/; s/$/"/'
        # Any change of this file asks for a restart, which a new certificate needs.
        [ -z "$PARAMETER_TLS_CERTIFICATE" ] || echo "# with a certificate of its own"
    } >"$1"
    mkdir -p check tmp
    errors=$(mariadbd --defaults-file="$PWD/$1" --basedir="$BASE" --datadir="$PWD/check" --help --verbose 2>&1 >/dev/null) || true
    rm -rf check
    ! printf '%s\n' "$errors" | grep -E '\[ERROR\].*([Uu]nknown (variable|option|suffix)|while setting value)' >&2
}

accept_settings() { (write_settings "settings.$$") && mv "settings.$$" settings.cnf; }

check_password() {
    [ "$(printf %s "$MYSQL_PWD" | wc -c)" -le 96 ] ||
        fail "MariaDB cannot replicate with a password of more than 96 bytes; set a shorter one in the secret"
}

validate() {
    [ "$(cat "$HOLDFAST_FILES/acks")" -le 1 ] || fail "MariaDB waits for one replica at most, so roles.acks must be 0 or 1"
    command -v mariadb-backup >/dev/null || fail "backups need the program mariadb-backup; install it on all hosts"
    write_settings candidate.cnf
}

# While the group turns TLS on, a member that has not been updated yet replicates in plaintext.
requires_tls() {
    if [ -n "${HOLDFAST_TLS_CA:-}" ] && grep -q . "$HOLDFAST_FILES/plaintext_members"; then echo 0; else echo 1; fi
}

# A restore replaces the server's files, so the server cannot be the instance's main process.
start() {
    trap 'stop_server; wait "$server" && archive_logs all; exit' TERM INT
    rm -f leading upstream upstream_position
    keep_recording_events &
    keep_watching &
    keep_expiring_passwords &
    keep_archiving &
    keep_sending_copies &
    while :; do
        if [ -d db.ready ]; then rm -rf db && mv db.ready db; fi
        rm -f started
        sh "$HOLDFAST_FILES/run.sh" run_server &
        server=$!
        { await_server && touch started; } &
        wait "$server" || exit
        [ -d db.ready ] || exit 0
    done
}

# A server that gets SIGTERM while it starts can hang. It has acknowledged nothing yet, so killing it is safe.
stop_server() { if [ -e started ]; then kill "$server"; else kill -s KILL "$server"; fi 2>/dev/null || true; }

# Every start is read-only and replicates nothing.
run_server() {
    command -v mariadbd >/dev/null || fail "MariaDB is not installed, or not in \`base\`"
    : >empty.cnf
    mariadbd --defaults-file="$PWD/empty.cnf" --print-defaults >/dev/null ||
        fail "mariadbd cannot read its volume; if AppArmor confines it, allow it the agent's data directory in the local profile"
    accept_settings || [ -e settings.cnf ] || exit
    [ "$(cat "$HOLDFAST_FILES/acks")" -le 1 ] || fail "MariaDB waits for one replica at most, so roles.acks must be 0 or 1"
    cp settings.cnf started.cnf
    rm -f packet_limit applying
    mkdir -p tmp
    if [ ! -d db ]; then
        [ "$(cat "$HOLDFAST_FILES/acks")" = 0 ] || check_password
        rm -rf db.new
        # A new data directory that is closed without a flush cannot be opened.
        mariadb-install-db --defaults-file="$PWD/started.cnf" --basedir="$BASE" --datadir="$PWD/db.new" --skip-test-db \
            --auth-root-socket-user="$(id -un)" --innodb-fast-shutdown=1 >/dev/null
        mv db.new db
    fi
    [ ! -d aside ] || find aside -type f -mmin +$((${PARAMETER_KEEP_DISCARDED_DAYS:-7} * 24 * 60)) -exec rm {} +
    # The prefix satisfies the plugins that check passwords.
    [ -s hook_password ] || (umask 077 && echo "Aa1-$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n')" >hook_password)
    ! grep -q '^extra[-_]port=' started.cnf || PORT_REPLICATION=
    # Copies and backups are consistent only for InnoDB's tables, and a replica that restarts empties those in memory.
    grep -qi '^enforce[-_]storage[-_]engine=' started.cnf && engine= || engine=InnoDB
    # An interrupted copy has the accounts of its source, whose server may run as another user.
    printf '%s\n' "set sql_log_bin = 0;" "$(local_account)" >local_account.sql
    [ -e incomplete ] && init_file=$PWD/local_account.sql || init_file=
    exec mariadbd --defaults-file="$PWD/started.cnf" --user="$(id -un)" --basedir="$BASE" --datadir="$PWD/db" \
        --socket="$PWD/db.sock" --pid-file="$PWD/server.pid" --bind-address="$HOLDFAST_ADDRESS" --port="$PORT" \
        ${PORT_REPLICATION:+"--extra-port=$PORT_REPLICATION" --extra-max-connections=100} \
        --server-id="$SERVER_ID" --gtid-domain-id="$LOCAL_DOMAIN" --read-only --skip-slave-start --log-bin=bin \
        --relay-log=relay --log-slave-updates --gtid-strict-mode --rpl-semi-sync-slave-enabled \
        --rpl-semi-sync-master-wait-point=AFTER_SYNC --rpl-semi-sync-master-timeout=4000000000 ${init_file:+"--init-file=$init_file"} \
        ${HOLDFAST_DRILL:+--event-scheduler=OFF} ${engine:+"--enforce-storage-engine=$engine"} \
        ${TLS_CERTIFICATE:+"--require-secure-transport=$(requires_tls)" "--ssl-cert=$TLS_CERTIFICATE" "--ssl-key=$TLS_KEY"}
}

local_account() { echo "grant all on *.* to $(quoted "$(id -un)")@localhost identified via unix_socket with grant option;"; }

# Each member has the declared accounts without the binary log, because a logged statement would wait for a replica. Only
# the hooks may write while the server is read-only.
account_statements() {
    printf '%s\n' "set sql_log_bin = 0;" \
        "$(local_account)" \
        "grant all on *.* to '$HOOK_USER' identified by '$(cat hook_password)' with grant option;" \
        "grant all on *.* to admin identified by $(quoted "$SECRET_PASSWORD") with grant option;" \
        "revoke read_only admin on *.* from admin;"
    member_accounts | while read -r account; do
        printf '%s\n' "grant replication slave on *.* to '$account' identified by $(quoted "$SECRET_PASSWORD");"
    done
    user_statements
    printf '%s\n' "$PARAMETER_DATABASES" | while read -r name user; do
        [ -z "$name" ] || printf '%s\n' "create database if not exists \`$name\`;" \
            "set statement sql_mode = NO_AUTO_CREATE_USER for grant all on \`$(echo "$name" | sed 's/_/\\_/g')\`.* to '$user';"
    done
}

user_statements() {
    printf '%s\n' "$PARAMETER_USERS" | while read -r name variable; do
        [ -n "$name" ] || continue
        current=$(quoted "$(printenv "$variable")") previous=$(previous_password "$name")
        identity="by $current" others=
        [ -z "$previous" ] || others=" or mysql_native_password using password($(quoted "$previous"))"
        ! ends_in_line_break "$variable" || others="$others or mysql_native_password using password(${current%?}\\n')"
        [ -z "$others" ] || identity="via mysql_native_password using password($current)$others"
        printf '%s\n' "grant usage on *.* to '$name' identified $identity;"
    done
}

apply_users() { { echo 'set sql_log_bin = 0;' && user_statements; } | client --skip-print-query-on-error; }

create_accounts() {
    note_user_passwords
    account_statements | client
    drop_former_members
}

drop_former_members() {
    existing=$(sql "select user from mysql.global_priv where user like '$MEMBER_PREFIX%' union
        select user from information_schema.processlist where user like '$MEMBER_PREFIX%'")
    wanted=$(member_accounts)
    for account in $(printf '%s\n' "$existing" | grep -x "${MEMBER_PREFIX}[0-9]*" | grep -vxF "$wanted"); do
        sql "set sql_log_bin = 0; drop user if exists '$account'; kill user '$account'"
    done
}

member_leave() {
    note_leaver "${MEMBER_PORT_REPLICATION:-$MEMBER_PORT}"
    drop_former_members
}

# The primary is the last to get a new version of this recipe, and has no accounts for members before version 4.
replication_account() {
    accounts=$(echo "select count(*) from mysql.global_priv where user like '$MEMBER_PREFIX%'" | on_primary) || return
    if [ "$accounts" = 0 ]; then echo admin; else echo "$MEMBER_PREFIX$HOLDFAST_INSTANCE"; fi
}

bootstrap() {
    await_server
    touch member
}

await_replicas() {
    [ "$(cat "$HOLDFAST_FILES/acks")" = 0 ] && enabled=0 || enabled=1
    sql "set global rpl_semi_sync_master_enabled = $enabled"
}

reconfigure() {
    [ "$(cat "$HOLDFAST_FILES/acks")" = 0 ] || check_password
    accept_settings
    await_server
    [ -z "${TLS_CERTIFICATE:-}" ] || sql 'flush no_write_to_binlog ssl'
    [ -z "${HOLDFAST_TLS_CA:-}" ] || sql "set global require_secure_transport = $(requires_tls)"
    [ -e incomplete ] || create_accounts
    if is_read_only; then renew_replication_password; else keep_password && await_replicas; fi
}

# A replica stores its password, and could not reconnect once the primary has dropped that. So it makes the primary accept both,
# and stops replicating. The agent then runs `follow`.
renew_replication_password() {
    [ -s password ] && [ "$(cat password)" != "$SECRET_PASSWORD" ] && [ "$(replica_status Slave_IO_Running)" = Yes ] || return 0
    choose_primary_port
    echo 'do 1' | on_primary 2>/dev/null && is_accepted=true || is_accepted=false
    $is_accepted || MYSQL_PWD=$(cat password)
    account=$(replication_account)
    both="identified via mysql_native_password using password($(quoted "$(cat password)"))
        or mysql_native_password using password($(quoted "$SECRET_PASSWORD"))"
    # Another replica may have changed the administrator already, and a primary with the new secret accepts only that.
    if ! echo 'do 1' | MYSQL_PWD=$SECRET_PASSWORD on_primary -u "$account" 2>/dev/null; then
        printf '%s\n' "set sql_log_bin = 0; alter user '$account' $both;" | on_primary
    fi
    $is_accepted || printf '%s\n' "set sql_log_bin = 0; alter user admin $both;" | on_primary
    fence
    keep_password
}

# Ends the sessions that meet a condition. KILL closes the connection first, so a commit that waits for a replica reports no success.
# One session waits for a whole group of commits, and releases the others when it ends, so it is the last.
disconnect() {
    statements=$(sql "select concat('kill ', id, ';') from information_schema.processlist
        where id <> connection_id() and command not like 'Binlog%' and command <> 'Daemon' and user <> 'system user' and ($1)
        order by coalesce($AWAITS_REPLICA, 0)") || return
    [ -z "$statements" ] || printf '%s\n' "$statements" | client --force 2>/dev/null || true
}

# An open statement would keep the server from becoming read-only.
prepare_switchover() {
    record_events
    disconnect "$IS_CLIENT" || true
}

# Prints the query that tells whether a replica's own work waits for a lock.
blocked_query() {
    echo "select $IS_READ_ONLY and (exists (select 1 from information_schema.innodb_lock_waits)
        or exists (select 1 from information_schema.processlist
            where (user = 'system user' or not ($IS_CLIENT)) and state like 'Waiting for %lock'))"
}

# Until the hook ends, disconnects the clients of a read-only server whenever replication or the hook waits for a lock.
keep_unblocked() {
    [ -z "${unblocker:-}" ] || return 0
    # The second condition finds a copy's dump, which holds locks too.
    while sleep 0.5 && kill -0 $$; do
        [ "$(sql "$(blocked_query)")" = 1 ] || continue
        disconnect "$IS_CLIENT or info like 'SELECT /*!40001 SQL_NO_CACHE */%'" || true
        stop_backup || true
    done >/dev/null 2>&1 &
    unblocker=$!
    trap 'kill $unblocker 2>/dev/null' EXIT
}

# A session keeps the domain with which it began, so all of them end. The file outlasts a hook that is killed in between.
use_domain() {
    if [ "$(sql 'select @@global.gtid_domain_id')" != "$1" ]; then
        touch old_sessions
        sql "set global gtid_domain_id = $1"
    fi
    [ ! -e old_sessions ] || disconnect true
    rm -f old_sessions
}

# After a restart, MariaDB discards the relay log instead of applying it. What cannot be applied here shows in the position.
recover_relay_log() {
    applied=$(applied_position)
    mariadb-binlog --no-defaults --skip-gtid-strict-mode ${applied:+"--start-position=$applied"} db/relay.[0-9]* |
        client --binary-mode --max-allowed-packet=1G --skip-print-query-on-error || echo "the relay log was applied only in part" >&2
    sql "set global gtid_slave_pos = '$(applied_position)'"
}

# The last transaction of each domain. The binary log lacks what was copied, and the replica's position what was recovered.
applied_position() {
    sql "select concat(@@gtid_slave_pos, ',', @@gtid_binlog_pos)" | tr , '\n' | sort -t- -k1,1n -k3,3nr |
        awk -F- 'NF && !seen[$1]++' | paste -s -d,
}

fence() {
    rm -f leading
    await_server
    # Commits that wait for a replica keep it from becoming read-only, and releasing them would acknowledge them.
    was_read_only=$(sql "select $IS_READ_ONLY")
    if [ "$was_read_only" = 0 ] && ! (time_limit=5 && sql 'set global read_only = 1'); then
        kill -s KILL "$(cat server.pid)"
        fail "ended the server, which did not become read-only"
    fi
    use_domain $LOCAL_DOMAIN
    keep_unblocked
    sql 'set global rpl_semi_sync_master_enabled = 0; stop slave io_thread'
    # It has acknowledged what is in its relay log.
    received=$(replica_status Gtid_IO_Pos)
    # That position is empty after a restart, but also while the group has had no transaction.
    [ -n "$received" ] || [ "$(replica_status Slave_SQL_Running)" != No ] || [ -e incomplete ] || recover_relay_log
    attempts=10
    while [ -n "$received" ] && [ "$(sql "select master_gtid_wait('$received', 0.5)")" != 0 ]; do
        if [ "$(replica_status Slave_SQL_Running)" = Yes ]; then
            attempts=$((attempts - 1))
            if [ $attempts -gt 0 ] || [ "$HOLDFAST_HOOK" != fence ]; then continue; fi
            # Its position is final, so a primary that returns can resume. The probe keeps it from being promoted meanwhile.
            : >applying
            return 0
        fi
        [ "${1:-}" != discard ] || break
        # The probe reports what it has received, and that it must not be promoted.
        [ "$(replica_status Last_SQL_Errno)" = 0 ] || return 0
        sql 'start slave sql_thread'
    done
    sql 'stop slave; reset slave all'
    rm -f applying upstream upstream_position
}

promote() {
    [ ! -e incomplete ] || fail "it has no data"
    bootstrap
    ! is_read_only || fence
    [ -z "$(replica_status Master_Host)" ] || fail "it cannot apply its relay log: $(replica_status Last_SQL_Error)"
    use_domain 0
    create_accounts
    keep_password
    await_replicas
    record_term
    sql 'set global read_only = 0'
    touch leading
    resume_events
}

# Succeeds if the primary can continue this member's log, and fails with status 3 if it never will.
attach() {
    check_password
    account=$(replication_account) || exit
    [ -z "$PRIMARY_CA" ] && verifies=0 || verifies=1
    printf '%s\n' "set global gtid_strict_mode = 1; change master to master_host = $(quoted "$PRIMARY_HOST"), master_port = $PRIMARY_PORT," \
        "master_user = '$account', master_password = $(quoted "$MYSQL_PWD"), master_ssl = 1, master_ssl_ca = $(quoted "$PRIMARY_CA")," \
        "master_ssl_verify_server_cert = $verifies, master_use_gtid = slave_pos, master_connect_retry = 1; start slave" | client || exit
    # The name of the primary's log arrives only once it has accepted the position.
    until [ -n "$(replica_status Master_Log_File)" ] && [ "$(replica_status Slave_IO_Running)" = Yes ]; do
        [ "$(replica_status Last_IO_Errno)" != 1236 ] || return 3
        [ "$(replica_status Slave_IO_Running)" != No ] || [ "$(replica_status Last_IO_Errno)" = 0 ] ||
            fail "$(replica_status Last_IO_Error)"
        sleep 0.02
    done
    record_term
    echo "$PRIMARY_HOST $PRIMARY_PORT $PRIMARY_CA" >upstream
    # Before version 4 of this recipe, a primary did not list its events.
    recording_statements | on_primary >/dev/null || true
}

# Runs the statements on standard input.
on_primary() { remotely mariadb --init-command="$SESSION" --skip-print-query-on-error -N -B "$@"; }

keep_password() { (umask 077 && printf %s "$SECRET_PASSWORD" >password); }

# Goes on with the earlier password until the primary accepts the secret's.
choose_password() {
    if [ ! -s password ] || [ "$(cat password)" = "$SECRET_PASSWORD" ] || echo 'do 1' | on_primary 2>/dev/null; then
        keep_password
    else
        MYSQL_PWD=$(cat password)
    fi
}

# Records what the member has received, which a failover still needs to know after its data is gone.
mark_incomplete() {
    [ ! -e incomplete ] || return 0
    sql 'stop slave io_thread'
    server_state | sed -n 's/^position=//p' >incomplete.new
    sync incomplete.new
    mv incomplete.new incomplete
    sync .
}

# Sets where replication continues: after this member's transactions, and after all that the primary has in local domains.
set_start_position() {
    theirs=$(echo 'select @@gtid_binlog_pos' | on_primary)
    own=$(sql 'select @@gtid_current_pos')
    start=$({
        echo "$own" | tr , '\n' | awk -F- -v first_local=$FIRST_LOCAL_DOMAIN 'NF && $1 < first_local'
        echo "$theirs" | tr , '\n' | awk -F- -v first_local=$FIRST_LOCAL_DOMAIN 'NF && $1 >= first_local'
    } | paste -s -d,)
    # Strict mode would refuse a position that lacks this member's local domain. `attach` turns it on again.
    sql "set global gtid_strict_mode = 0; set global gtid_slave_pos = '$start'"
}

follow() {
    await_server
    choose_primary_port
    choose_password
    error=$(replica_status Last_SQL_Error)
    if [ -n "$error" ] && [ ! -e incomplete ]; then
        echo "replication has stopped: $error"
        set_aside
        mark_incomplete
        request_backup
    fi
    if [ -e applying ] && [ ! -e incomplete ] && [ "$(replica_status Slave_SQL_Running)" = Yes ] &&
        [ "$(replica_status Master_Host):$(replica_status Master_Port)" = "$PRIMARY_HOST:$PRIMARY_PORT" ]; then
        # The same primary has resumed. Its commits need this replica to receive, not to apply.
        sql 'start slave io_thread'
        rm applying
        return
    fi
    fence discard
    if [ -e member ] && [ ! -e incomplete ]; then
        create_accounts
        suspend_events
        set_start_position
        ! attach || return 0
        sql 'stop slave; reset slave all'
        [ "$HOLDFAST_TAIL" = unacknowledged ] || set_aside
    fi
    if copy_any_member; then
        set_start_position
        ! attach || return 0
        sql 'stop slave; reset slave all'
    fi
    rm -rf db.new
    echo "copying the primary at $PRIMARY_HOST:$PRIMARY_PORT"
    dump_all remotely --gtid --master-data >copy.sql
    replace_data copy.sql
    rm copy.sql
    suspend_events
    attach
}

set_aside() {
    mkdir -p aside
    aside=aside/$(date -u +%Y%m%dT%H%M%SZ).sql
    echo "dumping the old data to $HOLDFAST_DATA/$aside, because it may have commits that the primary lacks"
    dump_all locally >"$aside"
    sync "$aside"
}

# The first argument is `locally` or `remotely`, and the others are options of the dump.
dump_all() {
    where=$1
    shift
    # A view whose tables have changed beneath it can be neither dumped nor loaded.
    invalid=$($where mariadb -N -B -r -e "select concat(table_schema, '.', table_name) from information_schema.views
        where table_schema not in ('mysql', 'sys')
        except select concat(table_schema, '.', table_name) from information_schema.columns")
    while IFS= read -r view; do
        [ -z "$view" ] || { echo "leaving out the invalid view $view" >&2; set -- "$@" "--ignore-table=$view"; }
    done <<END
$invalid
END
    $where mariadb-dump --max-statement-time=0 --all-databases --single-transaction --routines --events --hex-blob --dump-history \
        --skip-add-locks --max-allowed-packet=1G --ignore-table=mysql.gtid_slave_pos "$@"
}

# A restore drill reads every row.
check() {
    dump_all locally >/dev/null
    sql "select concat('read all rows of ', count(*), ' tables') from information_schema.tables
        where table_type <> 'VIEW' and table_schema not in ('mysql', 'sys', 'information_schema', 'performance_schema')"
}

metrics() {
    df -Pk . | awk 'NR == 2 { printf "volume_bytes=%.0f max_volume_bytes=%.0f\n", $3 * 1024, ($3 + $4) * 1024 }'
    sql "select concat('connections=', variable_value, ' max_connections=', @@max_connections)
        from information_schema.global_status where variable_name = 'threads_connected'" 2>/dev/null || true
}

replace_data() {
    mark_incomplete
    forget_logs
    # A row is larger in a dump than it was in the statement that wrote it.
    [ -s packet_limit ] || sql 'select @@global.max_allowed_packet' >packet_limit
    sql 'set global max_allowed_packet = 1073741824'
    {
        echo 'set sql_log_bin = 0, foreign_key_checks = 0; reset master;'
        client -N -B -r -e "select concat('drop database \`', replace(schema_name, '\`', '\`\`'), '\`;')
            from information_schema.schemata where schema_name not in ('mysql', 'sys', 'information_schema', 'performance_schema')"
        cat "$1"
        echo 'flush privileges;'
        account_statements
    } | client --binary-mode --max-allowed-packet=1G --skip-print-query-on-error
    sql "set global max_allowed_packet = $(cat packet_limit); flush no_write_to_binlog engine logs"
    rm packet_limit
    finish_data
}

"$@"
