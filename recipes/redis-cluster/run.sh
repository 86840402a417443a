#!/bin/sh
# Usage: run.sh FUNCTION
set -eu
# shellcheck source=recipes/redis/server.sh
. "$HOLDFAST_FILES/server.sh"
# shellcheck source=recipes/redis/aside.sh
. "$HOLDFAST_FILES/aside.sh"
# shellcheck source=recipes/redis/rotation.sh
. "$HOLDFAST_FILES/rotation.sh"
# shellcheck source=recipes/redis-cluster/passwords.sh
. "$HOLDFAST_FILES/passwords.sh"
# shellcheck source=recipes/redis-cluster/majority.sh
. "$HOLDFAST_FILES/majority.sh"

address=$(resolve "$HOLDFAST_ADDRESS")
me=$address:$PORT_REDIS

# Replica migration would let a primary that has given up its last slot join another shard. The user `replica` exists only on
# members, so a primary that has lost its volume cannot pass the loss on.
start() {
    note_secret
    config=$(server_config && user_accounts | sed 's/^/user /')
    (keep_settling_password "$HOLDFAST_FILES/hosts" &)
    (keep_expiring_passwords &)
    (until [ -e member ]; do sleep 2; sh "$HOLDFAST_FILES/run.sh" rejoin 2>/dev/null || true; done &)
    (until sh "$HOLDFAST_FILES/run.sh" meet_moved_nodes >/dev/null 2>&1; do sleep 1; done &)
    (watch_majority &)
    exec $SERVER - --masteruser replica --cluster-enabled yes --cluster-port "$PORT_BUS" --cluster-announce-ip "$address" \
        ${TLS_CA:+--tls-cluster yes} <<END
cluster-allow-replica-migration no
cluster-require-full-coverage no
cluster-node-timeout 5000
$config
END
}

user_accounts() {
    printf '%s\n' "default on $(password_rules) ~* &* +@all"
    [ ! -e member ] || replica_account
}

replica_account() { printf '%s\n' "replica on $(password_rules) +psync +replconf +ping"; }

apply_passwords() { apply_accounts "$(user_accounts)"; }

# Redis 7.0 lists the ports for its client's kind of connection, and with TLS there is none for a client of the socket.
cluster_nodes() {
    if [ -z "${TLS_CA:-}" ]; then
        redis cluster nodes
    else
        remote -e -h "$address" -p "$PORT_REDIS" cluster nodes </dev/null
    fi
}

# All nodes of the service, as "SHARD IP PORT BUS-PORT".
listed_nodes() {
    while read -r shard host ports; do
        echo "$shard $(resolve "$host" || echo "$host") $ports"
    done <"$HOLDFAST_FILES/nodes"
}

# The shard's slots, as "FIRST LAST" for each range.
ranges() {
    nodes=$(cluster_nodes) || return
    owner=$(echo "$nodes" | awk '$3 ~ /myself/ { print $4 == "-" ? $1 : $4 }')
    echo "$nodes" | awk -v owner="$owner" '$1 == owner {
        for (i = 9; i <= NF; i++) if ($i !~ /^\[/) { n = split($i, ends, "-"); print ends[1], ends[n] } }'
}
slots() { owned=$(ranges) && echo "$owned" | awk 'NF { count += $2 - $1 + 1 } END { print count + 0 }'; }

# The node that owns the most slots, as "COUNT ID".
largest() {
    cluster_nodes | awk '{
        count = 0
        for (i = 9; i <= NF; i++) if ($i !~ /^\[/) { n = split($i, ends, "-"); count += ends[n] - ends[1] + 1 }
        if (count > most) { most = count; id = $1 }
    } END { if (!most) exit 1; print most, id }'
}

# Redis starts every new node as a primary. It has no role here until a hook has made it a member.
probe() {
    [ -e member ] || { redis ping >/dev/null && echo role=none; return; }
    state=$(probe_info "info replication" "cluster info")
    printf '%s\n' "$state" | awk '
        { info[$1] = $2 }
        END {
            if ("refusing" in info) { print "refusing=true"; exit }
            if (!("cluster_my_epoch" in info)) exit 1
            if (info["role"] == "master") print "role=primary"
            else print "role=replica linked=" (info["master_link_status"] == "up" ? "true" : "false")
            print "position=" info["master_repl_offset"], "epoch=" info["cluster_my_epoch"]
        }'
    restart_word
    track_data "$state" || true
}

bootstrap() {
    await_server
    apply_accounts "$(replica_account)"
    touch member
    sync member .
}

# Becomes a replica of the node at HOST PORT BUS-PORT.
join_node() {
    await_server
    id=$(remote -e -h "$1" -p "$2" cluster myid)
    redis cluster meet "$(resolve "$1")" "$2" "$3"
    until redis cluster replicate "$id" >/dev/null 2>&1; do sleep 0.1; done
    bootstrap
}

