# Adds TLS, authorization and a keyring to docker-compose.yml. After `make image`:
#   export COMPOSE_FILE=docker-compose.yml:docker-compose.secure.yml
#   docker compose up -d
#
# To use the cluster from this machine, copy the administrator's files to ./holdfast-admin:
#   docker compose run --rm -T credentials export | tar x
#   holdfast context set compose --use --cacert holdfast-admin/ca.crt \
#       --cert holdfast-admin/admin.crt --key holdfast-admin/admin.key
#
# The web console is at https://127.0.0.1:2381/console.
# The controllers' certificates are valid for their service names, for localhost and for 127.0.0.1. To add a name or an
# address, set HOLDFAST_TLS_HOST before the first start. The profile `demo` works as without this file.
x-secured: &secured
  depends_on:
    credentials: { condition: service_completed_successfully }

x-controller: &controller
  <<: *secured
  volumes: ["controllers-tls:/tls:ro"]

x-controller-environment: &controller-environment
  HOLDFAST_TLS_CA: /tls/ca.crt
  HOLDFAST_INSECURE: "false"
  HOLDFAST_AUTH_KEYRING: /tls/keyring
  HOLDFAST_SNAPSHOTS_ENCRYPT: "true"

services:
  # Creates the CA, the certificates and the keyring on the first start, and exits.
  credentials:
    image: ${HOLDFAST_IMAGE:-holdfast:latest}
    entrypoint: credentials.sh
    # New volumes belong to root.
    user: root
    network_mode: none
    healthcheck: { disable: true }
    environment:
      EXTRA_HOST: ${HOLDFAST_TLS_HOST:-}
    volumes:
      - ca:/credentials/ca
      - controllers-tls:/credentials/controllers
      - admin-tls:/credentials/admin
      - agent-1-tls:/credentials/agent-1
      - agent-2-tls:/credentials/agent-2
      - lb-tls:/credentials/lb

  node-1:
    <<: *controller
    environment:
      <<: *controller-environment
      HOLDFAST_TLS_CERT: /tls/node-1.crt
      HOLDFAST_TLS_KEY: /tls/node-1.key

  node-2:
    <<: *controller
    environment:
      <<: *controller-environment
      HOLDFAST_TLS_CERT: /tls/node-2.crt
      HOLDFAST_TLS_KEY: /tls/node-2.key

  node-3:
    <<: *controller
    environment:
      <<: *controller-environment
      HOLDFAST_TLS_CERT: /tls/node-3.crt
      HOLDFAST_TLS_KEY: /tls/node-3.key

  agent-1:
    <<: *secured
    environment: { HOLDFAST_CACERT: /tls/ca.crt, HOLDFAST_CERT: /tls/agent-1.crt, HOLDFAST_KEY: /tls/agent-1.key }
    volumes: ["agent-1-tls:/tls:ro"]

  agent-2:
    <<: *secured
    environment: { HOLDFAST_CACERT: /tls/ca.crt, HOLDFAST_CERT: /tls/agent-2.crt, HOLDFAST_KEY: /tls/agent-2.key }
    volumes: ["agent-2-tls:/tls:ro"]

  lb:
    <<: *secured
    environment: { HOLDFAST_CACERT: /tls/ca.crt, HOLDFAST_CERT: /tls/lb.crt, HOLDFAST_KEY: /tls/lb.key }
    volumes: ["lb-tls:/tls:ro"]

  # Also gives the load balancer its role.
  apply:
    <<: *secured
    environment: { HOLDFAST_CACERT: /tls/ca.crt, HOLDFAST_CERT: /tls/admin.crt, HOLDFAST_KEY: /tls/admin.key }
    volumes: ["admin-tls:/tls:ro"]
    entrypoint: [bash, -ec]
    command:
      - |
        holdfast auth role apply hello-lb --verbs read,report --resources services --names hello
        holdfast auth bind user:lb hello-lb --namespace default
        holdfast service apply /usr/local/share/holdfast/hello.toml

volumes:
  admin-tls:
  agent-1-tls:
  agent-2-tls:
  ca:
  controllers-tls:
  lb-tls:
