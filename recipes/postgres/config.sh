# shellcheck shell=sh disable=SC2153 # server.sh sets SLOT
# The server's configuration. It reads only what `accept_config` has checked, so no setting can keep a member from being fenced.

# A standby must have at least its primary's values of these. A line of five numbers stands for them, in pg_control's order.
LIMITS="max_connections max_worker_processes max_wal_senders max_prepared_transactions max_locks_per_transaction"

limit_options() { awk -v names="$LIMITS" '{ split(names, name); for (i = 1; i <= NF; i++) print "-c", name[i] "=" $i }'; }

# Prints the higher of the configured limits and those of the primary whose WAL the data has last replayed.
standby_limits() {
    { cat config/limits; control 'max_[a-z_]* setting' "${1:-pgdata}"; } |
        awk 'NR == 1 { split($0, limit); next } $1 > limit[NR - 1] { limit[NR - 1] = $1 }
            END { print limit[1], limit[2], limit[3], limit[4], limit[5] }'
}

must_lower_limits() {
    cat config/limits limits | awk 'NR == 1 { split($0, wanted); next } { for (i = 1; i <= NF; i++) if ($i > wanted[i]) found = 1 }
        END { exit !found }'
}

major_version() { postgres --version | sed 's/^[^0-9]*\([0-9]*\).*/\1/'; }

# Writes postgresql.conf and pg_hba.conf into a directory.
write_config() {
    major=$(major_version)
    read -r spool <"$HOLDFAST_FILES/spool"
    {
        cat <<END
max_connections = 100
max_wal_senders = 20
max_replication_slots = 40
wal_keep_size = 1GB
max_slot_wal_keep_size = 8GB
# A primary that shuts down waits this long for an unreachable standby.
wal_sender_timeout = 5s
wal_receiver_timeout = 10s
wal_retrieve_retry_interval = 200ms
END
        [ -z "$spool" ] || echo "archive_timeout = 30s"
        if [ "$major" -ge 17 ] && printf '%s\n' "$PARAMETER_SETTINGS" | grep -qix 'wal_level logical'; then
            printf '%s\n' "sync_replication_slots = on" "hot_standby_feedback = on"
        fi
        echo "include_if_exists '$HOLDFAST_DATA/altered.conf'"
        printf '%s\n' "$PARAMETER_SETTINGS" | sed "/^\$/d; s/['\\\\]/&&/g; s/ / = '/; s/\$/'/"
        # After a crash the instance exits, and Holdfast decides who is primary. pg_rewind needs the hints in the WAL.
        printf '%s\n' "restart_after_crash = off" "wal_log_hints = on" "ident_file = '/dev/null'"
        [ "$major" -lt 17 ] || echo "allow_alter_system = off"
        # Subscriptions and scheduled jobs would act on other systems.
        [ -z "${HOLDFAST_DRILL:-}" ] || printf '%s\n' "max_worker_processes = 0" "max_logical_replication_workers = 0"
        # Every member archives, so that a segment survives the loss of the primary's spool.
        [ -z "$spool" ] || printf '%s\n' "archive_mode = always" \
            "archive_command = 'sh \"\$HOLDFAST_FILES/run.sh\" archive %p %f'"
        [ -z "${TLS_CERTIFICATE:-}" ] || printf '%s\n' "ssl = on" "ssl_cert_file = '$TLS_CERTIFICATE'" \
            "ssl_key_file = '$TLS_KEY'" "ssl_ca_file = '${TLS_CA:-}'"
    } >"$1/postgresql.conf"
    access_rules >"$1/pg_hba.conf"
}

# Prints the addresses from which `postgres` may always log in. If a line of `hba` names it, they are only those of the group.
superuser_addresses() {
    if ! printf '%s\n' "$PARAMETER_HBA" | awk '{ print "," $3 "," }' | grep -Eq ',"?postgres"?,'; then
        echo all
        return
    fi
    echo samehost
    { sed 's/^[^ ]* //; s/:[0-9]*$//' "$HOLDFAST_FILES/members"; cut -d ' ' -f 1 "$HOLDFAST_FILES/poolers"; } |
        while read -r host; do
            [ -z "$host" ] || getent ahosts "$host" | awk '{ print $1 ($1 ~ /:/ ? "/128" : "/32") }'
        done | sort -u
}

