# shellcheck shell=sh
# The hooks that create or replace a member's data from another server.

bootstrap() {
    [ ! -d pgdata ] || return 0
    accept_config
    if [ -n "$PARAMETER_SOURCE" ]; then
        adopt_password "$(source_address)"
        query "$(source_address)" "$(slot_statements "$(source_slot)")" >/dev/null
        fetch "$(source_address)"
        adopt_version pgdata.new
        [ "$(cat pgdata.new/PG_VERSION)" = "$(major_version)" ] ||
            fail "the source is PostgreSQL $(cat pgdata.new/PG_VERSION), but the programs are of $(major_version)"
        : >pgdata.new/postgresql.auto.conf
        echo "$PARAMETER_SOURCE" >pgdata.new/holdfast_following
    else
        [ "$(major_version)" = "${HOLDFAST_TARGET_DATA_VERSION:-$(major_version)}" ] ||
            fail "PostgreSQL $HOLDFAST_TARGET_DATA_VERSION is not installed, or not in \`bin\`"
        erase pgdata.new
        set --
        while IFS= read -r argument; do [ -z "$argument" ] || set -- "$@" "$argument"; done <<END
$PARAMETER_INITDB
END
        initdb -D pgdata.new -U postgres --auth trust --data-checksums -E UTF8 --no-instructions "$@"
        touch pgdata.new/holdfast_new
        # It follows the locale. Only new databases get it, because stored vectors depend on it.
        grep '^default_text_search_config' pgdata.new/postgresql.conf >pgdata.new/holdfast_initdb.conf || true
    fi
    install
    fence
}

install() {
    sync pgdata.new
    mv pgdata.new pgdata
    sync .
}

follow() {
    [ -d config ] || accept_config
    discard_upgrade
    use_version "${HOLDFAST_DATA_VERSION:-$data_major}"
    adopt_password "$PRIMARY"
    facts=$(primary_sql "$(slot_statements "$SLOT")
        select 'facts', system_identifier, (select min(substr(name, 9)) from pg_ls_waldir() where length(name) = 24)
        from pg_control_system();
        select pg_read_file('pg_wal/' || name) from pg_ls_dir('pg_wal') as name where name like '%.history'
        order by name desc limit 1")
    facts=${facts#*facts|}
    theirs=$(printf '%s\n' "$facts" | sed 1d)
    oldest=$(printf '%s\n' "$facts" | sed -n '1s/.*|//p')
    if [ -e incomplete ] || [ ! -d pgdata ]; then copy "$(cat incomplete 2>/dev/null)"; return; fi
    [ "$data_major" = "${HOLDFAST_DATA_VERSION:-$data_major}" ] || { copy keep; return; }
    [ "$HOLDFAST_TAIL" = unacknowledged ] && tail=discard || tail=keep
    [ -z "$(missing_tablespaces)" ] || { copy "$tail"; return; }
    learn_source "$PRIMARY"
    [ "$(cat upstream)" != "$PRIMARY" ] || [ -z "$(streamed_position "$PRIMARY")" ] || return 0
    fence
    [ "${facts%%|*}" = "$(control 'Database system identifier')" ] || { copy keep; return; }
    mine=$(cat /dev/null "$(history_file)" 2>/dev/null) || true
    case $theirs in "$mine"*) ;; *) copy "$tail"; return ;; esac

    # Where the primary left this member's timeline, if it did.
    fork=$(printf '%s\n' "${theirs#"$mine"}" | awk '/^[0-9]/ { print $2; exit }')
    replayed=$(replayed_position "${fork:-FFFFFFFF/0}")
    [ -z "$fork" ] && common=$replayed || common=$(lsn "$fork")
    [ "$common" -lt "$replayed" ] || { common=$replayed tail=discard; }
    if [ "$common" -lt "$(segment_start "$oldest")" ] || [ "$tail" = keep ]; then
        copy "$tail"
    elif [ "$common" -lt "$replayed" ]; then
        rewind
    else
        set_upstream "$PRIMARY"
    fi
}

# Only replayed WAL counts, since the rest may be part of a record. Replay pauses when streaming ends.
replayed_position() {
    replay="select pg_last_wal_replay_lsn() - '0/0'"
    if position=$(sql "$replay where (pg_last_wal_receive_lsn() > '$1') is not true" 2>/dev/null) && [ -n "$position" ]; then
        echo "$position"
    elif [ "$(server_state)" = rejecting ]; then
        cat fenced_at
    else
        sleep 0.5
        fence
        sql "$replay"
    fi
}

# The argument is `keep` if the data may have commits that the primary lacks.
take_offline() {
    set_upstream ""
    echo "$1" >incomplete
    sync incomplete .
    stop_server
}

# A rewound server needs WAL from the primary before it is consistent and accepts connections.
bring_online() {
    rm -f led
    set_upstream "$PRIMARY"
    until [ "$(server_state)" = accepting ]; do sleep 0.1; done
    rm incomplete
}

