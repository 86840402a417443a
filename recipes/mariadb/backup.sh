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
    if [ "$logged" != "$(cat rotated_at 2>/dev/null)" ]; then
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

# Prints LAST-BEFORE for the transactions that mariadb-binlog selects with these arguments, or nothing if there are none.
range_of_log() {
    { read_log --base64-output=decode-rows "$@" || echo failed; } | awk '
        after_position && match($0, /^#[0-9]+ .*\tGTID 0-[0-9]+-[0-9]+/) {
            last = substr($0, 1, RLENGTH)
            sub(/.*-/, "", last)
            if (first == "") first = last
        }
        { after_position = /^# at [0-9]+$/ }
        END { if ($0 == "failed") exit 1; if (last != "") printf "%020.0f-%.0f", last, first - 1 }'
}

read_log() { TZ=UTC mariadb-binlog --no-defaults --skip-gtid-strict-mode "$@"; }

put_in_spool() {
    range=$(range_of_log "$1") || return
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

# Replays the transactions after a position. They are not logged, because CREATE TABLE ... SELECT would then take two GTIDs.
replay_archive() {
    open_archive
    applied=$1 term=0
    stop_time=
    [ "$HOLDFAST_RESTORE_TO" = latest ] || stop_time=$(date -u -d "@$((${HOLDFAST_RESTORE_TO%???} + 1))" '+%F %T')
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
        set -- --start-position="0-1-$applied" --stop-position="0-1-$stop" ${stop_time:+"--stop-datetime=$stop_time"} replayed.bin
        range=$(range_of_log "$@")
        { read_log --disable-log-bin "$@" && rm replayed.bin; } | client --binary-mode --max-allowed-packet=1G --skip-print-query-on-error
        [ ! -e replayed.bin ] || fail "cannot read $name"
        [ -z "$range" ] || applied=$(echo "${range%-*}" | sed 's/^0*//')
        [ "$applied" != "$stop" ] || continue
        [ "$HOLDFAST_RESTORE_TO" != latest ] || fail "the replay of $name has ended before transaction $stop"
        break
    done
    sql "set global max_allowed_packet = $packet_limit"
    rm -rf requested
}
