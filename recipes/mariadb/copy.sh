# shellcheck shell=sh
# Physical copies of another member, for one that is new or has to be rebuilt.
#
# mariadb-backup reads the source's files, so it runs there. The two members communicate through files in the source's directory
# `copies`, which the receiver writes and reads with SQL. A copy therefore has the authentication and the TLS of replication.
#
#   ID.request    the receiver asks for a copy
#   ID.N          piece N of the stream; the next one is written once the receiver has created ID.N.read
#   ID.end        the number of pieces, or `failed`
#
# A replica is the better source, because a backup blocks commits at its end.

COPY_PIECE_SIZE=8M
# How many times the source waits 20 ms for the receiver.
SOURCE_PATIENCE=1500
# How many times the receiver waits 100 ms for a piece. The source may first have to finish another backup.
RECEIVER_PATIENCE=36000

keep_sending_copies() {
    rm -rf copies
    mkdir -m 700 copies
    while sleep 0.5; do
        for request in copies/*.request; do
            [ -e "$request" ] || continue
            rm "$request"
            sh "$HOLDFAST_FILES/run.sh" send_copy "${request%.request}" &
        done
    done
}

# The argument is the prefix of the copy's files.
send_copy() {
    echo 0 >"$1.pieces"
    # LOAD_FILE reads only files that everyone may read.
    umask 022
    while sleep 0.5 && [ -e "$1.pieces" ]; do release_waiting_commits || true; done >/dev/null 2>&1 &
    { stream_files && touch "$1.streamed"; } | split -b $COPY_PIECE_SIZE -a 9 --filter="sh \"\$HOLDFAST_FILES/run.sh\" send_piece $1" &&
        [ -e "$1.streamed" ] || echo failed >"$1.pieces"
    chmod 644 "$1.pieces"
    mv "$1.pieces" "$1.end"
    await_file "$1.end.read" || true
    rm -f "$1".*
}

# A backup waits for all commits, and on a primary without a replica those wait for the receiver. Their clients are disconnected,
# and so see no success.
release_waiting_commits() {
    [ "$(sql "select exists (select 1 from information_schema.processlist where $AWAITS_REPLICA)
        and exists (select 1 from information_schema.processlist where info like 'BACKUP STAGE BLOCK%')
        and (select variable_value from information_schema.global_status where variable_name = 'rpl_semi_sync_master_clients') = 0")" = 1 ] ||
        return 0
    disconnect "($IS_CLIENT) or $AWAITS_REPLICA"
}

send_piece() {
    read -r number <"$1.pieces"
    cat >"$1.new"
    [ "$number" = 0 ] || await_file "$1.$((number - 1)).read"
    rm -f "$1.$((number - 1))" "$1.$((number - 1)).read"
    mv "$1.new" "$1.$number"
    echo $((number + 1)) >"$1.pieces"
}

await_file() {
    for _ in $(seq $SOURCE_PATIENCE); do
        [ ! -e "$1" ] || return 0
        sleep 0.02
    done
    return 1
}

# Succeeds if another member's files have replaced this member's.
copy_any_member() {
    while read -r instance source_host source_port; do
        [ "${instance:-$HOLDFAST_INSTANCE}" != "$HOLDFAST_INSTANCE" ] || continue
        ! is_linked_replica </dev/null || ! try_copy || return 0
    done <"$HOLDFAST_FILES/members"
    source_host=$PRIMARY_HOST source_port=$PRIMARY_PORT
    try_copy
}

is_linked_replica() {
    on_source -e 'show slave status\G' 2>/dev/null | awk -v host="$PRIMARY_HOST" '{ status[$1] = $2 }
        END { exit !(status["Master_Host:"] == host && status["Slave_IO_Running:"] status["Slave_SQL_Running:"] == "YesYes") }'
}

# In a shell of its own, every failed command ends the attempt.
try_copy() { sh "$HOLDFAST_FILES/run.sh" copy_member "$source_host" "$source_port" </dev/null; }

# Runs a statement on the source. Prints a value as it is, and a line break.
on_source() {
    on_member "$source_host" "$source_port" mariadb --init-command="$SESSION" --connect-timeout=2 --default-character-set=binary -B -r "$@"
}

source_file() { printf "concat(@@datadir, '../copies/%s.%s')" "$copy" "$1"; }

# INTO DUMPFILE takes no expression.
create_on_source() { on_source -e "select '' into dumpfile $(quoted "$source_directory../copies/$copy.$1")"; }

# The arguments are the host and the port of another member.
copy_member() {
    source_host=$1 source_port=$2 copy=$HOLDFAST_INSTANCE-$(date +%s)
    choose_password
    source_directory=$(on_source -N -e 'select @@datadir')
    create_on_source request
    echo "copying the files of the member at $source_host:$source_port"
    rm -rf db.new copy.received
    mkdir -m 700 db.new
    { receive_pieces && touch copy.received; } | mbstream -x -C db.new
    rm copy.received
    install_files
    create_accounts
    suspend_events
    # shellcheck disable=SC2154 # `install_files` sets it.
    sql "reset master; set global gtid_slave_pos = '$position'"
    finish_data
}

receive_pieces() {
    number=0 waited=0
    while [ $waited -lt $RECEIVER_PATIENCE ]; do
        # The end is read first, so that it cannot be newer than the piece.
        end=$(on_source -N -e "select load_file($(source_file end))") || return
        [ "$end" != failed ] || { create_on_source end.read; return 1; }
        [ "$end" != $number ] || { create_on_source end.read; return; }
        on_source -N -e "select ifnull(load_file($(source_file $number)), '')" >copy.piece || return
        if [ "$(wc -c <copy.piece)" -gt 1 ]; then
            create_on_source $number.read && head -c -1 copy.piece && rm copy.piece || return
            number=$((number + 1)) waited=0
        else
            sleep 0.1
            waited=$((waited + 1))
        fi
    done
    return 1
}
