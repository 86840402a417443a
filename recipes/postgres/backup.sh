# shellcheck shell=sh
# Base backups, continuous archiving, and restores to a time.
#
# An archived file is named NAME-ID. The ID is the checksum of its timeline's history, because two promotions in a row can
# choose the same timeline number, and the archive keeps the first file of each name. An upgrade starts again at the first
# timeline, so its names begin with `vMAJOR.`, which sorts after all earlier ones.

archive_prefix() { cat "${1:-pgdata}/holdfast_archive_prefix" 2>/dev/null || true; }

history_id() { if [ -e "$1" ]; then cksum <"$1" | cut -d ' ' -f 1; else echo 0; fi; }

# The server's archive_command: PATH NAME
archive() {
    case $2 in *.backup | *.partial) return 0 ;; esac
    read -r spool <"$HOLDFAST_FILES/spool"
    [ -n "$spool" ] || return 0
    for _ in $(seq 100); do [ -e promoting ] || break; sleep 0.05; done
    [ ! -e promoting ] || fail "the timeline's history is not complete yet"
    history=$(printf %.8s "$2").history
    id=$(history_id "pgdata/pg_wal/$history")
    mkdir -p "$spool"
    # It may be older than the archive.
    if [ "$id" != 0 ] && [ "$(cat archived_history 2>/dev/null)" != "$id" ]; then
        put_in_spool "pgdata/pg_wal/$history" "$history-$id"
        echo "$id" >archived_history
    fi
    [ "$2" = "$history" ] || put_in_spool "pgdata/$1" "$2-$id"
}

# The signal that stops the instance reaches the server's archiver too, which then leaves the last segments behind.
archive_rest() {
    for ready in pgdata/pg_wal/archive_status/*.ready; do
        name=${ready##*/}
        [ ! -e "$ready" ] || [ -e incomplete ] || archive "pg_wal/${name%.ready}" "${name%.ready}"
    done
}

put_in_spool() {
    name_in_spool=$(archive_prefix)$2
    gzip -1 -c "$1" >"$spool/.new"
    # The header records when the file was last written. BusyBox's gzip leaves that field zero.
    written=$(date -r "$1" +%s)
    printf %b "$(for bits in 0 8 16 24; do printf '\\0%o' $((written >> bits & 255)); done)" |
        dd of="$spool/.new" bs=1 seek=4 conv=notrunc 2>/dev/null
    sync "$spool/.new"
    mv "$spool/.new" "$spool/$name_in_spool"
    sync "$spool"
}

# A backup is an uncompressed tar stream of the data directory, with its WAL. With tablespaces, it holds one tar file for each.
dump() {
    read -r spool <"$HOLDFAST_FILES/spool"
    if [ -n "$spool" ]; then
        [ "$(sql 'show archive_mode')" = always ] || echo "waiting for the restart that enables archiving"
        until [ "$(sql 'show archive_mode')" = always ]; do sleep 1; done
        echo "archive_from=$(archive_prefix)$(control "Latest checkpoint's REDO WAL file")"
    fi
    rm -rf dump dumped
    tablespaces=$(list_tablespaces "$LOCAL")
    [ -z "$tablespaces" ] || { dump_with_tablespaces; return; }
    # The WAL comes last in the stream. The session's slot keeps it until then.
    # shellcheck disable=SC2016 # The shell of psql expands it.
    psql -XAtq -v ON_ERROR_STOP=1 -o /dev/null -d "$LOCAL $SESSION replication=database" \
        -c "select pg_create_physical_replication_slot('holdfast_backup_$$', true, true)" -c '\! sh "$HOLDFAST_FILES/run.sh" stream_base'
    rm dumped 2>/dev/null
}

stream_base() {
    pg_basebackup -d "$LOCAL user=postgres" -D - --format tar --wal-method fetch --checkpoint fast --no-manifest >"$HOLDFAST_BACKUP_FILE"
    touch dumped
}

# pg_basebackup writes several tablespaces only to a directory.
dump_with_tablespaces() {
    trap 'rm -rf dump' EXIT
    pg_basebackup -d "$LOCAL user=postgres" -D dump --format tar --checkpoint fast --no-manifest --no-sync
    tar -C dump -cf - . >"$HOLDFAST_BACKUP_FILE"
}

