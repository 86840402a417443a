# shellcheck shell=sh
# Roles, databases and passwords.
#
# A new password of the superuser reaches the standbys before the primary, which sets it. So the members log in with the one in
# `password`, and replace that once the primary accepts the secret's.

# Each takes one of the server's connections for each pooler.
MAX_LOOKUP_DATABASES=10

use_password_file() {
    export SECRET_PASSWORD="$PGPASSWORD" PGPASSFILE="$HOLDFAST_DATA/pgpass"
    [ -s pgpass ] || keep_password
    # Before version 4 of this recipe there was only `pgpass`.
    [ -e password ] || [ "$(password_line)" != "$(cat pgpass)" ] || keep_password
    export_password
}

has_line_break() { { read -r _ <password; } 2>/dev/null; }

# `pgpass` cannot hold a line break, so such a password is in the environment, the server's too.
export_password() {
    unset PGPASSWORD
    has_line_break || return 0
    PGPASSWORD=$(cat password && echo .)
    export PGPASSWORD="${PGPASSWORD%.}"
}

is_password_current() { [ "$(cat password 2>/dev/null && echo .)" = "$SECRET_PASSWORD." ]; }

password_line() { printf '*:*:*:postgres:%s\n' "$(printf %s "$SECRET_PASSWORD" | sed 's/[:\\]/\\&/g')"; }

keep_password() {
    (umask 077 && password_line >"pgpass.$$" && printf %s "$SECRET_PASSWORD" >"password.$$")
    mv "pgpass.$$" pgpass
    mv "password.$$" password
    export_password
}

# Switches to the secret's password if this server accepts it.
adopt_password() {
    ! is_password_current && (export PGPASSWORD="$SECRET_PASSWORD" && query "$1" select) >/dev/null 2>&1 || return 0
    has_line_break && was_exported=true || was_exported=false
    keep_password
    # The standby has to replicate with another environment.
    if $was_exported || has_line_break; then stop_server && await_start; fi
}

# Creates the declared roles and databases, and sets their passwords. It drops nothing, and leaves a role's NOLOGIN in place.
create_accounts() {
    declared=$({ echo "$PARAMETER_USERS $PARAMETER_DATABASES"; printf '%s.\n' "$SECRET_PASSWORD"; env | grep ^USER_PASSWORD_ || true; } | sort | cksum)
    [ "$(cat accounts 2>/dev/null)" != "$declared" ] || [ -e pgdata/holdfast_new ] || return 0
    is_password_current || connect_poolers
    account_statements | psql -XAtq -v ON_ERROR_STOP=1 -d "$LOCAL $SESSION" >/dev/null || return
    keep_password
    rm -f pgdata/holdfast_new
    printf %s "$declared" >accounts
}

# A pooler looks up undeclared roles as the superuser, in the client's database, and gets a new password only after the primary has
# set it. So each opens those connections now, with the old one, and keeps them for its `server_idle_timeout`.
connect_poolers() {
    grep -q . "$HOLDFAST_FILES/poolers" || return 0
    databases=$(sql "select replace(replace(datname, '\\', '\\\\'), '''', '\\''') from pg_database join pg_stat_database using (datname)
        where datallowconn and not datistemplate order by sessions desc limit $MAX_LOOKUP_DATABASES") || return 0
    while read -r host port tls; do
        [ -z "$host" ] || printf '%s\n' "$databases" | while IFS= read -r database; do
            timeout 2 psql -Xwq -d "host=$host port=$port${tls:+$VERIFY} user=postgres dbname='$database'" -c select >/dev/null || break
        done
    done <"$HOLDFAST_FILES/poolers"
}

account_statements() {
    # The statements contain passwords, which must reach no log and no statistics view.
    printf 'set %s;\n' log_statement=none log_min_duration_statement=-1 log_min_duration_sample=-1 \
        log_transaction_sample_rate=0 log_min_error_statement=panic debug_print_parse=off debug_print_rewritten=off \
        debug_print_plan=off track_activities=off pg_stat_statements.track=none pg_stat_monitor.pgsm_track=none pgaudit.log=none
    printf '%s\n' '\set VERBOSITY terse'
    printf '%s\n' '\getenv password SECRET_PASSWORD' "alter role postgres password :'password';"
    printf '%s\n' "$PARAMETER_USERS" | while read -r name variable; do
        [ -z "$name" ] || printf '%s\n' "\\getenv password $variable" \
            "select 'create role \"$name\" login' where not exists (select from pg_roles where rolname = '$name') \\gexec" \
            "alter role \"$name\" password :'password';"
    done
    printf '%s\n' "$PARAMETER_DATABASES" | while read -r name owner; do
        [ -z "$name" ] || printf '%s\n' "select 'create database \"$name\" owner \"$owner\"'" \
            "where not exists (select from pg_database where datname = '$name') \\gexec"
    done
}
