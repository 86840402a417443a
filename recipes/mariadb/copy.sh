# shellcheck shell=sh
# Physical copies of a replica, for a member that has to be rebuilt.
#
# mariadb-backup reads the source's files, so it runs there. The two members communicate through files in the source's directory
# `copies`, which the receiver writes and reads with SQL. A copy therefore has the authentication and the TLS of replication.
#
#   ID.request    the receiver asks for a copy
#   ID.N          piece N of the stream; the next one is written once the receiver has created ID.N.read
#   ID.end        the number of pieces, or `failed`
#
# The source is never the primary. A backup waits for all commits, and those of a primary may be waiting for the receiver.

COPY_PIECE_SIZE=8M
# How many times either side waits 20 ms for the other.
COPY_PATIENCE=15000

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
    { stream_files && touch "$1.streamed"; } | split -b $COPY_PIECE_SIZE -a 9 --filter="sh \"\$HOLDFAST_FILES/run.sh\" send_piece $1" &&
        [ -e "$1.streamed" ] || echo failed >"$1.pieces"
    chmod 644 "$1.pieces"
    mv "$1.pieces" "$1.end"
    await_file "$1.end.read" || true
    rm -f "$1".*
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
    for _ in $(seq $COPY_PATIENCE); do
        [ ! -e "$1" ] || return 0
        sleep 0.02
    done
    return 1
}

# Succeeds if the data of some replica has replaced this member's.
copy_any_replica() {
    while read -r instance source_host source_port; do
        [ "${instance:-$HOLDFAST_INSTANCE}" != "$HOLDFAST_INSTANCE" ] || continue
        # In a shell of its own, every failed command ends the attempt.
        ! sh "$HOLDFAST_FILES/run.sh" copy_replica "$source_host" "$source_port" </dev/null || return 0
    done <"$HOLDFAST_FILES/members"
    return 1
}

# Runs a statement on the source. Prints a value as it is, and a line break.
on_source() {
    on_member "$source_host" "$source_port" mariadb --init-command="$SESSION" --connect-timeout=2 --default-character-set=binary -B -r "$@"
}

source_file() { printf "concat(@@datadir, '../copies/%s.%s')" "$copy" "$1"; }

# INTO DUMPFILE takes no expression.
create_on_source() { on_source -e "select '' into dumpfile $(quoted "$source_directory../copies/$copy.$1")"; }

# The arguments are the host and the port of another member.
copy_replica() {
    source_host=$1 source_port=$2 copy=$HOLDFAST_INSTANCE-$(date +%s)
    choose_password
    on_source -e 'show slave status\G' 2>/dev/null | awk -v host="$PRIMARY_HOST" '{ status[$1] = $2 }
        END { exit !(status["Master_Host:"] == host && status["Slave_IO_Running:"] status["Slave_SQL_Running:"] == "YesYes") }'
    source_directory=$(on_source -N -e 'select @@datadir')
    create_on_source request
    echo "copying the files of the replica at $source_host:$source_port"
    rm -rf db.new copy.received
    mkdir -m 700 db.new
    { receive_pieces && touch copy.received; } | mbstream -x -C db.new
    rm copy.received
    install_files
    create_accounts
    # shellcheck disable=SC2154 # `install_files` sets it.
    sql "reset master; set global gtid_slave_pos = '$position'"
    finish_data
}

receive_pieces() {
    number=0 waited=0
    while [ $waited -lt $COPY_PATIENCE ]; do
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
            waited=$((waited + 5))
        fi
    done
    return 1
}
