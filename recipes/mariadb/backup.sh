# shellcheck shell=sh
# Physical backups, continuous archiving of the binary log, and restores to a time.
#
# Every member archives its own binary logs, so that a transaction survives the loss of the primary's spool. They overlap, and
# are named by the sequence numbers of GTID domain 0 that they hold:
#
#   LAST-BEFORE-TERM-SERVER-PIECE-PIECES      the transactions after BEFORE, up to LAST
#
# A deposed primary may have logged transactions that its successor lacks, under the same numbers. A member records a term only once
# its log is known to agree with that term's primary, so a replay follows the highest term.

ARCHIVE_INTERVAL=30
# The agent archives no larger files.
PIECE_SIZE=32M

# Prints the sequence number of domain 0 in a list of GTIDs, or 0.
sequence_number() { printf '%s\n' "$1" | tr ', \t' '\n' | awk -F - 'NF == 3 && $1 == 0 { found = $3 } END { print found == "" ? 0 : found }'; }

record_term() { echo "$HOLDFAST_TERM" >term; }

# The binary logs are about to start again at the first.
forget_logs() {
    rm -f term
    echo 0 >archived
}

# A log that a replica cannot apply cannot be replayed either. This file makes the controllers take a new backup.
request_backup() {
    read -r spool <"$HOLDFAST_FILES/spool"
    [ -z "$spool" ] || { mkdir -p "$spool" && : >"$spool/holdfast.gap"; }
}

keep_archiving() {
    # A new shell reads the current files.
    while sh "$HOLDFAST_FILES/run.sh" rotate_log || true; do sleep $ARCHIVE_INTERVAL; done
}

rotate_log() {
    read -r spool <"$HOLDFAST_FILES/spool"
    [ -n "$spool" ] || { rm -f archived; return; }
    [ -e member ] && [ ! -e incomplete ] || return 0
    begin_archive
    # shellcheck disable=SC2034 # `locally` reads it.
    time_limit=20
    logged=$(sql 'select @@gtid_binlog_pos' 2>/dev/null)
    # After a rotation, a dump's position would include the commits that still wait for a replica, but its snapshot would not.
    waiting=$(sql "select count(*) from information_schema.processlist where state like 'Waiting for semi-sync ACK%' and time > 0")
    if [ "$logged" != "$(cat rotated_at 2>/dev/null)" ] && [ "$waiting" = 0 ]; then
        sql 'flush no_write_to_binlog binary logs'
        echo "$logged" >rotated_at
    fi
    archive_logs closed
}

# No backup needs the logs that were closed before the archive was turned on.
begin_archive() { [ -e archived ] || tail -n 1 db/bin.index | awk -F . '{ print $NF - 1 }' >archived; }

# Moves the logs to the spool: the `closed` ones, or after a clean stop `all`.
archive_logs() { (spool_logs "$1") 9>archive.lock; }

spool_logs() {
    flock 9
    read -r spool <"$HOLDFAST_FILES/spool"
    [ -n "$spool" ] && [ -s term ] && [ -s archived ] && [ ! -e incomplete ] || exit 0
    [ "$1" = all ] && open='' || open="\$d"
    # shellcheck disable=SC2013 # The words are numbers.
    for number in $(sed "$open" db/bin.index | awk -F . -v done="$(cat archived)" '$NF + 0 > done + 0 { print $NF }'); do
        put_in_spool "db/bin.$number" || exit
        echo "$number" >archived
    done
}

read_log() { TZ=UTC mariadb-binlog --no-defaults --skip-gtid-strict-mode "$@"; }

