#!/bin/sh
# Usage: run.sh FUNCTION
#
# Beside Redis's files, the volume holds:
#   copied  exists once the member has had the shard's data; until then its priority keeps Sentinel from electing it
#   listed  the address at which most Sentinels know that they can elect it
set -eu
# shellcheck source=recipes/redis/server.sh
. "$HOLDFAST_FILES/server.sh"
# shellcheck source=recipes/redis/aside.sh
. "$HOLDFAST_FILES/aside.sh"
# shellcheck source=recipes/redis/rotation.sh
. "$HOLDFAST_FILES/rotation.sh"
# shellcheck source=recipes/redis-cluster/passwords.sh
. "$HOLDFAST_FILES/passwords.sh"

case $REDISCLI_AUTH in *"
"*) fail "nutcracker cannot use a password with a line break inside it; set the secret without one" ;; esac
address=$(resolve "$HOLDFAST_ADDRESS")
me="$address $PORT"
shard=shard-$HOLDFAST_SHARD

# Prints "EPOCH IP PORT" for the primary of the highest epoch that any Sentinel knows, and then that Sentinel's "HOST PORT".
elected() {
    while read -r host port; do
        printf 'sentinel get-master-addr-by-name %s\nsentinel master %s\n' "$shard" "$shard" |
            timeout 1 "$CLI" -h "$host" -p "$port" 2>/dev/null | awk -v sentinel="$host $port" '
                NR <= 2 { primary = primary " " $0 }
                previous == "config-epoch" { print $0 primary, sentinel }
                { previous = $0 }' &
    done <"$HOLDFAST_FILES/sentinels" | sort -n | tail -n 1
}

elected_primary() { elected | cut -d ' ' -f 2,3; }

# Prints "IP PORT" for the primary in Holdfast's view, unless there is none or it is this server.
other_primary() {
    read -r host port <"$HOLDFAST_FILES/primary" || true
    [ -z "$host" ] || [ "$(resolve "$host") $port" = "$me" ] || echo "$(resolve "$host") $port"
}

# The file `addresses` has those at which the Sentinels may know this server as their primary. An election can come at any
# time, so each start records its own. Once the Sentinels name the current one, the probe drops the others.
is_mine() { grep -qxF "$1" addresses; }

# Sentinel knows a primary only by its address, which changes with each Pod. This replaces a former one with the new one,
# in the hello message by which Sentinels announce a failover to each other. The next epoch makes them all accept it, unless a
# later failover wins. It succeeds once they name this server, or once this server follows the one that they name.
announce_address() {
    read -r epoch host port sentinel_host sentinel_port <<END
$(elected)
END
    case "$host $port" in
        " ") return 1 ;;
        "$me") return ;;
        *) is_mine "$host $port" || { replicate "$host" "$port"; return; } ;;
    esac
    id=$(sentinel myid) || return
    sender=$(resolve "$sentinel_host"),$sentinel_port,$id
    hello=$sender,$((epoch + 1)),$shard,$address,$PORT,$((epoch + 1))
    grep -vxF "$sentinel_host $sentinel_port" "$HOLDFAST_FILES/sentinels" | while read -r host port; do
        timeout 1 "$CLI" -h "$host" -p "$port" publish __sentinel__:hello "$hello" >/dev/null || true
    done
    [ "$(elected_primary)" = "$me" ]
}

