#!/usr/bin/env bash
# Profiles the CPU time of Holdfast's nodes under the `bench` workloads. Writes one flame graph per workload to
# DIRECTORY/*.svg, and each component's share of the time to DIRECTORY/shares.md.
# Usage: scripts/flames.sh HOLDFAST BENCH DIRECTORY [arguments for bench, such as --load put --clients 256]
#   ONLY=keys      the parts of bench to run (default: throughput,restart,failover)
# Needs perf and inferno (`cargo install inferno`).
set -euo pipefail

holdfast=$1 bench=$2 directory=$3
shift 3
export PATH="$HOME/.cargo/bin:$PATH"
for tool in perf inferno-collapse-perf inferno-flamegraph; do
    command -v $tool >/dev/null || { echo "flames: $tool is not installed; see the comment at the top of $0" >&2; exit 1; }
done
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$directory"

"$bench" --holdfast "$holdfast" --only "${ONLY:-throughput,restart,failover}" --event killed --rounds 1 --profile "$work" --data-dir "$work" "$@" >/dev/null

# A stack is attributed by its thread's name, which is its first frame, or else by its innermost recognised frame.
shares='
function component(frame) {
    if (frame ~ /DBImpl::Open/) return "opening databases"
    if (frame ~ /apply_entry|Applier|apply_command/) return "applying entries"
    if (frame ~ /Query|query|::read::/) return "reads"
    if (frame ~ /h2::|hyper|tonic|client_port::/) return "HTTP/2 and gRPC, for clients and peers"
    if (frame ~ /raft::(peer|network)/) return "peer messages"
    if (frame ~ /openraft/) return "Raft core"
    if (frame ~ /node::|etcd::|watch::|raft::/) return "request path"
    if (frame ~ /park|epoll_wait|schedule/) return "thread parking and wake-ups"
    return ""
}
{
    count = $NF; sub(/ [0-9]+$/, ""); frames = split($0, frame, ";"); all += count; found = ""
    if (frame[1] == "log-writer") found = "log writes and fsync"
    if (frame[1] ~ /^rocksdb:/) found = "RocksDB flushes and compactions"
    for (i = frames; i > 0 && found == ""; i--) found = component(frame[i])
    sum[found == "" ? "other" : found] += count
}
END { for (name in sum) printf "| %s | %.0f %% |\n", name, 100 * sum[name] / all }'

: >"$directory/shares.md"
for recorded in "$work"/*.perf; do
    name=$(basename "$recorded" .perf)
    perf script --no-inline -i "$recorded" 2>/dev/null | inferno-collapse-perf >"$work/stacks"
    # Strip generic parameters and arguments from frame names. They add little and would dominate the file size.
    sed -E -i 's/::\{\{closure\}\}//g; s/\([^;]*\)//g; s/<[^;<>]*>//g; s/<[^;<>]*>//g' "$work/stacks"
    inferno-flamegraph --title "$name" --minwidth 1.5 "$work/stacks" >"$directory/$name.svg"
    { echo "## $name"; echo; echo "| | |"; echo "|---|---:|"; awk "$shares" "$work/stacks" | sort -t'|' -k3 -rn; echo; } >>"$directory/shares.md"
done