rewind() {
    # Until the primary's first checkpoint, pg_rewind mistakes its timeline.
    primary_sql checkpoint
    take_offline discard
    pg_rewind --target-pgdata pgdata --source-server "$PRIMARY $SESSION"
    [ -e pgdata/backup_label ] || fail "pg_rewind changed nothing; the next attempt copies the primary"
    bring_online
}

# The old data stays until the copy is complete.
copy() {
    echo "copying the primary at $PRIMARY_HOST:$PRIMARY_PORT"
    fetch "$PRIMARY"
    take_offline "$1"
    if [ "$1" = keep ] && [ -d pgdata ]; then
        set_aside "it may have commits that the primary lacks"
    fi
    take_offline discard
    rm -f new_tablespaces
    erase pgdata
    install
    bring_online
}

set_aside() {
    aside=aside/$(date -u +%Y%m%dT%H%M%SZ)
    echo "setting the old data aside in $HOLDFAST_DATA/$aside, because $1"
    mkdir -p aside
    touch pgdata
    mv pgdata "$aside"
}

list_tablespaces() {
    query "$1" "select oid || ' ' || pg_tablespace_location(oid) from pg_tablespace where pg_tablespace_location(oid) like '/%'"
}

# Replay ends a standby at a CREATE TABLESPACE whose location this host lacks. If that cannot be created, the server stays down
# until it exists, or until `follow` has copied the primary, which puts the tablespace into the volume.
create_new_tablespaces() {
    for timeline in $(wal_timelines); do
        dump_wal "$timeline" --rmgr=Tablespace | sed -n 's|.* desc: CREATE [0-9]* "\(/.*\)"$|\1|p'
    done >new_tablespaces
    while IFS= read -r location; do mkdir -p "$location" || true; done <new_tablespaces
}

# The server changes a location's mode too, which only its owner may do.
missing_tablespaces() {
    [ -s new_tablespaces ] || return 0
    while IFS= read -r location; do chmod 700 "$location" 2>/dev/null || printf '%s\n' "$location"; done <new_tablespaces
}

require_tablespaces() {
    missing=$(missing_tablespaces)
    [ -z "$missing" ] || fail "cannot replay CREATE TABLESPACE until it has copied the primary, or until it owns $missing"
}

tablespace_mapping() { echo "$(echo "$1" | sed 's/=/\\=/g')=$(echo "$2" | sed 's/=/\\=/g')"; }

# Copies a server to pgdata.new.
fetch() {
    server=$1
    erase pgdata.new
    tablespaces=$(list_tablespaces "$server")
    set --
    while read -r oid location; do
        [ -n "$oid" ] || continue
        target=$(tablespace_directory "$oid" "${location%/holdfast-*}")
        set -- "$@" --tablespace-mapping "$(tablespace_mapping "$location" "$target")"
    done <<END
$tablespaces
END
    pg_basebackup -d "$server user=postgres" -D pgdata.new --checkpoint fast --no-manifest --progress "$@"
}

# Prints a new directory for a tablespace: below its own location if this host has that, and otherwise in the volume. The old
# copy may still be needed, so each has a name of its own.
tablespace_directory() {
    parent=$HOLDFAST_DATA/tablespaces/$1
    case $2 in
        "" | */tablespaces/"$1") ;;
        *) [ ! -w "$2" ] || parent=$2 ;;
    esac
    echo "$parent/holdfast-$HOLDFAST_INSTANCE-$(date +%s)-$$"
}

# Removes a data directory with its tablespaces. Of a location that the recipe has not created, it removes only the data. An
# upgraded copy shares its locations with the old data, so only the directory of this version goes.
erase() {
    erased_major=$(cat "$1/PG_VERSION" 2>/dev/null) || erased_major=
    for link in "$1"/pg_tblspc/*; do
        [ -L "$link" ] || continue
        location=$(readlink "$link")
        case $location in
            */holdfast-"$HOLDFAST_INSTANCE"-*)
                [ "$1" != pgdata.new ] || rm -rf "$location"
                rm -rf "$location/PG_${erased_major}_"*
                rmdir "$location" 2>/dev/null || true
                ;;
            # An interrupted copy or rewind may have linked to the primary's.
            */holdfast-[0-9]*) ;;
            *) [ "$1" = pgdata.new ] || rm -rf "$location/PG_${erased_major}_"* ;;
        esac
    done
    rm -rf "$1"
}

expire_discarded_data() {
    [ -d aside ] || return 0
    find aside -mindepth 1 -maxdepth 1 -mmin +$((${PARAMETER_KEEP_DISCARDED_DAYS:-7} * 24 * 60)) | while read -r directory; do
        echo "removing $directory, which was set aside"
        erase "$directory"
    done
}
