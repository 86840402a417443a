#!/bin/sh
# PgBouncer in front of the primary. Usage: pooler.sh FUNCTION
#
# It pauses whenever the controllers change the primary, so that its clients wait instead of failing. In its directory:
#   primary  the last known address of the primary
#   moved    exists from a change of that address until no connection to the old one is left
#   deposed  exists once a pause has expired while that primary takes no writes
#   verified exists if that primary has a certificate from the cluster
#   paused   exists during such a change, with the time at which the pause expires; empty once it has
#   locked   the declared roles that may not log in, as the primary last listed them, each with a password that nobody knows
set -eu
cd "$HOLDFAST_DATA"
# shellcheck source=/dev/null
. "$HOLDFAST_FILES/parameters.sh"
# shellcheck source=recipes/postgres/server.sh
. "$HOLDFAST_FILES/server.sh"

MAX_PAUSE_SECONDS=30
LOCK_CHECK_SECONDS=5
# How long the connections to the old primary have to end by themselves, in tenths of a second.
STALE_PATIENCE=20
SYSTEM_PATH=$SYSTEM_PATH:/usr/sbin
use_version ""
umask 077
[ -n "$PARAMETER_TLS_CERTIFICATE" ] || TLS_CERTIFICATE=${HOLDFAST_TLS_IDENTITY:-} TLS_KEY=${HOLDFAST_TLS_IDENTITY:-}

# The owner of the process needs no password on its socket.
admin() { timeout 3 psql -XAtq -h "$HOLDFAST_DATA" -p "$PORT" -U pgbouncer -d pgbouncer -c "$1" >/dev/null; }

on_primary() { timeout 3 psql -XAtqw -d "$(cat primary)$([ ! -e verified ] || echo "$VERIFY") $SESSION" -c "$1" 2>/dev/null; }

resume() { reply=$(admin resume 2>&1) || case $reply in *"not paused"*) ;; *) echo "$reply" >&2 && false ;; esac; }

