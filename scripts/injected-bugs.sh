#!/usr/bin/env bash
# Enables each injected bug in turn, in a dedicated build, and measures how quickly the simulator finds it: first with
# full clusters, then with Raft alone. A bug in a failover or a change must be found by the planner's model tests instead, which
# run far more of those per second, and a bug that no simulated client provokes by a unit test. Prints a table, and exits
# with status 1 if a bug is not found.
# Usage: scripts/injected-bugs.sh [NAME ...]      (default: all)
#   SEEDS=0..500 JOBS=2   the seeds, and how many run in parallel
#   WITHIN=600            the time limit in seconds, per bug and tier
set -euo pipefail

cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
common=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}
seeds=${SEEDS:-0..500} jobs=${JOBS:-2} within=${WITHIN:-600}

# Found before the target directory changes, so that RocksDB is not compiled again.
ROCKSDB_LIB_DIR=${ROCKSDB_LIB_DIR:-$(scripts/build-rocksdb.sh)}
export ROCKSDB_LIB_DIR CARGO_TARGET_DIR=$common/planted HOLDFAST_PLANTED=1
scripts/cargo.sh build --quiet --profile sim --locked --workspace --bin sim
sim=$CARGO_TARGET_DIR/sim/sim

if [ $# -gt 0 ]; then
    names=("$@")
else
    # The error for an unknown name ends with a colon and the list of valid names.
    known=$({ "$sim" --seed 0 --plant '?' 2>&1 || true; } | sed -n 's/.*: \([a-z0-9, -]*\)$/\1/p')
    IFS=', ' read -r -a names <<<"$known"
fi
[ ${#names[@]} -gt 0 ] || { echo "injected-bugs: failed to get the list of bugs from $sim" >&2; exit 2; }

# Prints the first failing seed and its violation from the simulator's output, as a table cell.
found_by() { sed -n 's/^seed [0-9]*: /&/p' <<<"$1" | head -n 1 | tr '|' '/' | cut -c1-160; }

unit_tests() { scripts/cargo.sh test --profile sim --locked -p "$1" --lib "$2"; }

# Prints the first tests of a crate's module that fail with a bug. A build error prints none.
# Usage: test_failures BUG CRATE MODULE
test_failures() {
    local output
    output=$(HOLDFAST_PLANT=$1 unit_tests "$2" "$3" 2>&1) || true
    sed -n "s/^test $3::\(.*\) \.\.\. FAILED\$/\1/p" <<<"$output" | sed -n 1,3p | paste -s -d ' '
}

status=0
echo "| bug | found by | after |"
echo "|---|---|---|"
for name in "${names[@]}"; do
    row="| \`$name\` | **not found** | |"
    tiers=("" --messages) workloads=() tests=()
    case $name in
        orders-before-step | fence-ignored | numbers-not-sent | failures-reset | erased-by-omission)
            workloads=(--workloads services)
            ;;
        permit-not-counted | permit-expires | failures-not-counted | wave-skipped) workloads=(--workloads sites) ;;
        lease-* | slot-clock-jumps) tiers=("") workloads=(--workloads 'lease,moves') ;;
        ownership-unchecked) tiers=("") workloads=(--workloads 'moves,set,register') ;;
        archive-gap-hidden) tiers=("") workloads=(--workloads archive --faults repository) ;;
        time-not-carried) tiers=("") workloads=(--workloads archive --faults delay) ;;
        membership-spin) tiers=("") workloads=(--workloads moves) ;;
        entity-*) tiers=("") workloads=(--workloads entities) ;;
        restart-needs-controller | silence-taken-for-death) tiers=("") workloads=(--workloads outages) ;;
        restart-promoted) tiers=("") workloads=(--workloads groups) ;;
        lost-shrinks-group | promoted-early | rebalance-ignores-zones | lost-node-removed | dead-voters-counted)
            tiers=("") workloads=(--workloads survival)
            ;;
        term-restarts) tiers=("") workloads=(--workloads 'continuity,moves') ;;
        hint-by-term) tiers=(--messages) ;;
        stale-policy-trusted) workloads=(--workloads revocation) ;;
        lost-tail-trusted | cold-start-skipped) tiers=("") workloads=(--workloads amnesia) ;;
        fork-ignored | term-reused) tiers=("") workloads=(--workloads fork) ;;
        lineage-unchecked) tiers=("") workloads=(--workloads lineage) ;;
        wrong-clock-trusted) tiers=("") workloads=(--workloads clocks) ;;
        promoted-unfenced | restart-trusted | laggard-promoted | backlog-forgotten) tiers=() tests=(planner components::tests) ;;
        primary-stopped-early | shard-removed-early | abandoned-again | attach-overwrites) tiers=() tests=(planner ledger_model) ;;
        decoded-unchecked) tiers=() tests=(etcd check::encoded::tests) ;;
    esac
    if [ ${#tests[@]} -gt 0 ]; then
        started=$SECONDS
        # A test that fails without the bug proves nothing.
        [ "${baseline:-}" = "${tests[*]}" ] || unit_tests "${tests[@]}" >/dev/null
        baseline=${tests[*]}
        failed=$(test_failures "$name" "${tests[@]}")
        [ -z "$failed" ] || row="| \`$name\` | Tests of \`${tests[0]}\`: $failed | $((SECONDS - started)) s |"
    fi
    for tier in "${tiers[@]}"; do
        started=$SECONDS
        # shellcheck disable=SC2086  # an empty $tier must expand to no argument
        if output=$("$sim" $tier "${workloads[@]}" --plant "$name" --seeds "$seeds" --jobs "$jobs" --until-found --within "$within" 2>&1); then
            finding=$(found_by "$output") elapsed=$((SECONDS - started))
            seed=${finding%%:*}
            # A seed that fails without the bug proves nothing.
            if ! "$sim" ${tier:+"$tier"} "${workloads[@]}" --seed "${seed#seed }" >/dev/null 2>&1; then
                finding="**not found**: $seed fails without the bug"
            fi
            row="| \`$name\` | ${tier:+Raft-only tier, }$finding | $elapsed s |"
            break
        fi
    done
    echo "$row"
    [[ $row != *"**not found**"* ]] || status=1
done
exit $status
