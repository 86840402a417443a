# shellcheck shell=sh
# What the three Redis recipes share: programs, addresses, configuration and backups.

cd "$HOLDFAST_DATA" || exit
# shellcheck source=/dev/null
[ ! -e "$HOLDFAST_FILES/parameters.sh" ] || . "$HOLDFAST_FILES/parameters.sh"
# The server gets the password without its final line break.
REDISCLI_AUTH=$(printf %s "$REDISCLI_AUTH")

PATH=${REDIS_BIN:+$REDIS_BIN:}$PATH
if [ -x "${REDIS_BIN:-/nonexistent}/valkey-server" ] || ! command -v redis-server >/dev/null; then
    SERVER=valkey-server CLI=valkey-cli
else
    SERVER=redis-server CLI=redis-cli
fi
command -v $SERVER >/dev/null || { echo "neither Redis nor Valkey is installed, or in \`bin\`" >&2; exit 1; }

if [ -n "${HOLDFAST_TLS_CA:-}" ]; then
    TLS_CA=$HOLDFAST_TLS_CA TLS_CERTIFICATE=$HOLDFAST_TLS_IDENTITY TLS_KEY=$HOLDFAST_TLS_IDENTITY
fi

fail() { echo "$*" >&2; exit 1; }
redis() { $CLI -e -s redis.sock "$@"; }
remote() { $CLI ${TLS_CA:+--tls --cacert "$TLS_CA"} "$@"; }

# Prints a field of INFO, from standard input. A value may contain colons.
field() { tr -d '\r' | sed -n "s/^$1://p"; }
info() { redis info replication persistence | field "$1"; }

# Prints a host's IP address, because Sentinel and the cluster bus accept no names.
resolve() {
    case $1 in
        *:*) echo "$1" ;;
        *[!0-9.]*) getent ahosts "$1" | awk 'NR == 1 { print $1 } END { exit !NR }' || fail "cannot resolve $1" ;;
        *) echo "$1" ;;
    esac
}

quoted() { printf '"%s"' "$(printf %s "$1" | sed 's/["\\]/\\&/g')"; }

# Sentinel never forgets a replica, whose address may later be that of another shard's member. It logs in as a user that exists
# only in the shard, so it can neither reconfigure nor promote a stranger.
sentinel_user() { echo "sentinel.$HOLDFAST_NAMESPACE.$HOLDFAST_SERVICE.$1"; }

# Runs INFO for a probe. A server that has reached `maxclients` is alive, and is reported as refusing.
probe_info() {
    reply=$(printf '%s\n' "$@" | $CLI -s redis.sock 2>&1) || true
    case $reply in
        *role:*) printf '%s\n' "$reply" | tr -d '\r' | sed 's/:/ /' ;;
        *'max number of clients'*) echo refusing true ;;
        *) fail "$reply" ;;
    esac
}

is_in_script() { redis ping 2>&1 | grep -q '^BUSY'; }

# A script blocks every other command, and Redis ends one only if it has written nothing. Otherwise the server has to exit. Its
# next start has all earlier writes and none of the script's, which reach the append-only file and the replicas only at its end.
unblock() {
    is_in_script || return 0
    case $(redis script kill 2>&1 || redis function kill 2>&1) in *UNKILLABLE*)
        echo "stopping the server, because a script that has written does not end" >&2
        redis shutdown nosave now || true
        ;;
    esac
}

restart_word() { [ ! -e restart_pending ] || echo restart=true; }

settings() {
    printf '%s\n' "appendonly yes" "appendfsync everysec" 'save ""' "repl-backlog-size 64mb" "repl-diskless-sync-delay 0"
    printf '%s\n' "$PARAMETER_SETTINGS" | sed 's/ $/ ""/'
}

# Prints the value of a setting, or the second argument if there is none.
setting() { awk -v name="$1" -v value="$2" '$1 == name { value = $2 } END { print value }' settings; }

# A replica of itself counts as stale, and has to answer the probe and the hooks all the same. Takes yes or no, and does
# nothing unless the settings forbid stale data.
serve_stale_data() {
    ! grep -Eqsix '(replica|slave)-serve-stale-data no' settings || redis config set replica-serve-stale-data "$1" >/dev/null
}

# For a primary that another may have replaced. No group has this many replicas.
refuse_writes() {
    [ -e isolated ] || echo "refusing writes, because this primary is cut off"
    touch isolated
    redis config set min-replicas-to-write 1000 >/dev/null
}

accept_writes() {
    [ -e isolated ] || return 0
    redis config set min-replicas-to-write "$(setting min-replicas-to-write 0)" >/dev/null && rm isolated
}

# Prints the configuration for a start. It has passwords, so it goes through a pipe or a private file, never the arguments.
server_config() {
    printf '%s\n' "$PARAMETER_SETTINGS" >settings
    rm -f restart_pending
    settings
    printf '%s\n' "bind $(resolve "$HOLDFAST_ADDRESS")" "unixsocket redis.sock" "unixsocketperm 700" \
        "enable-debug-command local" "requirepass $(quoted "$REDISCLI_AUTH")" "masterauth $(quoted "$REDISCLI_AUTH")"
    if [ -z "${TLS_CA:-}" ]; then
        echo "port $PORT"
    else
        printf '%s\n' "port 0" "tls-port $PORT" "tls-replication yes" "tls-auth-clients no" \
            "tls-cert-file $(quoted "$TLS_CERTIFICATE")" "tls-key-file $(quoted "$TLS_KEY")" "tls-ca-cert-file $(quoted "$TLS_CA")"
    fi
    user_names >users
    note_user_passwords
    user_rules | sed 's/^/user /'
}

