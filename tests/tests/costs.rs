//! What the common paths of a write cost, counted and not timed: the same on a busy machine. Who makes one dearer finds out here,
//! and either mends it or says why in `docs/performance.md` and raises its bound.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use etcd_client::Client;
use tests::{Cluster, http, skip};

/// What valgrind counts: its name, how valgrind is asked, and what stands before the number in its answer.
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
/// What one put may cost of these on each path, its making included: about a seventh more than `docs/performance.md` has.
const BOUNDS: [(&str, [u64; 3]); 4] = [
    ("codec", [6000, 10, 1150]),
    ("apply", [34_000, 40, 4900]),
    ("state", [80_000, 49, 7800]),
    ("log", [24_000, 20, 2800]),
];
/// How often each path is gone; and half as often, so that what comes before does not count.
const TIMES: u64 = 2000;

/// Example `hot-path` of crate `storage`, which is built with the tests.
fn program() -> Result<PathBuf> {
    let me = std::env::current_exe()?;
    let built = me.ancestors().nth(2).context("no folder of what was built")?;
    let program = built.join("examples/hot-path");
    ensure!(
        program.exists(),
        "{} is missing: cargo build --examples",
        program.display()
    );
    Ok(program)
}

/// The count of a whole run.
fn count(tool: &[&str], before: &str, path: &str, times: u64) -> Result<u64> {
    let output = Command::new("valgrind")
        .args(tool)
        .arg(program()?)
        .args([path, &times.to_string()])
        .output()
        .context("run valgrind")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{path}: {said}");
    let mut lines = said.lines().filter_map(|line| line.split_once(before));
    let (_, count) = lines.next().with_context(|| format!("no count: {said}"))?;
    let count = count.split_whitespace().next().unwrap_or_default();
    count.replace(',', "").parse().context("a count")
}

#[test]
fn the_paths_of_a_put_cost_no_more_instructions_allocations_and_copies() -> Result<()> {
    if Command::new("valgrind").arg("--version").output().is_err() {
        return skip::skip("valgrind is not installed");
    }
    let mut dear = Vec::new();
    for (path, bounds) in BOUNDS {
        for ((what, tool, before), bound) in COUNTS.into_iter().zip(bounds) {
            let of = |times| count(tool, before, path, times);
            let each = (of(TIMES)? - of(TIMES / 2)?) / (TIMES / 2);
            println!("{path}: {each} {what}, at most {bound}");
            if each == 0 || each > bound {
                dear.push(format!("{path}: {each} {what} a put, {bound} are allowed"));
            }
        }
    }
    ensure!(dear.is_empty(), "{dear:?}");
    Ok(())
}

/// Puts that follow each other, and what each may cost all three nodes. On 2026-12-21 it was 2.2 syncs and 1.3 messages, on a
/// busy machine up to 2.9 and 2.3: followers take fewer entries together then, and what goes on by time counts more. Threads
/// fall asleep and are woken 14 times.
const PUTS: usize = 500;
const WAKE_UPS: &str = "voluntary_ctxt_switches";
const SUMS: [(&str, f64); 4] = [
    (WAKE_UPS, 30.0),
    ("holdfast_log_fsyncs_total", 4.0),
    ("holdfast_log_operations_total", 4.0),
    ("holdfast_peer_messages_sent_total", 4.0),
];

/// Counters of all nodes together: their own, and the kernel's of their threads.
fn counters(cluster: &Cluster) -> Result<BTreeMap<&'static str, f64>> {
    let mut sums = BTreeMap::new();
    for (position, node) in cluster.nodes.iter().enumerate() {
        let (_, mut text) = http::get(&node.http, "/metrics")?;
        for thread in std::fs::read_dir(format!("/proc/{}/task", cluster.pid(position)?))? {
            // It may just have ended.
            text += &std::fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        }
        for (name, _) in SUMS {
            let samples = text.lines().filter(|line| line.starts_with(name));
            let values = samples.filter_map(|line| line.split_whitespace().last()?.parse::<f64>().ok());
            *sums.entry(name).or_default() += values.sum::<f64>();
        }
    }
    Ok(sums)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_costs_no_more_messages_syncs_and_wake_ups() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    let mut client = Client::connect([&cluster.nodes[0].client], None).await?;
    client.put("warm", "up", None).await?;
    let before = counters(&cluster)?;
    for number in 0..PUTS {
        client.put(format!("key-{number}"), vec![7; 256], None).await?;
    }
    let after = counters(&cluster)?;
    let costs = SUMS.map(|(name, bound)| (name, (after[name] - before[name]) / PUTS as f64, bound));
    println!("each put costs {costs:.2?}");
    let dear: Vec<_> = costs
        .iter()
        .filter(|(_, each, bound)| *each <= 0.0 || each > bound)
        .collect();
    ensure!(dear.is_empty(), "what a put costs, and may cost: {dear:.2?}");
    Ok(())
}
