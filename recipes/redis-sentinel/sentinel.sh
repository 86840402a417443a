#!/bin/sh
# Usage: sentinel.sh FUNCTION
set -eu
# shellcheck source=recipes/redis/server.sh
. "$HOLDFAST_FILES/server.sh"

client() { remote -e -h "$HOLDFAST_ADDRESS" -p "$PORT" "$@"; }

# Sentinel keeps its state in its configuration file. A replacement takes the ID of its predecessor, or the others would count
# both towards a majority. Its epoch starts at the time: if all have lost their files, as Pods do, the next primary still needs
# a higher epoch than any that Holdfast has seen.
start() {
    umask 077
    address=$(resolve "$HOLDFAST_ADDRESS")
    [ -e sentinel.conf ] ||
        printf 'sentinel myid %040d\nsentinel current-epoch %s\n' "$HOLDFAST_ORDINAL" "$(date +%s)" >sentinel.conf
    sed -i '/^requirepass /d; /^user default /d; /^sentinel announce-ip /d' sentinel.conf
    printf '%s\n' "requirepass $(quoted "$REDISCLI_AUTH")" "sentinel announce-ip $address" >>sentinel.conf
    (until sh "$HOLDFAST_FILES/sentinel.sh" monitor 2>/dev/null; do sleep 0.2; done &)
    exec $SERVER "$HOLDFAST_DATA/sentinel.conf" --sentinel --bind "$address" --port "$PORT"
}

monitor() {
    while read -r shard host port; do
        [ -n "$host" ] || continue
        # Holdfast's view is only the starting point. From then on Sentinel knows better.
        client sentinel master "$shard" 2>/dev/null || client sentinel monitor "$shard" "$(resolve "$host")" "$port" 2
        printf %s "$REDISCLI_AUTH" | client -x sentinel set "$shard" auth-user "$(sentinel_user "$shard")" auth-pass
        client sentinel set "$shard" down-after-milliseconds 3000 failover-timeout 10000
    done <"$HOLDFAST_FILES/primaries" >/dev/null
}

has_quorum() {
    while read -r shard _; do
        client sentinel ckquorum "$shard"
    done <"$HOLDFAST_FILES/primaries"
}

"$@"