member_join() { join_node "$PRIMARY_HOST" "$PRIMARY_PORT_REDIS" "$PRIMARY_PORT_BUS"; }

# Runs a command on the node at HOST PORT, which may be down.
ask() {
    host=$1 port=$2
    shift 2
    timeout 2 "$CLI" ${TLS_CA:+--tls --cacert "$TLS_CA"} -e -h "$host" -p "$port" "$@" </dev/null
}

# A node that has lost its volume returns under a new ID. The others then mark its old one `noaddr`, but never as failed, so
# no replica would take over. It asks the most advanced one to, and then joins it.
rejoin() {
    read -r _ role lost host port bus <<END
$(shard_views | sort -n | tail -n 1)
END
    if [ "$role" = orphan ]; then
        ask "$host" "$port" cluster failover force
    elif [ "$role" = owner ] && [ ! -e member ]; then
        join_node "$host" "$port" "$bus"
        listed_nodes | while read -r _ host port _; do ask "$host" "$port" cluster forget "$lost" || true; done
    fi
}

# Prints "RANK owner|orphan LOST-ID HOST PORT BUS-PORT" for the shard's other nodes that know a lost ID. A primary with slots
# outranks the replicas of that ID, which rank by their offsets.
shard_views() {
    listed_nodes | while read -r shard host port bus; do
        if [ "$shard" != "$HOLDFAST_SHARD" ] || [ "$host:$port" = "$me" ]; then continue; fi
        offset=$(ask "$host" "$port" info replication | field master_repl_offset)
        ask "$host" "$port" cluster nodes | awk -v offset="$offset" -v node="$host $port $bus" '
            $3 ~ /noaddr/ { lost[$1]; if (NF == 8) unused = $1 }
            $3 ~ /myself/ { primary = $4; owns = NF > 8 }
            END {
                if (primary in lost) print offset, "orphan", primary, node
                else if (owns && unused) print "9223372036854775807 owner", unused, node
            }'
    done
}

switchover() {
    is_primary() { [ "$(redis role | head -n 1)" = master ]; }
    is_primary || return 0
    # A primary ignores a node that it does not yet know as its replica, as just after a switchover.
    until cluster_nodes | grep -F " $(resolve "$MEMBER_HOST"):$MEMBER_PORT_REDIS@" | grep -q ' slave '; do sleep 0.1; done
    remote -e -h "$MEMBER_HOST" -p "$MEMBER_PORT_REDIS" cluster failover
    while is_primary; do sleep 0.05; done
    release_data
}

# Succeeds if all slots are covered, none is being moved, and all nodes agree.
consistent() { remote --cluster check "$me" >cluster.log 2>&1; }

# An interrupted move leaves a slot open, and Redis moves no other until that is fixed. Without `--cluster-yes`,
# `fix` never gives away the slots of a primary that is down.
repair() {
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        consistent && return
        ! grep -q 'slots are open' cluster.log || remote --cluster fix "$me" </dev/null | tail -n 3
        sleep 1
    done
    fail "$(grep -e ERR -e WARNING -e 'Could not' cluster.log)"
}

# Runs a `--cluster` command and condenses its output. Callers check the outcome instead of its status.
move() {
    remote --cluster "$@" --cluster-pipeline 100 </dev/null 2>&1 | grep -e ERR -e rror -e '^Moving [0-9]* slots' &
    while kill -0 $! 2>/dev/null; do
        echo "shard $HOLDFAST_SHARD owns $(slots) slots"
        sleep 1
    done
}

# Functions belong to a node, and do not move with its slots.
copy_functions() {
    source=$(cluster_nodes | awk -v id="$(largest | cut -d ' ' -f 2)" '$1 == id { sub(/@.*/, "", $2); print $2 }')
    remote -e -h "${source%:*}" -p "${source##*:}" function dump >functions.dump
    # The client has added a newline.
    head -c -1 functions.dump | redis -X payload function restore payload replace
    rm functions.dump
}