# The method `md5` uses SCRAM, except for the roles of an adopted server that still have MD5 passwords.
access_rules() {
    kind=host${TLS_CERTIFICATE:+ssl}
    printf '%s\n' "local all postgres trust" "local replication postgres trust"
    for address in $(superuser_addresses); do
        printf '%s\n' "$kind all postgres $address md5" "$kind replication postgres $address md5"
    done
    # A line of the type `host` would accept plaintext too.
    [ -z "${HOLDFAST_TLS_IDENTITY:-}" ] || printf '%s\n' "hostnossl all all all reject" "hostnossl replication all all reject"
    printf '%s\n' "${PARAMETER_HBA:-$kind all all all md5}"
}

check_parameters() {
    case $PARAMETER_KEEP_DISCARDED_DAYS in *[!0-9]*) fail "keep_discarded_days must be a whole number" ;; esac
    printf '%s\n' "$PARAMETER_SOURCE" | grep -Eqx '(\[?[A-Za-z0-9_.:-]+\]?:[0-9]+)?' || fail "source must be HOST:PORT"
    ! printf '%s\n' "$PARAMETER_DATABASES" | grep -Evqx '([^ ]+ [A-Za-z0-9_.-]+)?' ||
        fail "a database's owner must be the name of a role"
}

# Makes the parameters the configuration, unless the server would reject them.
accept_config() (
    check_parameters
    trap 'rm -rf "$new"' EXIT
    new=$(mktemp -d "$HOLDFAST_DATA/config.XXXXXX")
    touch altered.conf
    write_config "$new"
    if [ "$(cat "$new/postgresql.conf")" != "$(cat config/postgresql.conf 2>/dev/null)" ]; then
        limits=
        for name in $LIMITS; do
            limits="${limits:+$limits }$(postgres -D . -c config_file="$new/postgresql.conf" -C "$name")" || exit
        done
        echo "$limits" >"$new/limits"
    fi
    sync "$new"/*
    if [ -d config ]; then mv "$new"/* config; else mv "$new" config; fi
)

accept_config_for() {
    find_programs "$1"
    accept_config
}

# ALTER SYSTEM would change one member, and override the settings that failovers rely on. What it has set so far stays in
# effect beneath the parameters. Before version 17, a directory in place of its temporary file makes it fail.
carry_altered_settings() {
    [ -d pgdata ] || return 0
    if grep '^[^#]' pgdata/postgresql.auto.conf >>altered.conf 2>/dev/null; then
        sync altered.conf
        : >pgdata/postgresql.auto.conf
    fi
    mkdir -p pgdata/postgresql.auto.conf.tmp
}

# Writes the settings that follow from the group. Only recorded members acknowledge commits, because a failover fences only those.
# Without an upstream the group may be waiting for this member, so its replay waits for no query.
configure() {
    standbys=$(awk 'FILENAME == "left" { left[$1]; next } NF && !($1 in left) { printf ",%s", $1 }' \
        left "$HOLDFAST_FILES/members")
    read -r acks <"$HOLDFAST_FILES/acks"
    [ "$acks" = 0 ] && synchronous='' || synchronous="ANY $acks (i$HOLDFAST_INSTANCE$standbys)"
    [ -e leading ] && slot=$(source_slot) || slot=$SLOT
    # A source may be another group, whose commits must not count this member as its standby of the same name.
    [ -e leading ] && application=" application_name=$slot" || application=
    # The server's start and a hook can both be here, and the one that has read an older upstream must not win.
    until
        upstream=$(cat upstream)
        cat >"server.conf.$$" <<END
$(cat pgdata/holdfast_initdb.conf 2>/dev/null)
$([ ! -s awaited_slots ] || echo "synchronized_standby_slots = '$(cat awaited_slots)'")
include '$HOLDFAST_DATA/config/postgresql.conf'
hba_file = '$HOLDFAST_DATA/config/pg_hba.conf'
listen_addresses = '$HOLDFAST_ADDRESS'
port = $PORT
unix_socket_directories = '$HOLDFAST_DATA'
unix_socket_permissions = 0700
cluster_name = 'i$HOLDFAST_INSTANCE'
primary_conninfo = '$(echo "${upstream:+$upstream$BINDING$application user=postgres dbname=postgres}" | sed "s/'/''/g")'
primary_slot_name = '$slot'
synchronous_standby_names = '$synchronous'
$([ -n "$upstream" ] || printf '%s\n' "max_standby_streaming_delay = 0" "max_standby_archive_delay = 0")
END
        mv "server.conf.$$" server.conf || exit
        [ "$(cat upstream)" = "$upstream" ]
    do :; done
    signal HUP || true
}

set_upstream() {
    if [ -n "$1" ]; then
        touch streamed
        rm -f fenced_at
    fi
    printf %s "$1" >upstream
    rm -f upstream_position
    configure
}

# Starts an empty server with the configuration, which finds what a check of the file alone does not, and runs a statement in it.
ask_empty_server() (
    rm -rf check
    trap 'rm -rf check' EXIT
    # The limits on the size of the WAL are checked against its segments.
    segment_bytes=$(control 'Bytes per WAL segment' 2>/dev/null)
    initdb -D check -U postgres --auth trust -E UTF8 --no-sync ${segment_bytes:+--wal-segsize=$((segment_bytes >> 20))} >/dev/null || exit
    write_config check
    options="-c listen_addresses='' -k '$HOLDFAST_DATA/check' -c archive_mode=off -c huge_pages=off -c logging_collector=off"
    if ! pg_ctl start -s -D check -l check/log -o "$options -p 5432 -c log_line_prefix=" 2>/dev/null; then
        fail "$(sed "/shut down/d; /^LOG:  \(starting\|listening\)/d; s|$HOLDFAST_DATA/check/||" check/log)"
    fi
    psql -XAtq -h "$HOLDFAST_DATA/check" -U postgres -p 5432 -c "$1"
    pg_ctl stop -s -D check -m immediate
)

validate() {
    check_parameters
    [ -z "${HOLDFAST_TLS:-}" ] || ! printf '%s\n' "$PARAMETER_HBA" | grep '^ *hostnossl' | grep -qvw reject ||
        fail "every connection has TLS, so a \`hostnossl\` line never matches; write \`host\`, or set \`tls = \"off\"\`"
    if [ -s pgdata/PG_VERSION ] && [ "$(cat pgdata/PG_VERSION)" != "$(major_version)" ]; then
        fail "the data is of PostgreSQL $(cat pgdata/PG_VERSION), but the programs are of $(major_version);" \
            "to upgrade, set \`data_version\`, and put {version} into \`bin\`"
    fi
    validate_source
    check_owners
    chosen=$(ask_empty_server "select json_object_agg(name, setting) from pg_settings
        where name in ('max_wal_senders', 'max_replication_slots', 'max_prepared_transactions', 'wal_level')")
    check_against_data "$chosen"
}

# Rejects settings, given as JSON, with which an empty server starts but the group's members would not.
check_against_data() {
    members=$(grep -c . "$HOLDFAST_FILES/members")
    faults=$(sql "
        select format('%s must be at least %s, for %s', name, needed, reason) from (values
            ('max_wal_senders', $members + 2, 'the standbys and a backup'),
            ('max_replication_slots', $members + 1 + (select count(*) from pg_replication_slots
                where slot_name !~ '^holdfast_[0-9]+\$' and not temporary), 'the members, a backup and the existing slots'),
            ('max_prepared_transactions', (select count(*) from pg_prepared_xacts), 'the transactions that are prepared')
        ) as needs (name, needed, reason) where ('$1'::json ->> name)::int < needed
        union all select 'wal_level must be logical, for the slot ' || slot_name from pg_replication_slots
        where slot_type = 'logical' and slot_name !~ '$OWN_SLOTS' and '$1'::json ->> 'wal_level' <> 'logical'")
    [ -z "$faults" ] || fail "$faults"
}

check_owners() {
    printf '%s\n' "$PARAMETER_DATABASES" | while read -r name owner; do
        [ -z "$name" ] || printf '%s\n' "$PARAMETER_USERS" | cut -d ' ' -f 1 | grep -qxF "$owner" ||
            [ "$(sql "select count(*) from pg_roles where rolname = '$owner'")" = 1 ] ||
            fail "the owner of database $name, $owner, is not in \`users\`"
    done
}

certificate_sum() { cat /dev/null ${TLS_CERTIFICATE:+"$TLS_CERTIFICATE" "$TLS_KEY"} ${TLS_CA:+"$TLS_CA"} | cksum; }

# A reload only logs a certificate that it cannot use, and the next start would fail.
check_certificate() {
    [ -z "$PARAMETER_TLS_CERTIFICATE" ] || [ "$(certificate_sum)" = "$(cat certificate_checked)" ] || ask_empty_server select >/dev/null
    certificate_sum >certificate_checked
}

reconfigure() {
    check_certificate
    accept_config
    configure
    [ ! -d pgdata ] || [ -e pgdata/standby.signal ] || [ "$(server_state)" != accepting ] || create_accounts
    follow_or_leave_source
    [ ! -e promoted ] || [ ! -e pgdata/holdfast_new ] || create_accounts
}
