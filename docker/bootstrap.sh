#!/bin/bash
# Runs `holdfast init` on a first controller without an identity, but only if its cluster does not exist yet.
#
# A controller that has lost its volume looks like a new one, and a cluster that does not respond may merely be restarting
# or cut off. So this waits until every other controller says that it is waiting to join, and so has no data either. As soon
# as one is a member, it creates nothing, and `holdfast serve` joins.
#
# Usage: bootstrap.sh HOST:HTTP-PORT,... [OPTION...]            the other controllers, and options of `holdfast init`
#        bootstrap.sh HOST:HTTP-PORT,... restore OPTION...      the same with `holdfast restore`
set -euo pipefail

IFS=, read -r -a others <<<"${1?usage: bootstrap.sh HOST:HTTP-PORT,... [OPTION...]}"
shift
[ "${1:-}" = restore ] || set -- init "$@"
! compgen -G "$HOLDFAST_DATA_DIR/identity*" >/dev/null || exit 0

# Prints the response of /readyz, or nothing. Uses only bash, because the image has no HTTP client.
readiness() (
    exec 3<>"/dev/tcp/${1%:*}/${1##*:}" || exit
    printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3
    read -r -d '' -t 5 response <&3 || true
    echo "$response"
)

reported=
while true; do
    unknown=
    for address in "${others[@]}"; do
        case $(readiness "$address" 2>/dev/null || true) in
            *"starting: waiting to join the cluster"*) ;;
            # A controller reports that phase before it knows whether it has an identity.
            *"starting: opening the stores"*) unknown+=" $address" ;;
            HTTP/*$'\r\n\r\n'?*)
                echo "bootstrap: $address belongs to a cluster, so this controller joins it" >&2
                exit 0
                ;;
            *) unknown+=" $address" ;;
        esac
    done
    [ -n "$unknown" ] || exec holdfast "$@"
    [ "$unknown" = "$reported" ] || echo "bootstrap: waiting to learn whether a cluster exists from$unknown" >&2
    reported=$unknown
    sleep 0.5
done
