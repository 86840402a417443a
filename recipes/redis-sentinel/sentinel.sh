#!/bin/sh
# Usage: sentinel.sh FUNCTION
set -eu
# shellcheck source=recipes/redis/server.sh
. "$HOLDFAST_FILES/server.sh"
# shellcheck source=recipes/redis-cluster/passwords.sh
. "$HOLDFAST_FILES/passwords.sh"

# Longer than a Sentinel needs to find the replicas and the other Sentinels again.
RESET_TURN_SECONDS=15

client() { remote -e -h "$HOLDFAST_ADDRESS" -p "$PORT" "$@"; }

# Sentinel keeps its state in its configuration file. A replacement takes the ID of its predecessor, or the others would count
# both towards a majority. Its epoch starts at the time: if all have lost their files, as Pods do, the next primary still needs
# a higher epoch than any that Holdfast has seen.
start() {
    umask 077
    address=$(resolve "$HOLDFAST_ADDRESS")
    [ -e sentinel.conf ] ||
        printf 'sentinel myid %040d\nsentinel current-epoch %s\n' "$HOLDFAST_ORDINAL" "$(date +%s)" >sentinel.conf
    note_secret
    sed -i '/^requirepass /d; /^user default /d; /^sentinel \(announce-ip\|sentinel-pass\) /d' sentinel.conf
    printf '%s\n' "requirepass $(quoted "$REDISCLI_AUTH")" "user default on $(password_rules) ~* &* +@all" \
        "sentinel announce-ip $address" >>sentinel.conf
    (until sh "$HOLDFAST_FILES/sentinel.sh" monitor 2>/dev/null; do sleep 0.2; done &)
    (keep_settling_password "$HOLDFAST_FILES/peers" &)
    (keep_forgetting_sentinels &)
    exec $SERVER "$HOLDFAST_DATA/sentinel.conf" --sentinel --bind "$address" --port "$PORT"
}

is_monitored() { client sentinel master "$1" >/dev/null 2>&1; }

monitor() {
    while read -r shard host port; do
        # Holdfast's view is only the starting point. From then on Sentinel knows better.
        is_monitored "$shard" || { [ -n "$host" ] || continue; client sentinel monitor "$shard" "$(resolve "$host")" "$port" 2; }
        log_in_to "$shard"
        client sentinel set "$shard" down-after-milliseconds 3000 failover-timeout 10000
    done <"$HOLDFAST_FILES/primaries" >/dev/null
}

log_in_to() { printf %s "$(cat password)" | client -x sentinel set "$1" auth-user "$(sentinel_user "$1")" auth-pass; }

accept_passwords() { [ "$(printf '%s\n' "acl setuser default $(password_rules)" | client)" = OK ]; }

# Setting a password for its own logins makes a Sentinel connect again, so that is done once for each.
apply_passwords() {
    accept_passwords || return
    ! cmp -s password applied_password || return 0
    printf %s "$(cat password)" | client -x sentinel config set sentinel-pass || return
    while read -r shard _; do
        ! is_monitored "$shard" || log_in_to "$shard" || return
    done <"$HOLDFAST_FILES/primaries"
    cp password applied_password
} >/dev/null

reconfigure() {
    note_secret
    accept_passwords
    monitor
}

# A Sentinel counts those that were removed towards its majority, until it is reset. It then also forgets the replicas for a moment,
# so the Sentinels take turns.
keep_forgetting_sentinels() {
    while sleep $RESET_TURN_SECONDS && kill -0 $$ 2>/dev/null; do
        use_password
        count=$(grep -c . "$HOLDFAST_FILES/members") || continue
        turn=$(($(date +%s) / (2 * RESET_TURN_SECONDS) % count + 1))
        [ "$(sed -n "${turn}p" "$HOLDFAST_FILES/members")" = "$HOLDFAST_INSTANCE" ] || continue
        client info sentinel 2>/dev/null | tr -d '\r' | awk -F '[=,]' -v count="$count" '$4 == "ok" && $NF > count { print $2 }' |
            while read -r shard; do client sentinel reset "$shard" </dev/null >/dev/null; done || true
    done
}

has_quorum() {
    while read -r shard _; do
        client sentinel ckquorum "$shard"
    done <"$HOLDFAST_FILES/primaries"
}

use_password
"$@"
