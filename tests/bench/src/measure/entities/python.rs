//! Durable calls in Python, compared with Ray actors that write to etcd. `python/callers.py` makes the calls.
//!
//! Parts of Ray contact other hosts by default. The script turns those off.
//! Ray and its etcd also run in a network namespace that has only a loopback interface, and in a process namespace, so
//! that none of Ray's processes outlives the run. This program runs itself in them with `--ray-only`.

use std::process::Stdio;

use anyhow::{Context, ensure};
use tokio::process::Command;

use super::CALLERS;
use super::application::Application;
use crate::load::WARM_UP;
use crate::measure::median;
use crate::report::{Row, medians, row};
use crate::system::{Kind, System};
use crate::{Options, progress};

const CALLERS_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python/callers.py");
const MEMBER_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/entities/counter.py");

/// The number of counters that the Python callers use.
pub fn counters(options: &Options) -> u64 {
    options.entities / 100
}

/// Measures both systems.
pub async fn run(options: &Options) -> anyhow::Result<Vec<Row>> {
    progress("entities: calls in Python");
    let application = Application::start(options, 64).await?;
    let member = application
        .join(Command::new(&options.python).arg(MEMBER_SCRIPT), 1)
        .await?;
    let ours = numbers(application.configure(&mut callers(options, "holdfast"))).await?;
    drop((member, application));

    progress("entities: Ray actors on etcd");
    let program = std::env::current_exe().context("locate the current executable")?;
    let ray = numbers(
        isolated(&program)
            .args(std::env::args_os().skip(1))
            .arg("--ray-only"),
    )
    .await?;
    let relative = median(ours.clone()) / median(ray.clone());
    Ok(vec![
        medians("durable calls, Python", "/s", &ours, &[]),
        medians("Ray actors that write to etcd", "/s", &ray, &[]),
        row("Python, relative to Ray", "x", relative),
    ])
}

/// Inside the namespaces: starts etcd, measures Ray and prints the rates.
pub async fn print_ray_rates(options: &Options) -> anyhow::Result<()> {
    let loopback = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status()
        .await;
    ensure!(
        loopback.context("run ip")?.success(),
        "cannot enable the loopback interface"
    );
    let etcd = System::start(options, Kind::Etcd { which: 0 }).await?;
    let mut command = callers(options, "ray");
    let rates = numbers(command.arg("--etcd").args(&etcd.endpoints)).await?;
    println!("{}", serde_json::to_string(&rates)?);
    Ok(())
}

/// Runs a program in network and process namespaces of its own.
pub fn isolated(program: &std::path::Path) -> Command {
    let mut command = Command::new("unshare");
    command
        .args([
            "--map-root-user",
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])
        .arg(program);
    command
}

fn callers(options: &Options, system: &str) -> Command {
    let mut command = Command::new(&options.python);
    command
        .args([CALLERS_SCRIPT, system])
        .arg(format!("--callers={CALLERS}"))
        .arg(format!("--counters={}", counters(options)))
        .arg(format!("--rounds={}", options.rounds))
        .arg(format!("--warm-up={}", WARM_UP.as_secs_f64()))
        .arg(format!("--seconds={}", options.seconds));
    command
}

/// Runs a program that prints the result of each round as a JSON array.
pub async fn numbers(command: &mut Command) -> anyhow::Result<Vec<f64>> {
    let program = command.as_std().get_program().display().to_string();
    let command = command.stdin(Stdio::null()).stdout(Stdio::piped());
    let child = command.kill_on_drop(true).spawn();
    let output = child.with_context(|| format!("start {program}"))?;
    let output = output.wait_with_output().await?;
    ensure!(output.status.success(), "{program} failed: {}", output.status);
    serde_json::from_slice(&output.stdout).with_context(|| format!("parse the output of {program}"))
}
