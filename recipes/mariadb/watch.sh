# shellcheck shell=sh
# What a member watches while it runs: as the primary its commits, and as a replica how far its primary has got.

# A lock on commits ends by itself after this time, in case its owner has died.
BARRIER_SECONDS=30

keep_watching() {
    seconds=0 waiting=
    while sleep 1; do
        seconds=$((seconds + 1))
        if [ -e leading ]; then
            end_stuck_commits || waiting=
        elif [ $((seconds % 5)) = 0 ] && [ -e upstream ]; then
            note_upstream_position || true
        fi
    done 2>/dev/null
}

# A client that cancels a commit while it waits for a replica gets a success, although a failover can lose it. Ending its session first
# gives it an error instead. The other commits of its group show no such state, so all statements that may write end.
end_stuck_commits() {
    earlier=$waiting
    waiting=$(sql "select concat(query_id, ' ', time_ms > 2000) from information_schema.processlist where $AWAITS_REPLICA and $IS_CLIENT
        order by query_id limit 1") || return
    [ -n "$earlier" ] && [ "$waiting" = "${earlier% *} 1" ] || return 0
    : >tmp/barrier
    client -N -B --unbuffered -e "select connection_id(); set lock_wait_timeout = $BARRIER_SECONDS;
        backup stage start; backup stage block_ddl; backup stage block_commit; do sleep($BARRIER_SECONDS)" >tmp/barrier &
    if await_barrier; then
        disconnect "$IS_CLIENT and command <> 'Sleep' and not state <=> 'Waiting for backup lock' and (coalesce(info, '') not like 'select%'
            or $AWAITS_REPLICA or state like 'commit%' or id in (select trx_mysql_thread_id from information_schema.innodb_trx where trx_rows_modified > 0))" ||
            true
        sleep 0.2
    fi
    ! read -r barrier <tmp/barrier || sql "kill $barrier" || true
    wait $! || true
}

# A session that was killed waits for no replica, and if it leads a group of commits, the others in that group succeed too. So no new
# commit may begin while sessions are ended, which a pending lock on commits ensures.
await_barrier() {
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        sleep 0.05
        read -r barrier <tmp/barrier || continue
        [ "$(sql "select count(*) from information_schema.processlist
            where id = $barrier and info = 'backup stage block_commit' and state = 'Waiting for backup lock'")" != 1 ] || return 0
    done
    return 1
}

note_upstream_position() {
    read -r upstream_host upstream_port upstream_ca <upstream
    MYSQL_PWD=$(cat password) PRIMARY_CA=$upstream_ca \
        on_member "$upstream_host" "$upstream_port" mariadb --connect-timeout=2 -N -B -e 'select @@gtid_binlog_pos' | tr , '\n' |
        awk -F- -v first_local="$FIRST_LOCAL_DOMAIN" '$1 < first_local { total += $3 } END { printf "%.0f\n", total }' >upstream_position.new
    mv upstream_position.new upstream_position
}
