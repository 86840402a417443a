# shellcheck shell=sh
# Keeps the tablespaces that a restore replays in the restored instance's own volume.
#
# The WAL record of CREATE TABLESPACE names a location, and PostgreSQL cannot map it to another. On a member's host, that is where
# the original keeps its data. So `recover` makes pg_tblspc read-only, which stops the replay at such a record. The location is then
# emptied in a private copy of the record. That means "in place": PostgreSQL accepts whatever pg_tblspc has under the tablespace's
# OID, and here that is a link into the volume.

# Offsets in a record: access/xlogrecord.h and commands/tablespace.h.
RECORD_CHECKSUM=20
RECORD_HEADER=24

# Succeeds if the replay has stopped at a new tablespace, and can now pass it.
relocate_new_tablespace() {
    stopped=$(sed -n 's|.*WAL redo at \([0-9A-F/]*\) for Tablespace/CREATE: \([0-9]*\) "/.*|\1 \2|p' recovery.log | tail -n 1)
    [ -n "$stopped" ] || return 1
    (empty_location "$(lsn "${stopped% *}")") || fail "cannot relocate the tablespace that was created at ${stopped% *}"
    location=$(tablespace_directory "${stopped#* }" "")
    mkdir -p "$location" && chmod 700 "$location" && ln -sfn "$location" "pgdata.new/pg_tblspc/${stopped#* }"
}

# A replayed DROP TABLESPACE could not remove its link.
unlink_dropped_tablespaces() {
    for link in pgdata.new/pg_tblspc/*; do
        set -- "$link"/PG_*
        [ ! -L "$link" ] || [ -e "$1" ] || rm "$link"
    done
}

# Rewrites the record at a position, and puts its segments into `wal`.
empty_location() {
    record=$1
    segment_size=$(control 'Bytes per WAL segment' pgdata.new)
    page_size=$(control 'WAL block size' pgdata.new)
    rm -rf wal/.edited && mkdir wal/.edited || return
    # Fails on a layout or a byte order that this code does not expect, before it has changed anything.
    [ "$(record_checksum)" = "$(read_number $RECORD_CHECKSUM)" ] || return
    # The data has a header of two bytes or of five, and begins with the OID.
    case $(read_bytes $RECORD_HEADER 1 | xargs) in
        255) write_byte $((RECORD_HEADER + 2 + 4)) 0 ;;
        254) write_byte $((RECORD_HEADER + 5 + 4)) 0 ;;
        *) false ;;
    esac || return
    checksum=$(record_checksum)
    for place in 0 1 2 3; do write_byte $((RECORD_CHECKSUM + place)) $((checksum >> 8 * place & 255)) || return; done
    for file in wal/.edited/*; do gzip -1 "$file" && mv "$file.gz" "wal/${file##*/}" || return; done
}

# Sets `file` and `offset` for a byte of the record. A record continues after the header of each page.
locate_byte() {
    position=$((record + $1))
    if [ $((position / page_size)) != $((record / page_size)) ]; then
        [ $((position / segment_size)) = $((record / segment_size)) ] && header=24 || header=40
        position=$((position + header))
    fi
    number=$(printf %08X%08X $((position >> 32)) $(((position & 0xFFFFFFFF) / segment_size)))
    # The replay prefers the newest timeline, and the archive to the backup's own WAL.
    name=$({ cut -d ' ' -f 1 wal/.names; ls pgdata.new/pg_wal; } | grep -Ex "[0-9A-F]{8}$number" | sort | tail -n 1)
    file=wal/.edited/$name
    offset=$((position % segment_size))
    [ ! -f "$file" ] || return 0
    read_wal "$name" >"$file" || cp "pgdata.new/pg_wal/$name" "$file"
}

# Prints a number of the record's bytes from an offset. The record is shorter than a page.
read_bytes() {
    first=$((page_size - (record + $1) % page_size))
    [ "$first" -lt "$2" ] || first=$2
    locate_byte "$1" && od -An -v -tu1 -j "$offset" -N "$first" "$file" || return
    [ "$first" = "$2" ] || { locate_byte $(($1 + first)) && od -An -v -tu1 -j "$offset" -N $(($2 - first)) "$file"; }
}

write_byte() { locate_byte "$1" && printf %b "$(printf '\\0%o' "$2")" | dd of="$file" bs=1 seek="$offset" conv=notrunc 2>/dev/null; }

read_number() { read_bytes "$1" 4 | xargs | awk '{ printf "%.0f", $1 + 256 * ($2 + 256 * ($3 + 256 * $4)) }'; }

# CRC-32C of the data, and then of the header up to the checksum.
record_checksum() {
    crc=$((0xFFFFFFFF))
    for byte in $(read_bytes $RECORD_HEADER $(($(read_number 0) - RECORD_HEADER))) $(read_bytes 0 $RECORD_CHECKSUM); do
        crc=$((crc ^ byte))
        for _ in 1 2 3 4 5 6 7 8; do crc=$((crc >> 1 ^ (crc & 1) * 0x82F63B78)); done
    done
    echo $((crc ^ 0xFFFFFFFF))
}
