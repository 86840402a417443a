#!/bin/sh
# Usage: run.sh FUNCTION
#
# Redis's offset does not survive a restart, so the primary writes a marker after each second with writes. It is a number in the
# name of a function, which is replicated, reaches the append-only file in order, and is no key. A fenced member reports its marker
# as `epoch`, by which the controllers tell a primary that has only restarted from one with an older disk.
#
# Beside Redis's files, the volume holds:
#   restarted  exists from a start until the member has a role
#   leading    exists while the member is the primary
#   lone_until the time until which a new primary accepts writes without a replica
#   switching  exists from the start of a switchover until the member has a role again
#   markers    the last markers that it has begun to write as the primary
#   upstream_position  a recent position of the primary, while the member follows it
#   password   the administrator's password, as this server accepts it
#   previous   the one before, while the primary may still have that; a new one reaches the replicas first
set -eu
# shellcheck source=recipes/redis/server.sh
. "$HOLDFAST_FILES/server.sh"
# shellcheck source=recipes/redis/aside.sh
. "$HOLDFAST_FILES/aside.sh"
# shellcheck source=recipes/redis/rotation.sh
. "$HOLDFAST_FILES/rotation.sh"
# shellcheck source=recipes/redis/members.sh
. "$HOLDFAST_FILES/members.sh"
# shellcheck source=recipes/redis/probe.sh
. "$HOLDFAST_FILES/probe.sh"

SECRET_PASSWORD=$REDISCLI_AUTH
use_password() { [ ! -s password ] || REDISCLI_AUTH=$(cat password); }

keep_password() (
    umask 077
    [ "$REDISCLI_AUTH" = "$SECRET_PASSWORD" ] || [ -e previous ] || printf %s "$REDISCLI_AUTH" >previous
    printf %s "$SECRET_PASSWORD" >password.new
    mv password.new password
)

# Runs a command on the server at HOST PORT, with the TLS that replication uses.
ask_upstream() (
    tls=$(redis config get tls-replication 2>/dev/null | grep -x yes || true)
    host=$1 port=$2
    shift 2
    exec timeout 2 "$CLI" ${tls:+--tls --cacert "$TLS_CA"} -e -h "$host" -p "$port" "$@" 2>/dev/null
)

# Replicates with the password that the primary at HOST PORT accepts.
choose_password() {
    [ -e previous ] || return 0
    account=$(redis config get masteruser | sed 1d)
    if ask_upstream "$1" "$2" ${account:+--user "$account"} ping >/dev/null; then
        redis -x config set masterauth <password >/dev/null && rm -f previous
    else
        redis -x config set masterauth <previous >/dev/null
    fi
}

# The primary is the last to get a new version of this recipe, and has no accounts for members before version 4.
choose_account() {
    accounts=$(ask_upstream "$1" "$2" acl users) ||
        { [ -e previous ] && accounts=$(REDISCLI_AUTH=$(cat previous) ask_upstream "$1" "$2" acl users); } || accounts=$MEMBER_PREFIX
    case $accounts in *"$MEMBER_PREFIX"*) account=$MEMBER_PREFIX$HOLDFAST_INSTANCE ;; *) account= ;; esac
    redis config set masteruser "$account" >/dev/null
}

member_rules() {
    member_accounts | while read -r account; do
        printf '%s\n' "$account on resetpass $(quoted ">$SECRET_PASSWORD") +psync +replconf +ping"
    done
}

# Deleting an account ends its connections.
apply_member_accounts() {
    member_rules | sed 's/^/acl setuser /' | run_all
    existing=$(redis acl users)
    wanted=$(member_accounts)
    for account in $(printf '%s\n' "$existing" | grep -x "${MEMBER_PREFIX}[0-9]*" | grep -vxF "$wanted"); do
        redis acl deluser "$account" >/dev/null
    done
}

member_leave() {
    note_leaver "$MEMBER_PORT"
    apply_member_accounts
}

# A replica of itself accepts no writes and feeds no replica. With TLS it would block for five seconds at a time, waiting for its
# own reply, so it then replicates from a port on which nothing can listen.
FENCE_PORT=${PORT:-}
[ -z "${TLS_CA:-}" ] || FENCE_PORT=0

# A primary whose replicas have been silent for as long as a failover waits may have been replaced, so it refuses writes.
require_replicas() {
    read -r acks failover_ms <"$HOLDFAST_FILES/acks"
    lag_seconds=$((failover_ms < 3000 ? 2 : failover_ms / 1000 - 1))
    PARAMETER_SETTINGS=$(printf '%s\n' "$PARAMETER_SETTINGS" "min-replicas-to-write $acks" "min-replicas-max-lag $lag_seconds" |
        awk 'NF && !seen[$1]++')
}

