# shellcheck shell=sh disable=SC2154 # run.sh sets `me`
# Failovers that Redis Cluster cannot make.
#
# Its elections need the votes of most primaries, and after a few switchovers one host can have most of them. The recipe therefore
# counts hosts, which two sides of a partition cannot both have most of:
#
#   - A primary that cannot reach most hosts refuses writes.
#   - A replica that reaches most hosts, but neither its primary nor enough others for an election, takes over.

# A replica sees that state this many seconds in a row, so that its primary has stopped before.
TAKEOVER_SECONDS=4
# As in Redis's own elections, a replica that has been without its primary for longer is too far behind.
MAX_LINK_DOWN_SECONDS=60
DOWN_FLAGS='(^|,)(fail[?]?|noaddr|handshake)(,|$)'

watch_majority() {
    seconds=0
    while sleep 1 && kill -0 $$ 2>/dev/null; do
        use_password
        case $(redis cluster nodes 2>/dev/null) in
            *fail*) verdict=$(judge_majority) || verdict= ;;
            *) verdict= ;;
        esac
        if [ "$verdict" = isolated ]; then refuse_writes; else accept_writes; fi || true
        if [ "$verdict" = orphaned ]; then seconds=$((seconds + 1)); else seconds=0; fi
        [ $seconds -lt $TAKEOVER_SECONDS ] || take_over || true
    done
}

judge_majority() {
    while read -r host port host_id; do echo "$(resolve "$host"):$port $host_id/$host"; done <"$HOLDFAST_FILES/hosts" >hosts.resolved
    cluster_nodes | decide_majority hosts.resolved
}

# Prints `isolated`, `orphaned` or nothing, from CLUSTER NODES on standard input and a file with "ADDRESS HOST" for each node.
decide_majority() {
    awk -v flags="$DOWN_FLAGS" 'FILENAME != "-" { host[$1] = $2; if (!listed[$2]++) hosts++; next }
        { split($2, address, "@"); down[$1] = $3 ~ flags; has_replica[$4] = 1 }
        $3 ~ /myself/ { me = $1; primary = $4 }
        !down[$1] && (address[1] in host) && !reached[host[address[1]]]++ { reached_hosts++ }
        $3 ~ /master/ && NF > 8 { voters++; if (!down[$1]) reached_voters++ }
        END {
            if (primary == "-") { if ((me in has_replica) && 2 * reached_hosts < hosts) print "isolated" }
            else if (down[primary] && 2 * reached_hosts > hosts && 2 * reached_voters <= voters) print "orphaned"
        }' "$1" -
}

# The link of a replica that has not finished a copy since its start has been down for -1 seconds.
take_over() {
    down_seconds=$(info master_link_down_since_seconds)
    [ "${down_seconds:-0}" -ge 0 ] && [ "${down_seconds:-0}" -le $MAX_LINK_DOWN_SECONDS ] && [ "$(most_advanced)" = "$me" ] || return 0
    echo "taking over, because too few primaries are left for an election"
    redis cluster failover takeover
}

# Prints the address of the reachable replica of this shard that has the highest offset.
most_advanced() {
    nodes=$(cluster_nodes) || return
    primary=$(echo "$nodes" | awk '$3 ~ /myself/ { print $4 }')
    echo "$nodes" | awk -v primary="$primary" -v flags="$DOWN_FLAGS" '$4 == primary && $3 !~ flags { sub(/@.*/, "", $2); print $2 }' |
        while read -r node; do
            echo "$(ask "${node%:*}" "${node##*:}" info replication | field master_repl_offset | grep . || echo 0) $node"
        done | sort -n | tail -n 1 | cut -d ' ' -f 2
}
