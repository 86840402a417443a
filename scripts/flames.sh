#!/usr/bin/env bash
# Where the time of Holdfast's nodes goes under the loads of `bench`: a flame graph of each, and a table of shares.
# Usage: scripts/flames.sh HOLDFAST BENCH FOLDER [further arguments for bench, as --load put --clients 256]
# ONLY=lasting, or other parts of bench, instead of loads, restart and failover.
# Needs perf, and inferno (`cargo install inferno`). Writes FOLDER/*.svg, and the shares to FOLDER/shares.md.
set -euo pipefail

holdfast=$1 bench=$2 folder=$3
shift 3
export PATH="$HOME/.cargo/bin:$PATH"
for tool in perf inferno-collapse-perf inferno-flamegraph; do
    command -v $tool >/dev/null || { echo "flames: $tool is missing: see the head of $0" >&2; exit 1; }
done
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$folder"

"$bench" --holdfast "$holdfast" --only "${ONLY:-throughput,restart,failover}" --event killed --rounds 1 --profile "$work" --data-dir "$work" "$@" >/dev/null

# A stack counts for the innermost frame that says whose work it is.
shares='
function whose(frame) {
    if (frame ~ /storage::rocks::writer/) return "the log, written and synced"
    if (frame ~ /DBImpl::Open/) return "opening databases"
    if (frame ~ /apply_entry/) return "applying"
    if (frame ~ /Query|query|::read::/) return "reading"
    if (frame ~ /h2::|hyper|tonic|node::wire/) return "HTTP/2 and gRPC, of clients and of nodes"
    if (frame ~ /raft::(peer|network)/) return "messages between nodes"
    if (frame ~ /openraft/) return "the core of Raft"
    if (frame ~ /server::|raft::/) return "the way of a request"
    if (frame ~ /park|epoll_wait|schedule/) return "falling asleep and waking up"
    if (frame ~ /rocksdb::.*(Flush|Compact)/) return "flushing and compacting"
    return ""
}
{
    count = $NF; sub(/ [0-9]+$/, ""); frames = split($0, frame, ";"); all += count; found = ""
    for (i = frames; i > 0 && found == ""; i--) found = whose(frame[i])
    sum[found == "" ? "all else" : found] += count
}
END { for (name in sum) printf "| %s | %.0f %% |\n", name, 100 * sum[name] / all }'

: >"$folder/shares.md"
for recorded in "$work"/*.perf; do
    name=$(basename "$recorded" .perf)
    perf script --no-inline -i "$recorded" 2>/dev/null | inferno-collapse-perf >"$work/stacks"
    # Names are long: types and arguments say little here, and would be most of the file.
    sed -E -i 's/::\{\{closure\}\}//g; s/\([^;]*\)//g; s/<[^;<>]*>//g; s/<[^;<>]*>//g' "$work/stacks"
    inferno-flamegraph --title "$name" --minwidth 1.5 "$work/stacks" >"$folder/$name.svg"
    { echo "## $name"; echo; echo "| | |"; echo "|---|---:|"; awk "$shares" "$work/stacks" | sort -t'|' -k3 -rn; echo; } >>"$folder/shares.md"
done
