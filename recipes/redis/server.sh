# shellcheck shell=sh
# What the three Redis recipes share: programs, addresses, configuration and backups.

cd "$HOLDFAST_DATA" || exit
# shellcheck source=/dev/null
[ ! -e "$HOLDFAST_FILES/parameters.sh" ] || . "$HOLDFAST_FILES/parameters.sh"

PATH=${REDIS_BIN:+$REDIS_BIN:}$PATH
if [ -x "${REDIS_BIN:-/nonexistent}/valkey-server" ] || ! command -v redis-server >/dev/null; then
    SERVER=valkey-server CLI=valkey-cli
else
    SERVER=redis-server CLI=redis-cli
fi
command -v $SERVER >/dev/null || { echo "neither Redis nor Valkey is installed, or in \`bin\`" >&2; exit 1; }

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

restart_word() { [ ! -e restart_pending ] || echo restart=true; }

settings() {
    printf '%s\n' "appendonly yes" "appendfsync everysec" 'save ""' "repl-backlog-size 64mb" "repl-diskless-sync-delay 0"
    printf '%s\n' "$PARAMETER_SETTINGS" | sed 's/ $/ ""/'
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
    printf '%s\n' "$PARAMETER_USERS" | while read -r name variable; do
        [ -z "$name" ] || printf '%s\n' "user $name on $(quoted ">$(printenv "$variable")") ~* &* +@all -@admin +role"
    done
}

# Starts an empty server with the settings.
validate() {
    [ -z "${TLS_CA:-}" ] && has_tls='' || has_tls=true
    [ "$has_tls" = "${PARAMETER_TLS_CA:-}" ] ||
        fail "members with and without TLS cannot replicate; restore a backup as a new service instead"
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
    redis debug reload nosave
    redis bgrewriteaof
    while [ "$(info aof_rewrite_in_progress)$(info aof_rewrite_scheduled)" != 00 ]; do sleep 0.1; done
    [ "$(info aof_last_bgrewrite_status)" = ok ]
    rm -f dump.rdb
}