user_line() { printf '"%s" "%s"\n' "$1" "$(printenv "$2" | sed 's/"/""/g')"; }

# The declared roles are in a file, because each promotion gives their stored passwords another salt. Others are looked up.
# A locked role stays in the file, because PgBouncer would keep one that was removed, with an empty password.
write_users() {
    {
        user_line postgres PGPASSWORD
        printf '%s\n' "$PARAMETER_USERS" | while read -r name variable; do
            [ -z "$name" ] || grep -sF "\"$name\" " locked || user_line "$name" "$variable"
        done
    } >"$1/users.$$"
    mv "$1/users.$$" "$1/users"
}

# A client that gets a pooled connection never logs in to the server, so the pooler has to enforce NOLOGIN and VALID UNTIL.
list_locked_roles() {
    [ -n "$PARAMETER_USERS" ] && [ -s primary ] || return 0
    [ -s unknown_password ] || od -An -N24 -tx1 /dev/urandom | tr -d ' \n' >unknown_password
    declared=$(printf '%s\n' "$PARAMETER_USERS" | cut -d ' ' -f 1 | tr '\n' ' ')
    names=$(on_primary "select rolname from pg_roles
        where (not rolcanlogin or rolvaliduntil <= now()) and rolname = any (string_to_array('$declared', ' '))
        order by 1") || return 0
    unknown=$(cat unknown_password)
    for name in $names; do printf '"%s" "%s"\n' "$name" "$unknown"; done >locked.new
    mv locked.new locked
}

# A reload would withdraw the sign of a pause, whose end reloads anyway.
apply_locks() {
    [ -e locked ] && [ ! -e paused ] && [ "$(cat locked)" != "$(cat applied_locks 2>/dev/null)" ] || return 0
    write_users .
    admin reload
    cp locked applied_locks
}

watch_roles() {
    while sleep "$LOCK_CHECK_SECONDS" && kill -0 $$ 2>/dev/null; do
        # Each new shell reads the current secrets, which may change while the first waits for the primary.
        sh "$HOLDFAST_FILES/pooler.sh" list_locked_roles || true
        sh "$HOLDFAST_FILES/pooler.sh" apply_locks || true
    done
}

write_config() {
    read -r state host port tls <"$HOLDFAST_FILES/database" || state=changing host=
    if [ -n "$host" ]; then
        [ ! -s primary ] || [ "$(cat primary)" = "host=$host port=$port" ] || touch moved
        echo "host=$host port=$port" >primary
        if [ -n "$tls" ]; then touch verified; else rm -f verified; fi
    fi
    [ "$state" != serving ] || rm -f deposed
    server_tls="server_tls_sslmode = prefer"
    [ ! -e verified ] || [ -z "$VERIFY" ] || server_tls="server_tls_sslmode = verify-ca
server_tls_ca_file = $HOLDFAST_TLS_CA"
    write_users "$1"
    cat >"$1/pgbouncer.ini" <<END
[databases]
* = $([ ! -e deposed ] && cat primary 2>/dev/null || echo host=/nonexistent)
[pgbouncer]
listen_addr = $2
listen_port = $PORT
unix_socket_dir = $1
unix_socket_mode = 0700
admin_users = postgres
auth_type = scram-sha-256
auth_file = $1/users
auth_user = postgres
auth_query = select rolname, rolpassword from pg_catalog.pg_authid where rolname operator(pg_catalog.=) \$1 and rolcanlogin \
and (rolvaliduntil is null or rolvaliduntil operator(pg_catalog.>) pg_catalog.now())
pool_mode = transaction
max_client_conn = 1000
ignore_startup_parameters = extra_float_digits
log_connections = 0
log_disconnections = 0
log_stats = 0
server_check_query = select 1
server_connect_timeout = 3
server_login_retry = 1
$(pgbouncer -V | awk -F '[ .]' 'NR == 1 && $2 * 100 + $3 >= 121 { print "max_prepared_statements = 200" }')
$server_tls
$([ -z "${TLS_CERTIFICATE:-}" ] || printf '%s\n' "client_tls_sslmode = require" "client_tls_cert_file = $TLS_CERTIFICATE" \
        "client_tls_key_file = $TLS_KEY")
$(printf '%s\n' "$PARAMETER_POOLER_SETTINGS" | sed 's/ / = /')
END
}

start() {
    command -v pgbouncer >/dev/null || fail "PgBouncer is not installed"
    command -v psql >/dev/null || fail "psql is not installed, or not in \`bin\`"
    rm -f paused .s.PGSQL.*
    write_config "$HOLDFAST_DATA" "$HOLDFAST_ADDRESS"
    expire_pauses &
    watch_roles &
    exec pgbouncer "$HOLDFAST_DATA/pgbouncer.ini"
}

# This runs beside PgBouncer, so a pause ends even without the agent.
expire_pauses() {
    while sleep 1 && kill -0 $$ 2>/dev/null; do
        if { read -r deadline <paused; } 2>/dev/null && [ "$(date +%s)" -ge "$deadline" ]; then
            echo "resuming, although there is no new primary after $MAX_PAUSE_SECONDS s"
            sh "$HOLDFAST_FILES/pooler.sh" end_pause || true
        fi
    done
}

# A fenced primary accepts connections, and its clients would take its refusal to write for a permanent error.
end_pause() {
    if [ "$(on_primary 'select pg_is_in_recovery()')" != f ]; then
        touch deposed
        write_config "$HOLDFAST_DATA" "$HOLDFAST_ADDRESS"
        admin reload
    fi
    resume
    : >paused
}

# Prints the quoted names of the databases that still have a connection from before the last reload.
stale_databases() {
    timeout 3 psql -XAq -F "$(printf '\t')" -h "$HOLDFAST_DATA" -p "$PORT" -U pgbouncer -d pgbouncer -c 'show servers' | awk -F '\t' '
        NR == 1 { for (i = 1; i <= NF; i++) column[$i] = i }
        $column["close_needed"] == 1 { name = $column["database"]; gsub(/"/, "\"\"", name); print "\"" name "\"" }' | sort -u
}

# PgBouncer keeps a connection until its transaction ends, so those to a host that has gone silent would fill the pools. It can only
# drop them together with all clients of their database.
drop_stale_connections() {
    for _ in $(seq $STALE_PATIENCE); do
        stale=$(stale_databases)
        [ -n "$stale" ] || return 0
        sleep 0.1
    done
    printf '%s\n' "$stale" | while IFS= read -r database; do
        echo "disconnecting the clients of $database, whose connections to the old primary hang"
        admin "kill $database"
        admin "resume $database"
    done
}

reconfigure() {
    write_config "$HOLDFAST_DATA" "$HOLDFAST_ADDRESS"
    if [ "$state" = serving ]; then
        admin reload
        [ ! -e paused ] || resume
        rm -f paused
        [ ! -e moved ] || drop_stale_connections
        rm -f moved
    elif [ ! -e paused ]; then
        echo $(($(date +%s) + MAX_PAUSE_SECONDS)) >paused
        # It stays paused if a transaction outlasts the wait. The primary's hook reads the setting, and a reload resets it.
        admin pause || true
        admin "set server_check_query = 'select /* paused */ 1'"
    fi
}

validate() {
    mkdir -p check
    write_config "$HOLDFAST_DATA/check" ""
    timeout 1 pgbouncer "$HOLDFAST_DATA/check/pgbouncer.ini" 2>check/log && status=0 || status=$?
    [ "$status" = 124 ] || fail "$(grep -E 'ERROR|FATAL' check/log | sed 's/^[^]]*] //')"
    rm -rf check
}

"$@"