shard_add() {
    initial=${HOLDFAST_INITIAL_SHARDS:-0}
    # The first shards are empty, or were restored with their slots, so nothing has to move.
    if [ "$initial" -gt 0 ] && [ "$(slots)" = 0 ]; then
        redis cluster addslotsrange $((16384 * HOLDFAST_SHARD / initial)) $((16384 * (HOLDFAST_SHARD + 1) / initial - 1))
    fi
    listed_nodes | while read -r shard host port bus; do
        [ "$shard" -ge "$HOLDFAST_SHARD" ] || redis cluster meet "$host" "$port" "$bus" >/dev/null
    done
    [ $((HOLDFAST_SHARD + 1)) -ge "$initial" ] || return 0
    repair
    # A node refuses keys for a few seconds after it first sees a majority.
    while read -r _ host port _; do
        while ask "$host" "$port" cluster info |
            tr -d '\r' | tr '\n' ' ' | grep -q 'cluster_state:fail cluster_slots_assigned:16384'; do sleep 0.2; done
    done <"$HOLDFAST_FILES/nodes"
    [ "$initial" = 0 ] || return 0
    copy_functions
    # Not `rebalance`, which would also give slots to a replica that is just joining. Each donor gives only its
    # surplus, so the shards end up even wherever an earlier attempt was interrupted.
    share=$((16384 / (HOLDFAST_SHARD + 1)))
    while missing=$((share - $(slots))) && [ "$missing" -gt 0 ]; do
        donor=$(largest)
        surplus=$((${donor% *} - share))
        [ "$surplus" -gt 0 ] || break
        move reshard "$me" --cluster-from "${donor#* }" --cluster-to "$(redis cluster myid)" \
            --cluster-slots $((surplus < missing ? surplus : missing)) --cluster-yes
        repair
        [ $((share - $(slots))) -lt "$missing" ] || fail "no slot could be moved"
    done
}

shard_remove() {
    # A shard whose addition was taken back may never have met the others.
    [ "$(slots) $(redis dbsize)" != "0 0" ] || cluster_nodes | awk 'NF > 8 { found = 1 } END { exit !found }' || return 0
    repair
    [ "$(slots)" = 0 ] || move rebalance "$me" --cluster-weight "$(redis cluster myid)=0"
    repair
    [ "$(redis role | head -n 1)" = master ] || fail "$me is no longer the shard's primary"
    [ "$(slots) $(redis dbsize)" = "0 0" ] || fail "the shard still owns $(slots) slots and $(redis dbsize) keys"
}

# Two nodes find each other again only if one has kept its address, which no Pod does. This introduces the known nodes that
# have moved. It fails until every listed address is accounted for, so that a moved node is not forgotten as a removed one.
meet_moved_nodes() {
    known=$(cluster_nodes) || return
    listed_nodes | {
        status=0
        while read -r _ host port bus; do
            case $known in *" $host:$port@"*) continue ;; esac
            id=$(remote -e -h "$host" -p "$port" cluster myid </dev/null) || { status=1; continue; }
            case $known in *"$id "*) redis cluster meet "$host" "$port" "$bus" </dev/null; status=1 ;; esac
        done
        return $status
    }
}

# Each node has to forget a removed one by itself. One that still answers may be new instead, so this fails, and
# is repeated, until it has stopped or is listed.
forget_removed_nodes() {
    listed_nodes >nodes.listed
    cluster_nodes | awk '
        FILENAME != "-" { listed[$2 ":" $3]; next }
        { split($2, address, "@") }
        $3 ~ /myself/ { primary = $4 }
        !(address[1] in listed) && $3 !~ /myself|handshake/ { removed[$1] = address[1] " " $8; has_slots[$1] = NF > 8 }
        END { for (id in removed) if (!has_slots[id] || id == primary) print id, removed[id] }
    ' nodes.listed - | while read -r id node link; do
        [ "$link" = disconnected ] || fail "$node is connected, but is not part of the service"
        # A replica can miss a switchover, and then still follows the node that was removed, and takes that for the owner of the slots.
        if cluster_nodes | grep -q "myself,slave $id "; then
            redis cluster replicate "$(remote -e -h "$PRIMARY_HOST" -p "$PRIMARY_PORT_REDIS" cluster myid </dev/null)"
        fi
        redis cluster forget "$id"
    done
}

reconfigure() {
    note_secret
    apply_settings
    apply_passwords
    meet_moved_nodes || { sleep 1; meet_moved_nodes; } || fail "not all nodes answer at their new addresses yet"
    forget_removed_nodes
}

# A backup is a line with the shard's slots, followed by an RDB file.
dump() {
    before=$(ranges)
    consistent || ! grep -q 'slots are open' cluster.log || fail "slots are being moved"
    { echo "$before" | paste -s -d " " - && redis --rdb -; } >"$HOLDFAST_BACKUP_FILE"
    [ "$(ranges)" = "$before" ] || fail "slots were moved during the dump"
}

load() {
    await_server
    {
        read -r owned_slots
        # shellcheck disable=SC2086 # two words per range
        [ "$(slots </dev/null)" != 0 ] || redis cluster addslotsrange $owned_slots </dev/null
        load_rdb
    } <"$HOLDFAST_BACKUP_FILE"
    bootstrap
}

use_password
"$@"
