# shellcheck shell=sh
# The role probe. `collect` asks the server, and `decide` is a function of its argument and its input.

FIRST_LOCAL_DOMAIN=2147483648

probe() {
    if [ -e incomplete ]; then
        # It acknowledges nothing during the copy. Version 1 of this recipe recorded no position.
        read -r received <incomplete || fail "being copied"
        echo "role=none position=$received broken=true"
        return
    fi
    server_state
}

server_state() {
    if ! state=$(collect 2>&1); then
        case $state in *1040*) echo refusing=true; return ;; *) fail "$state" ;; esac
    fi
    applying=
    if [ -e applying ]; then
        [ "$(sql "$(blocked_query)")" = 1 ] && applying=blocked || applying=running
    fi
    printf '%s\n' "$state" | decide "$applying"
    [ -e member ] || echo empty=true
    [ -z "${HOLDFAST_MAX_LAG_MS:-}" ] || ! { read -r position <upstream_position; } 2>/dev/null || echo "upstream_position=$position"
    [ "$(cat settings.cnf)" = "$(cat started.cnf)" ] || echo restart=true
}

collect() { client -e "select $IS_READ_ONLY as ro, @@gtid_current_pos as pos\\G show slave status\\G"; }

# A position is the sum of the sequence numbers in a GTID list, without the local domains. The argument is `running` or `blocked`
# while a fenced member is still applying its log.
decide() {
    awk -v first_local=$FIRST_LOCAL_DOMAIN -v applying="$1" '
        function sum(list, gtids, parts, i, total) {
            for (i = split(list, gtids, ","); i > 0; i--) {
                split(gtids[i], parts, "-")
                if (parts[1] < first_local) total += parts[3]
            }
            return total
        }
        { status[$1] = $2 }
        END {
            received = applied = sum(status["pos:"])
            if (status["ro:"] == "0") print "role=primary"
            else if (status["Slave_IO_Running:"] ~ /Yes|Connecting|Preparing/) {
                print "role=replica upstream=" status["Master_Host:"] ":" status["Master_Port:"]
                # One that cannot apply the log counts as unlinked, so that `follow` runs again and copies the primary.
                print "linked=" (status["Slave_IO_Running:"] status["Slave_SQL_Running:"] == "YesYes" ? "true" : "false")
                if (sum(status["Gtid_IO_Pos:"]) > applied) received = sum(status["Gtid_IO_Pos:"])
                printf "applied=%.0f\n", applied
            } else if (status["Last_SQL_Errno:"] > 0 && status["Gtid_IO_Pos:"] != "") {
                print "role=none broken=true"
                if (sum(status["Gtid_IO_Pos:"]) > applied) received = sum(status["Gtid_IO_Pos:"])
            } else if (applying != "" && status["Slave_SQL_Running:"] == "Yes") {
                if (sum(status["Gtid_IO_Pos:"]) > applied) received = sum(status["Gtid_IO_Pos:"])
                # As a replica it is fenced again, which ends the query that blocks it.
                if (applying == "blocked") print "role=replica linked=false upstream=" status["Master_Host:"] ":" status["Master_Port:"]
                else print "role=none broken=" (received > applied ? "true" : "false")
            } else if ("Master_Host:" in status) { print "replication has stopped" > "/dev/stderr"; exit 1 }
            else print "role=none"
            printf "position=%.0f\n", received
        }'
}
