# shellcheck shell=sh
# Scheduled events, which only the primary runs.
#
# A replica stores every event as SLAVESIDE_DISABLED, whether it is enabled or not. So the primary lists the enabled ones in a
# replicated table, each with the time of its last change. A promotion enables an event only if that time is still the event's own.
# One that was changed in the primary's last seconds therefore stays off, which is the side that destroys nothing.

EVENTS_TABLE=holdfast_enabled_events
HAS_EVENTS_TABLE="exists (select 1 from information_schema.tables where table_schema = 'mysql' and table_name = '$EVENTS_TABLE')"
# The recorded time of the row of mysql.event that is named `event`.
RECORDED_TIME="(select changed from mysql.$EVENTS_TABLE as listed where listed.db = binary event.db and listed.name = binary event.name)"

# Prints the statements that bring the list up to date. Times are in seconds, so an event is listed only once its second is over.
recording_statements() {
    unlisted="from mysql.event as event
        where status = 'ENABLED' and modified < now() and not unix_timestamp(modified) <=> $RECORDED_TIME"
    cat <<END
set binlog_format = row;
delimiter //
if not ($IS_READ_ONLY) and exists (select 1 from mysql.event where status = 'ENABLED') then
    if not $HAS_EVENTS_TABLE then
        create table if not exists mysql.$EVENTS_TABLE (db varbinary(256), name varbinary(256), changed bigint, primary key (db, name))
            engine = InnoDB;
    end if;
    if exists (select 1 from mysql.event where status = 'ENABLED' and modified = now()) then do sleep(1); end if;
    if exists (select 1 $unlisted) then
        replace into mysql.$EVENTS_TABLE select db, name, unix_timestamp(modified) $unlisted;
    end if;
end if //
END
}

record_events() { recording_statements | client; }

keep_recording_events() { while sleep 2; do [ ! -e leading ] || record_events 2>/dev/null || true; done; }

# Changes the events that meet a condition, and gives them a time of change: CONDITION STATUS TIME. It keeps their definers.
alter_events() {
    client -N -B -r -e "select concat('set sql_log_bin = 0, timestamp = ', ${3:-unix_timestamp(modified)}, '; alter definer = ',
        quote(left(definer, char_length(definer) - locate('@', reverse(definer)))), '@', quote(substring_index(definer, '@', -1)),
        ' event \`', replace(db, '\`', '\`\`'), '\`.\`', replace(name, '\`', '\`\`'), '\` $2;')
        from mysql.event as event where $1" >events.sql
    [ ! -s events.sql ] || client --binary-mode <events.sql
}

# A one-time event whose time has come may have run on the old primary.
resume_events() {
    waiting="status = 'SLAVESIDE_DISABLED'"
    case $(sql "select exists (select 1 from mysql.event where $waiting), $HAS_EVENTS_TABLE") in
        0*) return ;;
        *1) alter_events "$waiting and unix_timestamp(modified) = $RECORDED_TIME and (execute_at <= utc_timestamp()) is not true" enable ;;
    esac
    alter_events "$waiting" disable
}

# Loading a dump has given its events new times.
suspend_events() {
    changed=
    [ "$(sql "select $HAS_EVENTS_TABLE")" = 0 ] || changed="ifnull($RECORDED_TIME, unix_timestamp(modified))"
    alter_events "status = 'ENABLED'" 'disable on slave' "$changed"
}
