#!/bin/sh
# Usage: run.sh FUNCTION
set -eu
# shellcheck source=recipes/redis/server.sh
. "$HOLDFAST_FILES/server.sh"

# A replica of itself accepts no writes and feeds no replica. Every start is in that state, so a primary that has lost its data
# cannot pass the loss on.
start() {
    config=$(server_config)
    # Redis 8 starts with the offset of its last rewrite, which says nothing about how much data it has.
    touch restarted
    exec $SERVER - --replicaof "$HOLDFAST_ADDRESS" "$PORT" --replica-announce-ip "$HOLDFAST_ADDRESS" <<END
$config
END
}

probe() {
    state=$(probe_info "info replication persistence keyspace")
    printf '%s\n' "$state" | awk -v restarted="$([ ! -e restarted ] || echo 1)" '
        { info[$1] = $2 }
        /^db[0-9]/ { keys = 1 }
        END {
            if ("refusing" in info) { print "refusing=true"; exit }
            upstream = info["master_host"] ":" info["master_port"]
            if (info["loading"] && upstream == ENVIRON["HOLDFAST_ADDRESS"] ":" ENVIRON["PORT"]) {
                print "still loading its data" > "/dev/stderr"
                exit 1
            }
            if (info["role"] == "master") print "role=primary"
            else print "role=replica upstream=" upstream, "linked=" (info["master_link_status"] == "up" ? "true" : "false")
            print "position=" (restarted ? 0 : info["master_repl_offset"]), "empty=" (keys ? "false" : "true")
        }'
    restart_word
}

# A hook can begin before `start` has set the mark. Once the server responds, it has.
unmark() { redis ping >/dev/null; rm -f restarted; }

fence() { redis replicaof "$HOLDFAST_ADDRESS" "$PORT"; }
promote() { unmark; redis replicaof no one; }
follow() { unmark; redis replicaof "$PRIMARY_HOST" "$PRIMARY_PORT"; }
dump() { redis --rdb "$HOLDFAST_BACKUP_FILE"; }

load() {
    await_server
    load_rdb <"$HOLDFAST_BACKUP_FILE"
}

"$@"