load() {
    [ ! -d pgdata ] || return 0
    accept_config
    [ ! -d pgdata.new/pg_tblspc ] || chmod 700 pgdata.new/pg_tblspc
    erase pgdata.new
    mkdir -m 700 pgdata.new
    if [ -p "$HOLDFAST_BACKUP_FILE" ] || [ "$(od -An -N2 -tx1 "$HOLDFAST_BACKUP_FILE" | tr -d ' ')" != 1f8b ]; then
        # Only GNU tar reads that variable.
        { TAR_OPTIONS='--blocking-factor=1024 --read-full-records' tar -xf - -C pgdata.new; cat >/dev/null; } <"$HOLDFAST_BACKUP_FILE"
        check_complete
    else
        # The example file postgres.toml of earlier releases wrote only base.tar.gz.
        tar -xzf "$HOLDFAST_BACKUP_FILE" -C pgdata.new
    fi
    unpack_members
    chmod 700 pgdata.new
    for directory in pgdata.new/pg_tblspc/*; do
        # shellcheck disable=SC2015 # Either failure is meant.
        [ -d "$directory" ] && [ ! -L "$directory" ] || continue
        location=$(tablespace_directory "${directory##*/}" "")
        mkdir -p "${location%/*}"
        mv "$directory" "$location"
        ln -s "$location" "$directory"
    done
    rm -f pgdata.new/tablespace_map
    adopt_version pgdata.new
    [ "$(cat pgdata.new/PG_VERSION)" = "$(major_version)" ] ||
        fail "the backup is of PostgreSQL $(cat pgdata.new/PG_VERSION), but the programs are of $(major_version)"
    rm -rf wal pgdata.new/standby.signal
    mkdir wal
    touch wal/.names
    if [ -n "${HOLDFAST_RESTORE_TO:-}" ]; then replay_archive; else recover || fail "the replay has failed"; fi
    rm -rf wal requested
    unlink_dropped_tablespaces
    check_prepared_transactions
    # The copy is a database of its own, with the passwords of its own secrets.
    rm -f pgdata.new/holdfast_following
    touch pgdata.new/holdfast_new
    sync -f pgdata.new
    install
    fence
}

# A restore drill reads every row, which verifies the checksums of their pages.
check() {
    pg_dumpall -d "$LOCAL $SESSION" >/dev/null
    sql "select 'read all rows of ' || count(*) || ' databases (' || pg_size_pretty(sum(pg_database_size(oid))) || ')'
        from pg_database where not datistemplate"
}

# Before version 3 of this recipe, a backup held base.tar.gz, pg_wal.tar.gz and an OID.tar.gz for each tablespace.
unpack_members() {
    for member in pgdata.new/base.tar* pgdata.new/pg_wal.tar* pgdata.new/[0-9]*.tar*; do
        [ -e "$member" ] || continue
        name=$(basename "${member%%.tar*}")
        case $name in
            base) directory=pgdata.new ;;
            pg_wal) directory=pgdata.new/pg_wal ;;
            *) directory=pgdata.new/pg_tblspc/$name && rm -rf "$directory" ;;
        esac
        mkdir -p "$directory"
        chmod 700 "$directory"
        tar -xf "$member" -C "$directory"
        rm "$member"
    done
}

last_term() { printf '%s\n' "$1" | awk '/^# Promoted/ { term = $NF } END { print term + 0 }'; }