# Prints "TIME DOMAIN NUMBER OFFSET" for each transaction of a log, and then the TIME of its last event. A time is YYMMDDhhmmss in UTC.
list_log() {
    { read_log --base64-output=decode-rows "$1" || echo failed; } | awk '
        after_position && /^#[0-9]+ +[0-9]+:[0-9]+:[0-9]+ server id / {
            split($2, clock, ":")
            time = sprintf("%s%02d%s%s", substr($1, 2), clock[1], clock[2], clock[3])
            if (match($0, /\tGTID [0-9]+-[0-9]+-[0-9]+/) && split(substr($0, RSTART + 6, RLENGTH - 6), gtid, "-")) print time, gtid[1], gtid[3], offset
        }
        { after_position = /^# at [0-9]+$/; offset = $3 }
        END { if ($0 == "failed") exit 1; print time }'
}

put_in_spool() {
    list_log "$1" >tmp/spooled.list || return
    range=$(awk 'NF == 4 && $2 == 0 { last = $3; if (first == "") first = $3 }
        END { if (last != "") printf "%020.0f-%.0f", last, first - 1 }' tmp/spooled.list)
    [ -n "$range" ] || return 0
    mkdir -p "$spool" && rm -f "$spool"/.piece* || return
    { gzip -1 -c "$1" || echo >"$spool/.piece_failed"; } | split -b $PIECE_SIZE -a 4 --numeric-suffixes=1 - "$spool/.piece" || return
    [ ! -e "$spool/.piece_failed" ] && sync "$spool"/.piece* || return
    set -- "$spool"/.piece*
    for piece; do mv "$piece" "$spool/$range-$(cat term)-$SERVER_ID-${piece##*.piece}-$#" || return; done
    sync "$spool"
}

# Runs mariadb-backup, which reports every file.
backup_program() {
    sh -c 'echo $$ >"$0.pid"; exec mariadb-backup --no-defaults "$@"' "tmp/backup.$$" "$@" 2>"tmp/backup.$$.log" &&
        failure='' || failure="mariadb-backup: $(grep -i -m 3 -e error -e fail "tmp/backup.$$.log" || tail -n 3 "tmp/backup.$$.log")"
    rm -f "tmp/backup.$$".*
    [ -z "$failure" ] || fail "$failure"
}

# Writes the server's files as an xbstream.
stream_files() {
    backup_program --backup --stream=xbstream --target-dir="$PWD/tmp" --tmpdir="$PWD/tmp" --socket="$PWD/db.sock" \
        --user="$(id -un)" --skip-ssl
}

# A backup holds a lock on commits at its end, for as long as the repository takes.
stop_backup() {
    cat tmp/backup.*.pid | while read -r pid; do
        ! grep -qx mariadb-backup "/proc/$pid/comm" || kill "$pid"
    done
}

dump() {
    read -r spool <"$HOLDFAST_FILES/spool"
    if [ -n "$spool" ]; then
        begin_archive
        position=$(sql 'select @@gtid_current_pos')
        printf 'archive_from=%020d\n' "$(sequence_number "$position")"
    fi
    stream_files >"$HOLDFAST_BACKUP_FILE"
}

load() {
    await_server
    [ ! -e member ] || [ -e incomplete ] || return 0
    # Before version 3 of this recipe, a backup was SQL.
    if [ -f "$HOLDFAST_BACKUP_FILE" ] && [ "$(head -c 8 "$HOLDFAST_BACKUP_FILE")" != XBSTCK01 ]; then
        replace_data "$HOLDFAST_BACKUP_FILE"
        return
    fi
    rm -rf db.new
    mkdir -m 700 db.new
    mbstream -x -C db.new <"$HOLDFAST_BACKUP_FILE"
    check_complete
    install_files
    create_accounts
    [ -z "${HOLDFAST_RESTORE_TO:-}" ] || replay_archive "$(sequence_number "$position")"
    # The copy is a database of its own, with the passwords of its own secrets.
    create_accounts
    sql "reset master; set global gtid_slave_pos = ''; flush no_write_to_binlog engine logs"
    finish_data
}

# Starts the server on the backup in db.new, and sets `position` to its GTIDs.
install_files() {
    backup_program --prepare --target-dir="$PWD/db.new"
    position=$(awk '{ print $3 }' db.new/*_binlog_info)
    mark_incomplete
    forget_logs
    sync -f db.new
    mv db.new db.ready
    kill "$(cat server.pid)"
    while [ -d db.ready ]; do sleep 0.1; done
    await_server
}

finish_data() {
    touch member
    rm incomplete
}

# Prints "NAME PIECES STOP TERM" for the log that continues a position in a term, `gap` if only later ones follow, or else nothing.
next_log() {
    archived_names | awk -F - -v position="$1" -v term="$2" '
        $5 + 0 == $6 && $1 + 0 > position && $3 + 0 >= term {
            if ($2 + 0 > position) { later[++count] = $2 + 0; terms[count] = $3 + 0 }
            else if ($3 + 0 >= best + 0) { best = $3; stop = $1 + 0; name = $1 "-" $2 "-" $3 "-" $4 " " $6 }
        }
        END {
            for (i = 1; i <= count; i++) if (terms[i] > best + 0 && later[i] < stop) stop = later[i]
            if (name != "") printf "%s %.0f %s\n", name, stop, best
            else if (count) print "gap"
        }'
}

# Prints the last transaction to replay of the listed log. A session can set its own time, so one that is later than the log's end
# does not stop the replay. Fails at a transaction of a user's own domain, which has no place in the order of the logs.
last_to_replay() {
    awk -v last="$applied" -v stop="$stop" -v stop_time="$stop_time" -v closed="$(tail -n 1 tmp/replayed.list)" \
        -v first_local="$FIRST_LOCAL_DOMAIN" '
        NF != 4 || $2 + 0 >= first_local + 0 { next }
        $2 == 0 && $3 + 0 <= last + 0 { foreign = 0; next }
        ($2 == 0 && $3 + 0 > stop + 0) || ($1 + 0 > stop_time + 0 && $1 + 0 <= closed + 0) { exit }
        $2 != 0 { foreign = 1; next }
        foreign { exit }
        { last = $3 }
        END { print last; exit foreign }' tmp/replayed.list
}

# Prints the offset of the listed log's first transaction after this one, or nothing.
offset_after() { awk -v number="$1" 'NF == 4 && $2 == 0 && $3 + 0 > number + 0 { print $4; exit }' tmp/replayed.list; }

# Replays the transactions after a position. They are not logged, because CREATE TABLE ... SELECT would then take two GTIDs.
replay_archive() {
    open_archive
    applied=$1 term=0
    stop_time=999999999999
    [ "$HOLDFAST_RESTORE_TO" = latest ] || stop_time=$(date -u -d "@${HOLDFAST_RESTORE_TO%???}" +%y%m%d%H%M%S)
    packet_limit=$(sql 'select @@global.max_allowed_packet')
    sql "set global max_allowed_packet = 1073741824, global gtid_slave_pos = ''; reset master"
    while next=$(next_log "$applied" "$term") && [ -n "$next" ]; do
        [ "$next" != gap ] || fail "the archive has a gap after transaction $applied; restore to an earlier time"
        read -r name pieces stop term <<END
$next
END
        for piece in $(seq -f "$name-%04g-$pieces" "$pieces"); do
            cat "$(archived "$piece")"
            release_archived "$piece"
        done | gzip -dc >replayed.bin
        list_log replayed.bin >tmp/replayed.list
        last=$(last_to_replay) || fail "the log has a transaction of another GTID domain after $last; restore to an earlier time"
        [ "$last" != "$applied" ] || break
        # A start by GTID would have to name every local domain too.
        from=$(offset_after "$applied") to=$(offset_after "$last")
        { read_log --disable-log-bin --do-domain-ids=0 --start-position="$from" ${to:+"--stop-position=$to"} replayed.bin && rm replayed.bin; } |
            client --binary-mode --max-allowed-packet=1G --skip-print-query-on-error
        [ ! -e replayed.bin ] || fail "cannot read $name"
        applied=$last
        [ "$applied" = "$stop" ] || break
    done
    sql "set global max_allowed_packet = $packet_limit"
    rm -rf requested replayed.bin
}
