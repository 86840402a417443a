# Three controllers on one machine. Run `make image && docker compose up -d` (or docker-compose), then:
#   etcdctl --endpoints 127.0.0.1:2379,127.0.0.1:2389,127.0.0.1:2399 put hello world
# The web console, which is read-only here, is at http://127.0.0.1:2381/console.
# Each keeps its state in a named volume. node-1 creates the cluster if all three are empty, and otherwise an empty one joins.
# On several machines, also give each its HOLDFAST_NODE_ZONE.
#
# `docker compose --profile demo up -d` adds two agents, a load balancer and the service in docker/hello.toml:
#   curl 127.0.0.1:8080
#
# docker-compose.secure.yml adds TLS and authorization, which another HOLDFAST_BIND than 127.0.0.1 needs.
x-published: &published
  HOLDFAST_PUBLISHED_ON: ${HOLDFAST_BIND:-127.0.0.1}
  HOLDFAST_INSECURE: ${HOLDFAST_INSECURE:-}

x-node: &node
  image: ${HOLDFAST_IMAGE:-holdfast:latest}
  # Run an init process as PID 1, so that signals and aborts terminate the controller normally.
  init: true
  restart: unless-stopped
  stop_grace_period: 20s
  # Healthy when /readyz returns 200.
  healthcheck:
    test: ["CMD", "healthcheck.sh"]
    interval: 5s
    timeout: 3s
    start_period: 30s
    retries: 6

x-demo: &demo
  <<: *node
  profiles: [demo]
  depends_on: [node-1, node-2, node-3]
  environment:
    HOLDFAST_ENDPOINTS: node-1:2379,node-2:2379,node-3:2379

services:
  node-1:
    <<: *node
    hostname: node-1
    environment:
      <<: *published
      HOLDFAST_NODE_NAME: node-1
      HOLDFAST_JOIN: node-2:2380,node-3:2380
      HOLDFAST_BOOTSTRAP: node-2:2381,node-3:2381
    ports: ["${HOLDFAST_BIND:-127.0.0.1}:${HOLDFAST_PORT_1:-2379}:2379", "${HOLDFAST_BIND:-127.0.0.1}:${HOLDFAST_HTTP_PORT_1:-2381}:2381"]
    volumes: ["node-1:/data"]

  node-2:
    <<: *node
    hostname: node-2
    environment:
      <<: *published
      HOLDFAST_NODE_NAME: node-2
      HOLDFAST_JOIN: node-1:2380,node-3:2380
    ports: ["${HOLDFAST_BIND:-127.0.0.1}:${HOLDFAST_PORT_2:-2389}:2379", "${HOLDFAST_BIND:-127.0.0.1}:${HOLDFAST_HTTP_PORT_2:-2391}:2381"]
    volumes: ["node-2:/data"]

  node-3:
    <<: *node
    hostname: node-3
    environment:
      <<: *published
      HOLDFAST_NODE_NAME: node-3
      HOLDFAST_JOIN: node-1:2380,node-2:2380
    ports: ["${HOLDFAST_BIND:-127.0.0.1}:${HOLDFAST_PORT_3:-2399}:2379", "${HOLDFAST_BIND:-127.0.0.1}:${HOLDFAST_HTTP_PORT_3:-2401}:2381"]
    volumes: ["node-3:/data"]

  agent-1:
    <<: *demo
    command: agent --name agent-1 --address agent-1 --label zone=a --listen-http 0.0.0.0:2381
    volumes: ["agent-1:/data"]

  agent-2:
    <<: *demo
    command: agent --name agent-2 --address agent-2 --label zone=b --listen-http 0.0.0.0:2381
    volumes: ["agent-2:/data"]

  lb:
    <<: *demo
    command: lb --service hello --name lb --listen-http 0.0.0.0:2381
    ports: ["${HOLDFAST_BIND:-127.0.0.1}:${HOLDFAST_LB_PORT:-8080}:8080"]
    volumes: ["lb:/data"]

  # Applies the service and exits. It waits for both agents, so that each gets an instance.
  apply:
    <<: *demo
    depends_on:
      agent-1: { condition: service_healthy }
      agent-2: { condition: service_healthy }
    command: service apply /usr/local/share/holdfast/hello.toml
    restart: on-failure
    healthcheck: { disable: true }

volumes:
  agent-1:
  agent-2:
  lb:
  node-1:
  node-2:
  node-3:
