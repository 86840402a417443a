# shellcheck shell=sh
# The role probe. `collect` asks the server, and `decide` is a function of its arguments, its input and the member's address.

LIST_MARKER="function list libraryname holdfast"

probe() {
    state=$(collect)
    printf '%s\n' "$state" | decide "$([ ! -e restarted ] || echo restarted)" "$(paste -s markers 2>/dev/null)"
    restart_word
    [ -z "${HOLDFAST_MAX_LAG_MS:-}" ] || ! { read -r position <upstream_position; } 2>/dev/null || echo "upstream_position=$position"
    track_data "$state" || true
}

collect() { probe_info "info replication persistence keyspace" "$LIST_MARKER"; }

# The first argument is set until the member has had a role since its start. The second has the last markers that it has begun to write.
decide() {
    awk -v restarted="$1" -v markers="$2" '
        { info[$1] = $2 }
        /^db[0-9]/ { keys = 1 }
        sub(/^holdfast_marker_/, "") { marker = $0 }
        END {
            if ("refusing" in info) { print "refusing=true"; exit }
            upstream = info["master_host"] ":" (info["master_port"] == "0" ? ENVIRON["PORT"] : info["master_port"])
            is_fenced = upstream == ENVIRON["HOLDFAST_ADDRESS"] ":" ENVIRON["PORT"]
            if (info["loading"] && is_fenced) {
                print "still loading its data" > "/dev/stderr"
                exit 1
            }
            if (info["role"] == "master") print "role=primary"
            else print "role=replica upstream=" upstream, "linked=" (info["master_link_status"] == "up" ? "true" : "false")
            print "position=" (restarted ? 0 : info["master_repl_offset"]), "empty=" (keys ? "false" : "true")
            # A primary that lacks only the markers of its last seconds has lost no more than `everysec` allows.
            count = split(markers, begun)
            for (i = 1; i < count; i++) if (begun[i] == marker && begun[count] - begun[i + 1] <= 3) marker = begun[count]
            if (is_fenced && marker && info["aof_enabled"]) print "epoch=" marker
        }'
}