# The replicas follow a primary only after its promotion.
end_lone_start() {
    { read -r deadline <lone_until; } 2>/dev/null && [ "$(date +%s)" -ge "$deadline" ] || return 0
    rm lone_until
    redis config set min-replicas-to-write "$(setting min-replicas-to-write 0)" >/dev/null || echo 0 >lone_until
}

# Every start is fenced, so a primary that has lost its data cannot pass the loss on.
start() {
    keep_password
    use_password
    require_replicas
    config=$(server_config && member_rules | sed 's/^/user /')
    # Redis 8 starts with the offset of its last rewrite, which says nothing about how much data it has.
    touch restarted
    rm -f leading
    keep_marking &
    keep_expiring_passwords &
    exec $SERVER - --replicaof "$HOLDFAST_ADDRESS" "$FENCE_PORT" --replica-announce-ip "$HOLDFAST_ADDRESS" \
        --replica-serve-stale-data yes <<END
$config
END
}

keep_marking() {
    marked_changes='' seconds=0
    while sleep 1 && kill -0 $$ 2>/dev/null; do
        use_password
        seconds=$((seconds + 1))
        [ $((seconds % 5)) != 0 ] || [ -e leading ] || [ -e restarted ] || note_upstream_position
        end_lone_start
        if [ -e leading ]; then mark || true; else marked_changes=; fi
        [ -e leading ] || [ -e restarted ] || [ ! -e previous ] || [ "$(info master_link_status)" != up ] ||
            choose_password "$(info master_host)" "$(info master_port)" || true
    done
}

note_upstream_position() {
    link=$(redis info replication 2>/dev/null) || return 0
    timeout 1 "$CLI" ${TLS_CA:+--tls --cacert "$TLS_CA"} -h "$(echo "$link" | field master_host)" -p "$(echo "$link" | field master_port)" \
        info replication 2>/dev/null | field master_repl_offset >upstream_position.new
    mv upstream_position.new upstream_position
}

mark() {
    changes=$(info rdb_changes_since_last_save 2>/dev/null)
    [ -n "$changes" ] && [ "$changes" != "$marked_changes" ] || return 0
    stored=$(echo "$LIST_MARKER" | redis | sed -n 's/^holdfast_marker_//p')
    # The clock keeps markers growing across a FUNCTION FLUSH.
    marker=$(date +%s)
    [ "$marker" -gt "${stored:-0}" ] || marker=$((stored + 1))
    # Replicas can get a marker before the primary's file is synced. `everysec` loses up to two seconds, or three markers.
    { [ ! -e markers ] || awk -v stored="${stored:-0}" '$1 <= stored' markers | tail -n 3; echo "$marker"; } >markers.new
    sync markers.new && mv markers.new markers && sync . || return
    redis function load replace "#!lua name=holdfast
redis.register_function('holdfast_marker_$marker', function() end)" >/dev/null 2>&1 || return
    marked_changes=$((changes + 1))
}

# A hook can begin before `start` has created `restarted`. Once the server responds, it has.
take_role() {
    unblock
    serve_stale_data yes
    redis ping >/dev/null
    rm -f restarted switching upstream_position
}

fence() {
    rm -f leading
    unblock
    serve_stale_data yes
    redis replicaof "$HOLDFAST_ADDRESS" "$FENCE_PORT"
    # The successor in a switchover gets all writes.
    [ ! -e switching ] || release_data
}

switchover() { touch switching; }

promote() {
    take_role
    touch leading
    redis config set min-replicas-to-write 0
    echo $(($(date +%s) + $(setting min-replicas-max-lag 2))) >lone_until
    redis replicaof no one
}

follow() {
    take_role
    rm -f leading markers
    if [ -n "${HOLDFAST_TLS_CA:-}" ]; then
        # The primary is the last to get a certificate.
        redis config set tls-replication "$([ -n "$PRIMARY_TLS" ] && echo yes || echo no)"
    fi
    choose_account "$PRIMARY_HOST" "$PRIMARY_PORT"
    choose_password "$PRIMARY_HOST" "$PRIMARY_PORT"
    redis replicaof "$PRIMARY_HOST" "$PRIMARY_PORT"
    serve_stale_data no
}

# The server accepts both passwords until the other scripts have the new one. Open connections stay.
reconfigure() {
    require_replicas
    apply_settings
    if [ "$REDISCLI_AUTH" != "$SECRET_PASSWORD" ]; then
        printf '%s\n' "acl setuser default $(quoted ">$SECRET_PASSWORD")" | run_all
        keep_password
        use_password
    fi
    printf '%s\n' "acl setuser default resetpass $(quoted ">$SECRET_PASSWORD")" | run_all
    apply_member_accounts
}

dump() { redis --rdb - >"$HOLDFAST_BACKUP_FILE"; }

load() {
    await_server
    load_rdb <"$HOLDFAST_BACKUP_FILE"
}

use_password
"$@"
