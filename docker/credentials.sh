#!/bin/bash
# Manages the credentials of docker-compose.secure.yml. Each directory in /credentials is a volume that only its
# holder mounts, so a program that an agent runs cannot read the key of the CA or of a controller.
#
#   credentials.sh          creates the CA, the certificates and the keyring, unless they exist
#   credentials.sh export   also writes the administrator's files to stdout, as a tar archive of holdfast-admin/
set -euo pipefail
cd /credentials
umask 077

issue() { # DIRECTORY KIND NAME [OPTION...]
    local directory=$1 kind=$2 name=$3
    shift 3
    [ -e "ca/$name.crt" ] || holdfast tls issue "$kind" "$name" --dir ca "$@" >&2
    for file in ca.crt "$name.key" "$name.crt"; do
        cmp -s "ca/$file" "$directory/$file" || install -o holdfast -g holdfast -m 0600 "ca/$file" "$directory/"
    done
}

[ -e ca/ca.crt ] || holdfast tls init --dir ca >&2
for node in node-1 node-2 node-3; do
    issue controllers controller $node --host $node --host localhost --host 127.0.0.1 ${EXTRA_HOST:+--host "$EXTRA_HOST"}
done
issue agent-1 agent agent-1
issue agent-2 agent agent-2
issue lb user lb
issue admin user admin --admin
[ -s controllers/keyring ] || holdfast tls keygen controllers/keyring >&2
chown holdfast: controllers/keyring

if [ "${1:-}" = export ]; then
    tar --create --directory admin --transform 's,^,holdfast-admin/,' --owner 0 --group 0 ca.crt admin.crt admin.key
fi
