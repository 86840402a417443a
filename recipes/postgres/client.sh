#!/bin/sh
# The client of `holdfast recipe test`. Usage: client.sh setup | write KEY | read
set -eu
PATH=${PGBIN:+$PGBIN:}$PATH
case $1 in
    setup) statement="create table if not exists keys (key bigint primary key)" ;;
    write) statement="insert into keys values ($2)" ;;
    read) statement="select key from keys" ;;
esac
exec psql -XAtq -h "$(echo "$HOST" | tr -d '[]')" -p "$PORT" -U postgres -c "$statement"
