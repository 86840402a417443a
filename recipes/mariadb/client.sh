#!/bin/sh
# The client of `holdfast recipe test`. Usage: client.sh setup | write KEY | read
set -eu
case $1 in
    setup) statement="create database if not exists test; create table if not exists test.writes (id bigint primary key)" ;;
    write) statement="insert into test.writes values ($2)" ;;
    read) statement="select id from test.writes" ;;
esac
exec "${MARIADB_BASE:-/usr}/bin/mariadb" --no-defaults -h "$HOST" -P "$PORT" -u admin -N -B -e "$statement"
