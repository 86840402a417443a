//! Cost budgets for the write path. Costs are counted instead of timed, so they hold on a busy machine. If a
//! change exceeds a budget, fix it, or justify it in `docs/performance.md` and raise the bound.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, http, native};
use holdfast_client::{Client, PartitionId};

/// What valgrind counts: a name, valgrind's arguments, and the text that precedes the number in its output.
const COUNTS: [(&str, &[&str], &str); 3] = [
    (
        "instructions",
        &["--tool=callgrind", "--callgrind-out-file=/dev/null"],
        "Collected :",
    ),
    (
        "allocations",
        &["--tool=dhat", "--dhat-out-file=/dev/null"],
        " bytes in ",
    ),
    (
        "bytes copied",
        &["--tool=dhat", "--dhat-out-file=/dev/null", "--mode=copy"],
        "Total:",
    ),
];
/// The budgets for one put on each path, including building the request. They are up to a seventh above the
/// figures in `docs/performance.md`.
const PATH_BUDGETS: [(&str, [u64; 3]); 4] = [
    ("codec", [6000, 10, 650]),
    ("apply", [34_700, 32, 5800]),
    ("state", [69_500, 44, 8100]),
    ("log", [22_700, 20, 2800]),
];
/// The budgets of instructions that differ with a prebuilt RocksDB, which has other compiler flags.
const PREBUILT_INSTRUCTION_BUDGETS: [(&str, u64); 2] = [("state", 79_400), ("log", 25_000)];
/// Iterations of each path. A run with half as many is subtracted to cancel out the setup cost.
const ITERATIONS: u64 = 2000;

/// The `hot-path` example of the `storage` crate, which is built with the tests.
fn program() -> Result<PathBuf> {
    let exe = std::env::current_exe()?;
    let profile_dir = exe.ancestors().nth(2).context("no target directory")?;
    let program = profile_dir.join("examples/hot-path");
    ensure!(
        program.exists(),
        "{} is missing: cargo build --examples",
        program.display()
    );
    Ok(program)
}

/// The total count for one run.
fn count(tool: &[&str], before: &str, path: &str, times: u64) -> Result<u64> {
    let output = Command::new("valgrind")
        .args(tool)
        .arg(program()?)
        .args([path, &times.to_string()])
        .output()
        .context("failed to run valgrind")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{path}: {stderr}");
    let mut lines = stderr.lines().filter_map(|line| line.split_once(before));
    let (_, count) = lines.next().with_context(|| format!("no count: {stderr}"))?;
    let count = count.split_whitespace().next().unwrap_or_default();
    count
        .replace(',', "")
        .parse()
        .context("failed to parse the count")
}

#[test]
fn put_stays_within_instruction_allocation_and_copy_budgets() -> Result<()> {
    if Command::new("valgrind").arg("--version").output().is_err() {
        return e2e::tool::skip_without_program("valgrind is not installed");
    }
    let mut exceeded = Vec::new();
    let is_prebuilt = option_env!("ROCKSDB_LIB_DIR").is_some_and(|dir| dir.ends_with("-prebuilt"));
    for (path, mut bounds) in PATH_BUDGETS {
        let prebuilt = PREBUILT_INSTRUCTION_BUDGETS
            .iter()
            .find(|(name, _)| *name == path);
        if let Some((_, instructions)) = prebuilt.filter(|_| is_prebuilt) {
            bounds[0] = *instructions;
        }
        for ((what, tool, before), bound) in COUNTS.into_iter().zip(bounds) {
            let of = |times| count(tool, before, path, times);
            let per_put = (of(ITERATIONS)? - of(ITERATIONS / 2)?) / (ITERATIONS / 2);
            println!("{path}: {per_put} {what}, at most {bound}");
            if per_put == 0 || per_put > bound {
                exceeded.push(format!("{path}: {per_put} {what} per put, the budget is {bound}"));
            }
        }
    }
    ensure!(exceeded.is_empty(), "{exceeded:?}");
    Ok(())
}

/// The number of sequential puts. Across the three nodes, one costs about 2.2 fsyncs, 1.3 messages and 14
/// thread wake-ups. On a busy machine that rises to 3 fsyncs and 2.8 messages, because followers batch
/// fewer entries and periodic work weighs more. `BUDGETS` leaves headroom for that.
const PUTS: usize = 500;
const WAKE_UPS: &str = "voluntary_ctxt_switches";
const BUDGETS: [(&str, f64); 4] = [
    (WAKE_UPS, 30.0),
    ("holdfast_log_fsyncs_total", 4.0),
    ("holdfast_log_operations_total", 4.0),
    ("holdfast_peer_messages_sent_total", 4.0),
];

/// Sums the nodes' metrics and the kernel's per-thread counters over all nodes.
fn counters(cluster: &Cluster) -> Result<BTreeMap<&'static str, f64>> {
    let mut totals = BTreeMap::new();
    for (position, node) in cluster.nodes.iter().enumerate() {
        let (_, mut text) = http::get(&node.http, "/metrics")?;
        for thread in std::fs::read_dir(format!("/proc/{}/task", cluster.pid(position)?))? {
            // The thread may have just exited.
            text += &std::fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        }
        for (name, _) in BUDGETS {
            let samples = text.lines().filter(|line| line.starts_with(name));
            let values = samples.filter_map(|line| line.split_whitespace().last()?.parse::<f64>().ok());
            *totals.entry(name).or_default() += values.sum::<f64>();
        }
    }
    Ok(totals)
}

#[tokio::test(flavor = "multi_thread")]
async fn put_stays_within_message_fsync_and_wakeup_budgets() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    let api = native::client(&cluster)?;
    native::with_stable_leaders(&api, async || check_puts_at_leader(&cluster, &api).await).await
}

/// The budgets are those of a put at the leader. Forwarding adds a response and ends deferred appends.
async fn check_puts_at_leader(cluster: &Cluster, api: &Client) -> Result<()> {
    let leader = native::leader(api, PartitionId(1)).await?;
    let mut client = cluster.retrying_client(leader.0 as usize - 1).await?;
    client.put("warm", "up", None).await?;
    let before = counters(cluster)?;
    for number in 0..PUTS {
        client.put(format!("key-{number}"), vec![7; 256], None).await?;
    }
    let after = counters(cluster)?;
    let costs = BUDGETS.map(|(name, bound)| (name, (after[name] - before[name]) / PUTS as f64, bound));
    println!("each put costs {costs:.2?}");
    let exceeded: Vec<_> = costs
        .iter()
        .filter(|(_, per_put, bound)| *per_put <= 0.0 || per_put > bound)
        .collect();
    ensure!(
        exceeded.is_empty(),
        "counters out of bounds (name, per put, budget): {exceeded:.2?}"
    );
    Ok(())
}
