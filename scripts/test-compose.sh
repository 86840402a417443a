#!/usr/bin/env bash
# Tests the image and docker-compose.yml. Starts three controllers and writes through each. Kills a container, keeps
# writing, restarts it and checks that it catches up. Then kills a controller process and checks that Docker restarts
# it. Removes the first controller's volume and checks that it joins. Starts the profile `demo` and sends requests to
# its service. Finally does that again in a new cluster with docker-compose.secure.yml, and checks that only
# the exported credentials give access.
# Removes its containers and volumes on exit.
# Usage: scripts/test-compose.sh PATH/TO/holdfast
set -euo pipefail

binary=$(realpath "${1:?usage: scripts/test-compose.sh PATH/TO/holdfast}")
root=$(cd "$(dirname "$0")/.." && pwd)
cd "$root"
docker info >/dev/null 2>&1 || exec scripts/skip.sh machine test-compose "needs a Docker daemon"
# The group `test` also compiles an S3 server, which this test does not use.
{ command -v etcdctl && command -v python3; } >/dev/null || "$root/scripts/install-deps.sh" test
"$root/scripts/install-deps.sh" image

project=holdfast-test-$$
scratch=$(mktemp -d)
export HOLDFAST_IMAGE=holdfast:test COMPOSE_PROJECT_NAME=$project ETCDCTL_API=3
if docker compose version >/dev/null 2>&1; then compose=(docker compose); else compose=(docker-compose); fi

say() { echo "compose test [$SECONDS s]: $*"; }

finish() {
    local status=$?
    if [ $status -ne 0 ]; then
        say "FAILED; container status and recent logs:"
        "${compose[@]}" ps || true
        "${compose[@]}" logs --no-color --tail=200 2>&1 | grep -v openraft:: | tail -60 | cut -c1-300 || true
    fi
    "${compose[@]}" down --volumes --timeout 5 >/dev/null 2>&1 || true
    rm -rf "$scratch"
    [ $status -ne 0 ] || say "passed"
    exit $status
}
trap finish EXIT

# The ports are below the kernel's ephemeral range, so that they stay free until their containers start or restart.
free_ports() { # COUNT
    python3 - "$1" <<'PY'
import contextlib, random, socket, sys
ports = set()
while len(ports) < int(sys.argv[1]):
    with contextlib.suppress(OSError), socket.socket() as probe:
        probe.bind(("127.0.0.1", random.randrange(15000, 20000)))
        ports.add(probe.getsockname()[1])
print(*ports)
PY
}

read -r HOLDFAST_PORT_1 HOLDFAST_PORT_2 HOLDFAST_PORT_3 \
    HOLDFAST_HTTP_PORT_1 HOLDFAST_HTTP_PORT_2 HOLDFAST_HTTP_PORT_3 HOLDFAST_LB_PORT <<<"$(free_ports 7)"
export HOLDFAST_PORT_1 HOLDFAST_PORT_2 HOLDFAST_PORT_3 HOLDFAST_LB_PORT
export HOLDFAST_HTTP_PORT_1 HOLDFAST_HTTP_PORT_2 HOLDFAST_HTTP_PORT_3
endpoint=([1]=127.0.0.1:$HOLDFAST_PORT_1 [2]=127.0.0.1:$HOLDFAST_PORT_2 [3]=127.0.0.1:$HOLDFAST_PORT_3)

# wait_for SECONDS CONDITION COMMAND...: retries the command until it succeeds; prints its last output on timeout.
wait_for() {
    local limit=$((SECONDS + $1)) what=$2 output
    shift 2
    until output=$("$@" 2>&1); do
        if [ "$SECONDS" -ge "$limit" ]; then
            say "timed out waiting until $what: ${output:-no output}"
            return 1
        fi
        read -r -t 0.2 <> <(:) || true
    done
    say "$what"
}

container() { "${compose[@]}" ps -a -q "node-$1"; }
state() { docker inspect --format "$2" "$(container "$1")"; }
healthy() {
    local health
    health=$(state "$1" '{{.State.Health.Status}}')
    [ "$health" = healthy ] || { echo "health: $health"; return 1; }
}
stopped() { [ "$(state "$1" '{{.State.Running}}')" = false ]; }
restarted_since() { [ "$(state "$1" '{{.RestartCount}}')" -gt "$2" ]; }
put() { # NODE KEY: idempotent, so it is safe to retry after an unknown outcome
    etcdctl --endpoints "${endpoint[$1]}" --command-timeout=3s put "$2" "value of $2" >/dev/null
}
keys_seen() { # NODE CONSISTENCY
    etcdctl --endpoints "${endpoint[$1]}" --command-timeout=3s get --prefix compose/ --keys-only \
        --consistency="$2" | grep -c '^compose/' || true
}
sees() { # NODE COUNT CONSISTENCY
    local seen
    seen=$(keys_seen "$1" "$3")
    [ "$seen" = "$2" ] || { echo "node $1 has $seen of $2 keys"; return 1; }
}

total=0
write_through() { # NODE TAG COUNT
    local i
    for ((i = 1; i <= $3; i++)); do
        local key=compose/$2-$i until=$((SECONDS + 60))
        until put "$1" "$key" 2>/dev/null; do
            [ "$SECONDS" -lt "$until" ] || { say "cannot write $key through node $1"; put "$1" "$key"; return 1; }
        done
        total=$((total + 1))
    done
    say "wrote $3 keys through node $1"
}