# Sentinel records the role in server.conf. Without that file, the server is a replica of itself, which accepts no writes and
# feeds no replica.
start() {
    note_secret
    upstream=$me
    [ ! -e server.conf ] || upstream=$(sed -n 's/^replicaof //p' server.conf)
    if [ -n "$upstream" ]; then
        echo "$me" >addresses
    else
        # Version 1 of the recipe has only the address in `elected`.
        [ -e addresses ] || cut -d ' ' -f 3,4 elected >addresses 2>/dev/null || true
        is_mine "$me" || echo "$me" >>addresses
    fi
    # A former primary stays down for a while, so that Sentinel promotes a replica with newer data.
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        primary=$(elected_primary)
        is_mine "$primary" || break
        sleep 1
    done
    [ -n "$primary" ] || primary=$(other_primary)
    if [ -n "$primary" ] && [ -e server.conf ] && ! is_mine "$primary"; then
        upstream=$primary
        echo "$me" >addresses
    fi
    umask 077
    {
        server_config
        printf '%s\n' "replica-announce-ip $address" "${upstream:+replicaof $upstream}"
        user_accounts | sed 's/^/user /'
        [ -e copied ] || echo "replica-priority 0"
    } >server.conf.new
    mv server.conf.new server.conf
    if [ -n "$upstream" ]; then
        (await_link >/dev/null 2>&1 &)
    elif grep -qvxF "$me" addresses; then
        # The Sentinels may start later than this server.
        (until use_password && announce_address; do sleep 1; done >/dev/null 2>&1 &)
    fi
    (watch_isolation &)
    (keep_settling_password "$HOLDFAST_FILES/peers" &)
    (keep_expiring_passwords &)
    exec $SERVER "$HOLDFAST_DATA/server.conf"
}

user_accounts() {
    for name in default "$(sentinel_user "$shard")"; do printf '%s\n' "$name on $(password_rules) ~* &* +@all"; done
}

apply_passwords() { apply_accounts "$(user_accounts)"; }

# The Sentinels can replace a primary without its knowledge, but only if most of them have lost it.
watch_isolation() {
    while sleep 1 && kill -0 $$ 2>/dev/null; do
        use_password
        if is_isolated; then refuse_writes; else accept_writes; fi || true
    done
}

is_isolated() {
    read -r members <"$HOLDFAST_FILES/members"
    [ "$members" -gt 1 ] && [ -s "$HOLDFAST_FILES/sentinels" ] || return 1
    redis info replication 2>/dev/null | awk '/^role:master/ { leads = 1 } /state=online,.*lag=[012][^0-9]/ { has_replica = 1 }
        END { exit !leads || has_replica }' || return 1
    naming=$(while read -r host port; do
        timeout 1 "$CLI" -h "$host" -p "$port" sentinel get-master-addr-by-name "$shard" 2>/dev/null | paste -s -d ' ' &
    done <"$HOLDFAST_FILES/sentinels" | grep -cxFf addresses) || true
    [ $((2 * naming)) -le "$(wc -l <"$HOLDFAST_FILES/sentinels")" ]
}

# Prints a replica's priority as a Sentinel knows it, or 0: HOST PORT REPLICA. Prints nothing if that Sentinel does not watch the shard.
known_priority() {
    timeout 1 "$CLI" -h "$1" -p "$2" sentinel replicas "$shard" 2>/dev/null | awk -v wanted="$3" '
        NR == 1 { watches = $1 != "ERR" }
        previous == "ip" { ip = $0 }
        previous == "port" { replica = ip " " $0 }
        previous == "slave-priority" && replica == wanted { priority = $0 }
        { previous = $0 }
        END { if (watches) print priority + 0 }'
}

# Sentinel elects even a replica that is still copying its primary, which the primary then copies in turn. A copy survives a restart
# once the append-only file has been rewritten.
note_copy() {
    [ ! -e copied ] || return 0
    [ "$(info aof_rewrite_in_progress)$(info aof_rewrite_scheduled)" = 00 ] &&
        redis config set replica-priority "$(setting replica-priority 100)" >/dev/null && touch copied
}

# Sentinel learns of a replica and its priority up to 10 s late each.
can_be_elected() {
    note_copy || return
    [ "$(cat listed 2>/dev/null)" != "$me" ] || return 0
    while read -r host port; do known_priority "$host" "$port" "$me" & done <"$HOLDFAST_FILES/sentinels" |
        awk '$1 { knowing++ } END { exit NR && 2 * knowing <= NR }' && echo "$me" >listed
}

# A primary that is stuck in a script cannot be told that another has been elected.
unblock_if_deposed() {
    is_in_script && ! grep -q '^replicaof ' server.conf || return 0
    primary=$(elected_primary)
    [ -z "$primary" ] || is_mine "$primary" || unblock
}

