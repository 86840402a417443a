# shellcheck shell=sh
# Compares the collation versions that the data records with those of this host's libraries.
#
# An index on text is ordered by the C library or ICU that has written it, and a lookup under another version can miss rows. So a
# standby with other versions serves no clients, although it replicates. A primary with other versions rebuilds those indexes and
# records its own, which the standbys then compare with theirs.

# Only those that an index uses count, because initdb records every locale of its host.
OTHER_COLLATIONS="(select pg_collation.oid, collprovider, recorded, actual from pg_collation, pg_database, lateral (
        select datcollversion, pg_database_collation_actual_version(pg_database.oid) where collprovider = 'd'
        union all select collversion, pg_collation_actual_version(pg_collation.oid) where collprovider <> 'd'
    ) as versions (recorded, actual)
    where datname = current_database() and pg_collation.oid in (select unnest(indcollation) from pg_index union
        select 'default'::regcollation::oid) and recorded <> actual) as other"

COLLATION_CHECK_SECONDS=60
# An index that cannot be rebuilt, as with duplicate keys, needs an administrator.
REBUILD_RETRY_SECONDS=3600

# Checks after each start and each change of role, and more often while the versions differ.
keep_checking_collations() {
    due=0 checked_as=
    while sleep 1; do
        due=$((due - 1))
        [ -e pgdata/standby.signal ] && role=standby || role=primary
        [ $due -le 0 ] || [ "$role" != "$checked_as" ] || continue
        if [ ! -d pgdata ] || [ -e incomplete ] || [ -e promoting ] || [ -e upgrading ]; then continue; fi
        checked_as=$role due=2
        # A new shell reads the current files.
        sh "$HOLDFAST_FILES/run.sh" compare_collations || continue
        if [ ! -s other_collations ]; then
            due=$COLLATION_CHECK_SECONDS
        elif [ "$role" = primary ] && ! sh "$HOLDFAST_FILES/run.sh" rebuild_indexes && [ "$(server_state)" = accepting ]; then
            due=$REBUILD_RETRY_SECONDS
        fi
    done
}

compare_collations() {
    found=$(in_each_database "$LOCAL" "select format('database %I has version %s of collation %s, but this host has %s',
        current_database(), recorded, oid::regcollation, actual) from $OTHER_COLLATIONS" 2>/dev/null)
    [ "$found" != "$(cat other_collations 2>/dev/null)" ] || return 0
    printf %s "$found" >other_collations
    [ -z "$found" ] || printf '%s\n' "$found" "until the versions are equal, this member serves no clients as a standby" >&2
}

# The versions are recorded last, so an interrupted attempt is repeated. It leaves an invalid copy of one index.
rebuild_indexes() {
    echo "rebuilding the indexes that have other collation versions"
    indexes="pg_index join pg_class on oid = indexrelid where relkind = 'i' and relpersistence <> 't' and relnamespace <> 11
        and indcollation::oid[] && array(select oid from $OTHER_COLLATIONS)"
    in_each_database "$LOCAL" "
        select format('drop index concurrently %s', indexrelid::regclass) from $indexes
            and not indisvalid and relname ~ '_cc(new|old)[0-9]*\$' \\gexec
        select format('reindex index %s %s', case when not indisexclusion then 'concurrently' end, indexrelid::regclass)
            from $indexes and indisvalid \\gexec
        select case collprovider when 'd' then format('alter database %I refresh collation version', current_database())
            else format('alter collation %s refresh version', oid::regcollation) end from $OTHER_COLLATIONS \\gexec"
}