# Lists the archived files of the newest timeline that descends from the backup, and of its ancestors, in `wal/.names`. Each line has
# the name that the server asks for, and that in the archive.
select_lineage() {
    base=$(cat /dev/null "$(history_file pgdata.new)" 2>/dev/null) || true
    newest=$base
    own=$(archive_prefix pgdata.new)
    histories=$(archived_names | grep "^${own}[0-9].*\.history-") || true
    for file in $histories; do
        history=$(gzip -dc <"$(archived "$file")")
        case $history in
            "$newest"*) newest=$history ;;
            "$base"*) [ "$(last_term "$history")" -le "$(last_term "$newest")" ] || newest=$history ;;
        esac
    done
    ids=0
    for file in pgdata.new/pg_wal/*.history; do ids="$ids $(history_id "$file")"; done
    for file in $histories; do
        case $newest in "$(gzip -dc <"$(archived "$file")")"*) ids="$ids ${file##*-}" ;; esac
    done
    archived_names | grep "^${own}[0-9]" |
        awk -F - -v ids=" $ids " -v start=$((${#own} + 1)) 'index(ids, " " $2 " ") { print substr($1, start), $0 }' >wal/.names
}

archived_as() { awk -v name="$1" '$1 "" == name "" { print $2; found = 1; exit } END { exit !found }' wal/.names; }

# Prints a file of the WAL. One in `wal` has been edited (relocate.sh).
read_wal() {
    [ ! -f "wal/$1" ] || { gzip -dc <"wal/$1"; return; }
    archived_name=$(archived_as "$1") || return
    gzip -dc <"$(archived "$archived_name")" && release_archived "$archived_name"
}

# The server's restore_command: NAME PATH. The next segments are fetched while it replays this one.
restore_wal() {
    # shellcheck disable=SC2013 # The names have no spaces.
    case $1 in *.history) ;; *) for next in $(grep -A 3 "^$1 " wal/.names | cut -d ' ' -f 2); do request_archived "$next"; done ;; esac
    read_wal "$1" >"pgdata.new/$2" || { rm -f "pgdata.new/$2"; exit 1; }
    echo "$1" >>wal/.restored
}

# Prints the time in the header of an archived file, in seconds.
written_at() { od -An -j4 -N4 -tu4 "$(archived "$1")" | tr -d ' '; }

utc() { date -u -d "@$1" '+%F %T'; }

# Prints when the data of the first upgrade after the backup was promoted, if there was one. That began its second timeline.
upgraded_at() {
    for file in $(later_versions | grep '\.00000002\.history-'); do written_at "$file"; done | sort -n | head -n 1
}

later_versions() { archived_names | grep ^v | grep -v "^${own}[0-9]"; }

replay_archive() {
    open_archive
    select_lineage
    timeline=$(cut -d ' ' -f 1 wal/.names | sed -n 's/\.history$//p' | tail -n 1)
    set -- -c "recovery_target_timeline=$([ -z "$timeline" ] && echo latest || echo $((0x$timeline)))"
    last=$(cut -d ' ' -f 1 wal/.names | grep -Ex '[0-9A-F]{24}' | tail -n 1) || true
    # Just after a promotion, the backup's own WAL can be on a later timeline than all that the archive has.
    newest=$(cd pgdata.new/pg_wal && printf '%s\n' * "$last" | grep -Ex '[0-9A-F]{24}' | sort | tail -n 1)
    if [ "$HOLDFAST_RESTORE_TO" != latest ]; then
        time=$(date -u -d "@${HOLDFAST_RESTORE_TO%???}" '+%Y-%m-%d %H:%M:%S').${HOLDFAST_RESTORE_TO#"${HOLDFAST_RESTORE_TO%???}"}999+00
        ! recover "$@" -c "recovery_target_time=$time" -c recovery_target_action=promote || return 0
        grep -q 'recovery ended before configured recovery target' recovery.log || fail "the replay has failed"
        # The last segment may have been uploaded long after it was closed, with later ones still waiting.
        closed=$([ -z "$last" ] || written_at "$(archived_as "$last")")
        upgraded=$(upgraded_at)
        if [ -n "$upgraded" ] && [ "${closed:-0}" -le "$upgraded" ]; then
            # Nothing was committed between the end of this WAL and the promotion of the upgraded data.
            [ "${HOLDFAST_RESTORE_TO%???}" -lt "$upgraded" ] ||
                fail "the database was upgraded after this backup; restore to $(utc $((upgraded - 1))), or to a time after the next backup"
        elif [ -n "$closed" ] && [ "$closed" -lt "${HOLDFAST_RESTORE_TO%???}" ]; then
            fail "the archive ends at $(utc "$closed"); restore to that time, or to \`latest\`"
        fi
    fi
    if [ "$HOLDFAST_RESTORE_TO" = latest ] && later_versions >/dev/null; then
        fail "the database was upgraded after this backup; restore a later backup, or to a time before the upgrade"
    fi
    recover "$@" || fail "the replay has failed"
    # Replay ends quietly at the first missing segment.
    [ -z "$last" ] || [ "$last" != "$newest" ] || grep -qx "$last" wal/.restored 2>/dev/null ||
        fail "the archive has a gap after $(grep -v history wal/.restored | sort | tail -n 1); restore to an earlier time"
}

# Replay stops where the WAL needs higher limits than it was started with. It has recorded them in pg_control by then. It also
# stops at each new tablespace (relocate.sh). The copy's subscriptions are disabled, since they would take changes from the original.
recover() {
    while :; do
        limits=$(standby_limits pgdata.new)
        touch pgdata.new/recovery.signal
        chmod 500 pgdata.new/pg_tblspc
        # shellcheck disable=SC2046 # one word per option
        # shellcheck disable=SC2016 # The server's shell expands it.
        echo 'update pg_catalog.pg_subscription set subenabled = false' | postgres --single -D pgdata.new -c config_file="$HOLDFAST_DATA/config/postgresql.conf" \
            $(echo "$limits" | limit_options) -c hot_standby=off -c archive_mode=off -c lc_messages=C -c log_min_messages=log \
            -c log_error_verbosity=default -c synchronous_commit=local -c default_transaction_read_only=off -c exit_on_error=on \
            -c 'restore_command=sh "$HOLDFAST_FILES/run.sh" restore_wal %f %p' \
            "$@" template1 >recovery.log 2>&1 && status=0 || status=$?
        chmod 700 pgdata.new/pg_tblspc
        if [ "$status" != 0 ] && relocate_new_tablespace; then continue; fi
        grep -v 'restored log file' recovery.log | tail -n 10
        if [ "$status" = 0 ] || [ "$(standby_limits pgdata.new)" = "$limits" ]; then return "$status"; fi
    done
}

check_prepared_transactions() {
    prepared=$(find pgdata.new/pg_twophase -type f | wc -l)
    read -r _ _ _ allowed _ <config/limits
    [ "$prepared" -le "$allowed" ] ||
        fail "it has prepared transactions; restore it with a --file that sets max_prepared_transactions to at least $prepared"
}