# A primary claims the epoch in which Sentinel elected it, so one that missed a failover is not believed. Each promotion starts
# a new replication ID, for which the epoch and the address are recorded.
probe() {
    state=$(probe_info "info replication") || { unblock_if_deposed; exit 1; }
    read -r role position id linked upstream <<FIELDS
$(printf '%s\n' "$state" | awk '
    { info[$1] = $2 }
    END { print ("refusing" in info) ? "refusing" : info["role"], info["master_repl_offset"], info["master_replid"],
        info["master_link_status"] == "up" ? "true" : "false", info["master_host"], info["master_port"] }')
FIELDS
    if [ "$role" = refusing ]; then
        echo refusing=true
    elif [ "$upstream" = "$me" ]; then
        echo "role=none position=$position"
    elif [ "$role" != master ]; then
        ! $linked || can_be_elected || linked=false
        echo "role=replica position=$position linked=$linked"
    else
        note_copy || true
        { read -r cached epoch _ <elected; } 2>/dev/null || cached=
        if [ "$cached" != "$id" ]; then
            epoch=$(elected | awk -v me="$me" '$2 " " $3 == me { print $1 }')
            if [ -n "$epoch" ]; then
                echo "$id $epoch $me" >elected
                echo "$me" >addresses
            fi
        fi
        echo "role=primary position=$position epoch=${epoch:-0}"
    fi
    restart_word
    track_data "$state" || true
}

replicate() {
    await_server
    redis replicaof "$1" "$2"
    redis config rewrite
}

# Sentinel finds replicas through their primary, so it cannot redirect one that has moved while the primary was down.
redirect() {
    primary=$(other_primary)
    [ -n "$primary" ] && [ "$(info master_link_status)" = down ] || return 0
    case "$(info master_host) $(info master_port)" in "$me" | "$primary") return 0 ;; esac
    [ "$(remote -h "${primary% *}" -p "${primary#* }" role | head -n 1)" = master ] || fail "$primary is not a primary yet"
    replicate "${primary% *}" "${primary#* }"
}

await_link() {
    await_server
    while [ "$(info master_link_status)" = down ]; do
        (redirect) || true
        sleep 1
    done
}

reconfigure() {
    note_secret
    apply_settings
    apply_passwords
    redirect
}

bootstrap() { replicate no one; }
member_join() { replicate "$(resolve "$PRIMARY_HOST")" "$PRIMARY_PORT"; }
candidate() { remote -e -h "$MEMBER_HOST" -p "$MEMBER_PORT" "$@"; }
sentinel() { remote -e -h "$sentinel_host" -p "$sentinel_port" sentinel "$@"; }

# `SENTINEL FAILOVER` alone would lose the writes that the old primary accepts in the meantime.
switchover() {
    read -r _ host port sentinel_host sentinel_port <<END
$(elected)
END
    [ -n "$sentinel_port" ] || fail "no Sentinel is reachable"
    primary="$host $port"
    if [ "$primary" = "$me" ]; then
        # Sentinel prefers the lowest priority, which it reads every 10 seconds.
        candidate config set replica-priority 1
        until [ "$(known_priority "$sentinel_host" "$sentinel_port" "$(resolve "$MEMBER_HOST") $MEMBER_PORT")" = 1 ]; do sleep 0.2; done
        trap 'candidate config set replica-priority 100; redis client unpause' EXIT
        redis client pause 10000 write
        position=$(info master_repl_offset)
        until [ "$(candidate role | sed -n 5p)" -ge "$position" ]; do sleep 0.02; done
        sentinel failover "$shard"
        while primary=$(elected_primary) && [ "${primary:-$me}" = "$me" ]; do sleep 0.05; done
        has_handed_over=true
    fi
    replicate "${primary% *}" "${primary#* }"
    [ -z "${has_handed_over:-}" ] || release_data
}

dump() { redis --rdb - >"$HOLDFAST_BACKUP_FILE"; }

load() {
    await_server
    serve_stale_data yes
    load_rdb <"$HOLDFAST_BACKUP_FILE"
    bootstrap
    serve_stale_data no
}

use_password
"$@"
