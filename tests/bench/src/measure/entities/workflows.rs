//! Sagas and approvals against Temporal's development server, a burst of messages to one receiver, and the memory of waiting
//! invocations. `python/workflows.py` has the member and the callers.

use tokio::process::Command;

use super::CALLERS;
use super::application::Application;
use super::python::{isolated, numbers};
use crate::load::WARM_UP;
use crate::measure::median;
use crate::report::{Row, medians, row};
use crate::{Options, process, progress};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python/workflows.py");
/// The number of timers that fall due together.
pub const BURST: u64 = 4000;
/// The numbers of concurrent sagas that Temporal is tried with. Its best counts, because too many overload it.
const TEMPORAL_CALLERS: [u64; 2] = [16, 64];

/// The number of invocations that wait in the end.
pub fn sleepers(options: &Options) -> u64 {
    options.entities / 10
}

fn script<'a>(command: &'a mut Command, options: &Options, what: &str, callers: u64) -> &'a mut Command {
    command
        .args([SCRIPT, what])
        .arg(format!("--callers={callers}"))
        .arg(format!("--rounds={}", options.rounds))
        .arg(format!("--warm-up={}", WARM_UP.as_secs_f64()))
        .arg(format!("--seconds={}", options.seconds))
}

/// Measures both systems.
pub async fn run(options: &Options) -> anyhow::Result<Vec<Row>> {
    let application = Application::start(options, 64).await?;
    let member = application
        .join(Command::new(&options.python).args([SCRIPT, "member"]), 1)
        .await?;
    let measure = async |what: &str, first: u64, count: u64| {
        progress(format!("entities: {what}"));
        let mut command = Command::new(&options.python);
        script(&mut command, options, what, CALLERS)
            .args([format!("--first={first}"), format!("--count={count}")]);
        numbers(application.configure(&mut command)).await
    };
    let all = sleepers(options);
    measure("sleepers", 0, all / 10).await?;
    let few_bytes = tree_bytes(member.pid)?;
    measure("sleepers", all / 10, all).await?;
    let all_bytes = tree_bytes(member.pid)?;
    drop(member);
    drop(application);

    let application = Application::start(options, 64).await?;
    let member = application
        .join(Command::new(&options.python).args([SCRIPT, "member"]), 1)
        .await?;
    let measure = async |what: &str| {
        progress(format!("entities: {what}"));
        let mut command = Command::new(&options.python);
        script(&mut command, options, what, CALLERS).arg(format!("--count={BURST}"));
        numbers(application.configure(&mut command)).await
    };
    let many = measure("many-receivers").await?;
    let one = measure("one-receiver").await?;
    let sagas = measure("sagas").await?;
    let approvals = measure("approvals").await?;
    drop(member);
    drop(application);

    let temporal = best_of_temporal(options, "temporal").await?;
    let temporal_approvals = best_of_temporal(options, "temporal-approvals").await?;
    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    Ok(vec![
        medians("a burst of messages, each to its own receiver", "s", &many, &[]),
        row(
            "burst to one receiver, relative to many",
            "x",
            median(one) / median(many),
        ),
        medians("sagas of three steps, Python", "/s", &sagas, &[]),
        medians("the same in Temporal", "/s", &temporal, &[]),
        row(
            "sagas, relative to Temporal",
            "x",
            median(sagas) / median(temporal),
        ),
        medians("approval workflows, Python", "/s", &approvals, &[]),
        medians("approval workflows in Temporal", "/s", &temporal_approvals, &[]),
        row(
            "approvals, relative to Temporal",
            "x",
            median(approvals) / median(temporal_approvals),
        ),
        row(
            "memory of a member with a tenth of the waiting invocations",
            "MB",
            megabytes(few_bytes),
        ),
        row("the same with all of them", "MB", megabytes(all_bytes)),
        row(
            "memory with all waiting invocations, relative to a tenth",
            "x",
            all_bytes as f64 / few_bytes as f64,
        ),
    ])
}

async fn best_of_temporal(options: &Options, what: &str) -> anyhow::Result<Vec<f64>> {
    let mut best = vec![0.0];
    for callers in TEMPORAL_CALLERS {
        progress(format!("entities: {what} with {callers} callers"));
        let rates = numbers(script(&mut isolated(&options.python), options, what, callers)).await?;
        if median(rates.clone()) > median(best.clone()) {
            best = rates;
        }
    }
    Ok(best)
}

/// Returns the anonymous memory of a Python member and its bridge.
fn tree_bytes(pid: u32) -> anyhow::Result<u64> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
    let mut bytes = process::anonymous_bytes(pid)?;
    for child in children.split_whitespace() {
        bytes += process::anonymous_bytes(child.parse()?)?;
    }
    Ok(bytes)
}
