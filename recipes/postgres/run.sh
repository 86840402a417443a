#!/bin/sh
# Usage: run.sh FUNCTION [ARGUMENT...]
#
# Any hook can be killed at any point, so all state is in the volume:
#   pgdata      the database
#   config      the last configuration that was valid
#   limits      the limits that the server was started with (config.sh)
#   upstream    the server to replicate from; empty while fenced
#   upstream_position  a recent position of that server
#   streamed    exists once the running server has had an upstream
#   unbound     exists while the primary may lack a certificate of the user's (server.sh)
#   fenced_at   the position of a fenced server that accepts no connections
#   promoted    exists from the request for a promotion until the next start as a standby
#   promoting   exists from the start of a promotion until the new timeline's history is complete
#   demoting    exists while the primary restarts in order to follow a source (source.sh)
#   lowering    asks for a start with the configured limits, which only a promotion may follow
#   led         exists from a promotion until the member has dropped its logical slots
#   leading     exists while the member is the primary of a group that follows a source
#   incomplete  exists while pgdata is being rewound or replaced
#   left        members that may no longer acknowledge commits
#   password    the superuser's password, as the primary accepts it; `pgpass` has it for libpq (accounts.sh)
#   logical_slots  a copy of the primary's logical slots; `loading_slots` asks for a start with them (logical.sh)
#   awaited_slots  the slots of the standbys that get a commit before any logical consumer does (logical.sh)
#   other_collations  the collations whose versions on this host differ from the data's (collations.sh)
#   new_tablespaces  the locations of the tablespaces in the WAL that the server has failed to replay (copy.sh)
#   upgrading   exists while the server is stopped for an upgrade (upgrade.sh)
#   aside       data that was replaced, but may have commits that no other member has
set -eu
cd "$HOLDFAST_DATA"

# shellcheck source=/dev/null
. "$HOLDFAST_FILES/parameters.sh"
# shellcheck source=recipes/postgres/server.sh
. "$HOLDFAST_FILES/server.sh"
# shellcheck source=recipes/postgres/config.sh
. "$HOLDFAST_FILES/config.sh"
# shellcheck source=recipes/postgres/accounts.sh
. "$HOLDFAST_FILES/accounts.sh"
# shellcheck source=recipes/postgres/roles.sh
. "$HOLDFAST_FILES/roles.sh"
# shellcheck source=recipes/postgres/source.sh
. "$HOLDFAST_FILES/source.sh"
# shellcheck source=recipes/postgres/logical.sh
. "$HOLDFAST_FILES/logical.sh"
# shellcheck source=recipes/postgres/collations.sh
. "$HOLDFAST_FILES/collations.sh"
# shellcheck source=recipes/postgres/copy.sh
. "$HOLDFAST_FILES/copy.sh"
# shellcheck source=recipes/postgres/backup.sh
. "$HOLDFAST_FILES/backup.sh"
# shellcheck source=recipes/postgres/stream.sh
. "$HOLDFAST_FILES/stream.sh"
# shellcheck source=recipes/postgres/relocate.sh
. "$HOLDFAST_FILES/relocate.sh"
# shellcheck source=recipes/postgres/upgrade.sh
. "$HOLDFAST_FILES/upgrade.sh"

# The server's own environment still has the files of secrets that were removed.
[ -n "$PARAMETER_TLS_CERTIFICATE" ] || TLS_CERTIFICATE=${HOLDFAST_TLS_IDENTITY:-} TLS_KEY=${HOLDFAST_TLS_IDENTITY:-}
[ -n "$PARAMETER_TLS_CA" ] || TLS_CA=
[ -z "${HOLDFAST_DRILL:-}" ] || PARAMETER_SOURCE=
use_password_file
find_programs
"$@"
