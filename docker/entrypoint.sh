#!/bin/bash
# Entry point of the image. `serve` (the default) starts a controller with defaults that suit a container, and creates
# a cluster on the first start unless HOLDFAST_JOIN is set. If /etc/holdfast/holdfast.toml is mounted, it replaces
# those defaults and no cluster is created. Other commands are passed to the binary:
# `docker run holdfast status --endpoints host:2379`.
#
#   HOLDFAST_NODE_NAME    the node's name and advertised host name (default: the container's host name)
#   HOLDFAST_JOIN         comma-separated peer addresses of the cluster to join
#   HOLDFAST_BOOTSTRAP    with HOLDFAST_JOIN, on the first controller: the HTTP addresses of all others. It creates the cluster
#                         if none of them has one, and otherwise joins, as it must after the loss of its volume
#   HOLDFAST_NODE_ZONE    the node's zone, across which replicas are spread
#   HOLDFAST_PARTITIONS   a fixed number of partitions for a new cluster (default: 3, then automatic)
#   HOLDFAST_TLS_CA, HOLDFAST_TLS_CERT, HOLDFAST_TLS_KEY
#                         the certificates, without which the controller needs HOLDFAST_INSECURE=true
#   HOLDFAST_PUBLISHED_ON the address on which Compose publishes the ports. 127.0.0.1 needs neither
#   HOLDFAST_SECTION_KEY  any other setting: raft.heartbeat_ms is HOLDFAST_RAFT_HEARTBEAT_MS
set -euo pipefail

if [ "${1:-serve}" != serve ]; then
    exec holdfast "$@"
fi
shift || true

config=/etc/holdfast/holdfast.toml
arguments=()
export HOLDFAST_DATA_DIR=${HOLDFAST_DATA_DIR:-/data}
if [ -e $config ]; then
    arguments=(--config $config)
else
    name=${HOLDFAST_NODE_NAME:-$(hostname)}
    export HOLDFAST_NODE_NAME=$name
    export HOLDFAST_LISTEN_CLIENT=${HOLDFAST_LISTEN_CLIENT:-0.0.0.0:2379}
    export HOLDFAST_LISTEN_PEER=${HOLDFAST_LISTEN_PEER:-0.0.0.0:2380}
    export HOLDFAST_LISTEN_HTTP=${HOLDFAST_LISTEN_HTTP:-0.0.0.0:2381}
    export HOLDFAST_ADVERTISE_CLIENT=${HOLDFAST_ADVERTISE_CLIENT:-$name:2379}
    export HOLDFAST_ADVERTISE_PEER=${HOLDFAST_ADVERTISE_PEER:-$name:2380}
    export HOLDFAST_ADVERTISE_HTTP=${HOLDFAST_ADVERTISE_HTTP:-$name:2381}
    export HOLDFAST_LOG_FORMAT=${HOLDFAST_LOG_FORMAT:-json}
    if [ "${HOLDFAST_PUBLISHED_ON:-}" = 127.0.0.1 ] && [ -z "${HOLDFAST_TLS_CERT:-}" ]; then
        export HOLDFAST_INSECURE=${HOLDFAST_INSECURE:-true}
    fi
    if [ -z "${HOLDFAST_JOIN:-}" ]; then
        unset HOLDFAST_JOIN
        compgen -G "$HOLDFAST_DATA_DIR/identity*" >/dev/null || holdfast init
    elif [ -n "${HOLDFAST_BOOTSTRAP:-}" ]; then
        bootstrap.sh "$HOLDFAST_BOOTSTRAP"
    fi
fi
[ -n "${HOLDFAST_INSECURE:-}" ] || unset HOLDFAST_INSECURE
unset HOLDFAST_BOOTSTRAP HOLDFAST_PARTITIONS HOLDFAST_PUBLISHED_ON
exec holdfast serve "${arguments[@]}" "$@"