user_names() { printf '%s\n' "$PARAMETER_USERS" | cut -d ' ' -f 1; }

user_rules() {
    printf '%s\n' "$PARAMETER_USERS" | while read -r name variable; do
        [ -n "$name" ] || continue
        previous=$(previous_password "$name")
        passwords="$(quoted ">$(printenv "$variable")")${previous:+ $(quoted ">$previous")}"
        ! ends_in_line_break "$variable" || passwords="$passwords $(quoted ">$(printenv "$variable")" | sed 's/"$/\\n"/')"
        printf '%s\n' "$name on resetpass $passwords ~* &* +@all -@admin +role"
    done
}

# Runs the commands on standard input, which may have passwords. Each must reply OK.
run_all() {
    replies=$(redis)
    ! printf '%s\n' "$replies" | grep -qvxE '(OK)?' || fail "the server has refused a change of its users"
}

apply_users() { user_rules | sed 's/^/acl setuser /' | run_all; }

# Applies the declared users and the certificates. Only the connections of a user that was removed end.
apply_secrets() {
    note_user_passwords
    apply_users
    user_names >users.new
    { grep -vxFf users.new users || true; } | while read -r name; do [ -z "$name" ] || redis acl deluser "$name" >/dev/null; done
    mv users.new users
    [ -z "${TLS_CA:-}" ] || redis config set tls-cert-file "$TLS_CERTIFICATE" tls-key-file "$TLS_KEY" tls-ca-cert-file "$TLS_CA"
}

# Members can replicate only if they trust the same CA. One with TLS can also follow one without, outside Redis Cluster.
validate_tls() {
    running=${HOLDFAST_TLS_CA:+cluster} wanted=${HOLDFAST_TLS:+cluster}
    running=${running:-${TLS_CA:+own}} wanted=${wanted:-${PARAMETER_TLS_CA:+own}}
    case $running/$wanted in
        "$running/$running") ;;
        /cluster) [ -z "${PORT_BUS:-}" ] ||
            fail "a running Redis Cluster cannot turn TLS on; restore a backup as a new service, or set \`tls = \"off\"\`" ;;
        *) fail "members with these certificates cannot replicate from the running ones; restore a backup as a new service instead" ;;
    esac
}

# Starts an empty server with the settings.
validate() {
    validate_tls
    case $PARAMETER_KEEP_DISCARDED_DAYS in *[!0-9]*) fail "keep_discarded_days must be a whole number" ;; esac
    rm -rf check
    mkdir check
    trap 'rm -rf check' EXIT
    settings | $SERVER - --dir check --port 0 --unixsocket s --logfile '' >check/log 2>&1 &
    until env -u REDISCLI_AUTH $CLI -e -s check/s ping >/dev/null 2>&1; do
        kill -0 $! 2>/dev/null || fail "$(tail -n 3 check/log)"
        sleep 0.05
    done
    kill -s KILL $!
}

# Applies the settings that the server can change while it runs. Others, and the return to a default, need a restart.
apply_settings() {
    await_server
    apply_secrets
    printf '%s\n' "$PARAMETER_SETTINGS" >settings.new
    awk 'FILENAME == "settings.new" { kept[$1]; next } NF && !($1 in kept) { exit 1 }' settings.new settings ||
        touch restart_pending
    { grep -vxFf settings settings.new || true; } | while read -r name value; do
        [ -z "$name" ] || redis config set "$name" "$value" || touch restart_pending
    done
    mv settings.new settings
}

await_server() { until [ "$(info loading 2>/dev/null)" = 0 ]; do sleep 0.1; done; }

# Loads an RDB file from standard input. A restart reads only the append-only file, so that is rewritten.
load_rdb() {
    cat >dump.rdb
    # A pipe also ends if the agent dies.
    [ -f "$HOLDFAST_BACKUP_FILE" ] || fail "the backup's transfer was interrupted"
    redis debug reload nosave
    redis bgrewriteaof
    while [ "$(info aof_rewrite_in_progress)$(info aof_rewrite_scheduled)" != 00 ]; do sleep 0.1; done
    [ "$(info aof_last_bgrewrite_status)" = ok ]
    rm -f dump.rdb
}

# Loading has verified the backup's checksum.
check() { redis info keyspace | awk -F '[=,]' '/^db/ { keys += $2 } END { printf "loaded %.0f keys\n", keys }'; }

# A limit on memory is reported only where reaching it can refuse writes.
metrics() {
    df -Pk . | awk 'NR == 2 { printf "volume_bytes=%.0f max_volume_bytes=%.0f\n", $3 * 1024, ($3 + $4) * 1024 }'
    redis info clients memory 2>/dev/null | tr -d '\r' | awk -F : '{ info[$1] = $2 } END {
        if (!("used_memory" in info)) exit
        print "connections=" info["connected_clients"], "max_connections=" info["maxclients"], "memory_bytes=" info["used_memory"]
        if (info["maxmemory"] > 0 && info["maxmemory_policy"] !~ /^allkeys/) print "max_memory_bytes=" info["maxmemory"]
    }'
}