# Every partition has all its replicas, and none lags.
caught_up() {
    "$binary" partitions -o json --endpoints "${endpoint[1]}" | python3 -c '
import json, sys
body = json.load(sys.stdin)
partitions = body if isinstance(body, list) else body["partitions"]
assert partitions, "no partitions"
for p in partitions:
    name, replicas = p["id"], p["replicas"]
    assert len(replicas) >= 3, f"partition {name}: fewer than three replicas"
    for r in replicas:
        assert int(r.get("lag", 0)) == 0 and r.get("role") != "absent", f"partition {name}: {r}"
'
}

# All three nodes report the same key-value hash at the latest revision.
same_hash() {
    local hashes
    hashes=$(etcdctl --endpoints "${endpoint[1]},${endpoint[2]},${endpoint[3]}" --command-timeout=5s \
        endpoint hashkv | awk -F', ' '{ print $2 }' | sort | uniq -c)
    [[ $hashes =~ ^\ *3\ [0-9]+$ ]] || { echo "hashes differ: $hashes"; return 1; }
}

# The load balancer passes a request to an instance on an agent that matches this pattern.
served_by() {
    local response
    response=$(python3 -c '
import http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=5)
connection.request("GET", "/")
print(connection.getresponse().read().decode())' "$HOLDFAST_LB_PORT" 2>&1)
    [[ $response == "Hello from instance "*" on "$1 ]] || { echo "$response"; return 1; }
}

say "building the image"
"$root/scripts/image.sh" "$binary" "$HOLDFAST_IMAGE"
docker run --rm --network none --entrypoint grep "$HOLDFAST_IMAGE" -q 'BEGIN CERTIFICATE' /etc/ssl/certs/ca-certificates.crt \
    || { say "the image has no CA certificates, which S3 needs"; exit 1; }
say "the image has CA certificates"
"${compose[@]}" up -d 2>&1 | sed 's/^/    /'
for n in 1 2 3; do wait_for 120 "node $n is healthy" healthy $n; done
wait_for 60 "every partition has three replicas, none lagging" caught_up

for n in 1 2 3; do write_through $n "first-$n" 20; done
for n in 1 2 3; do wait_for 60 "node $n reads all $total keys" sees $n $total l; done

docker kill "$(container 2)" >/dev/null
wait_for 60 "node 2 has stopped" stopped 2
write_through 1 second-1 50
write_through 3 second-3 50
wait_for 60 "node 1 reads all $total keys" sees 1 $total l

docker start "$(container 2)" >/dev/null
wait_for 60 "node 2 is healthy again" healthy 2
wait_for 60 "node 2 has all $total keys locally" sees 2 $total s
wait_for 60 "no replica lags" caught_up
wait_for 30 "all nodes report the same hash" same_hash

restarts=$(state 3 '{{.RestartCount}}')
docker exec "$(container 3)" bash -c '
    for p in /proc/[0-9]*; do
        if [ "$(cat "$p/comm" 2>/dev/null)" = holdfast ]; then kill -9 "${p#/proc/}"; exit; fi
    done
    echo "no process named holdfast" >&2; exit 1' || true
wait_for 60 "Docker has restarted node 3" restarted_since 3 "$restarts"
write_through 1 third-1 20
wait_for 60 "node 3 is healthy again" healthy 3
write_through 3 third-3 20
wait_for 60 "node 3 has all $total keys locally" sees 3 $total s
wait_for 60 "no replica lags" caught_up
wait_for 30 "all nodes report the same hash" same_hash

"${compose[@]}" rm --stop --force node-1 >/dev/null 2>&1
docker volume rm "${project}_node-1" >/dev/null
"${compose[@]}" up -d 2>&1 | sed 's/^/    /'
wait_for 120 "node 1 has joined after the loss of its volume, and reads all $total keys" sees 1 $total l

export COMPOSE_PROFILES=demo
"${compose[@]}" up -d 2>&1 | sed 's/^/    /'
for agent in agent-1 agent-2; do wait_for 120 "the demo service responds from $agent" served_by $agent; done

"${compose[@]}" down --volumes --timeout 0 >/dev/null 2>&1
export COMPOSE_FILE=docker-compose.yml:docker-compose.secure.yml HOLDFAST_CONTEXTS=$scratch/contexts.toml
"${compose[@]}" up -d 2>&1 | sed 's/^/    /'
"${compose[@]}" run --rm -T credentials export | tar x -C "$scratch"
admin=$scratch/holdfast-admin
"$binary" context set compose --endpoints "${endpoint[1]},${endpoint[2]},${endpoint[3]}" \
    --cacert "$admin/ca.crt" --cert "$admin/admin.crt" --key "$admin/admin.key" >/dev/null
wait_for 120 "the secured demo service responds" served_by 'agent-?'
wait_for 60 "the administrator can store a secret" \
    bash -c 'echo value | "$0" secret set test --context compose' "$binary"
denial=$("$binary" nodes --endpoints "${endpoint[1]}" --cacert "$admin/ca.crt" 2>&1) || true
[[ $denial == *"authentication is required"* ]] || { say "an anonymous request was not denied: $denial"; exit 1; }
eval "$("$binary" context env compose)"
wait_for 60 "etcdctl writes with the administrator's certificate" etcdctl put secured yes
