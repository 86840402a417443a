//! The controllers' CPU time for one `apply`, among few services and among many.

use std::time::Duration;

use holdfast_client::{Client, v1};
use tokio::time::Instant;

use super::hosts::Hosts;
use super::{HOSTS, PARTITIONS, apply, create_services, numbered};
use crate::report::{Row, row};
use crate::system::{Kind, System};
use crate::{Options, progress};

const FEW: usize = 200;
const MANY: usize = 2000;
/// Number of measured applies. They are the last of `FEW` or `MANY`.
const APPLIES: usize = 100;
const IDLE: Duration = Duration::from_secs(3);

pub(super) async fn measure(options: &Options) -> anyhow::Result<Vec<Row>> {
    let partitions = PARTITIONS;
    let system = System::start(options, Kind::Holdfast { partitions }).await?;
    let hosts = Hosts::start(&system.endpoints, HOSTS).await?;
    let few_ms = cost_ms(&system, &hosts, FEW).await?;
    let many_ms = cost_ms(&system, &hosts, MANY).await?;
    system.stop().await?;
    let label = |count: usize| format!("one `apply` among {count} services, CPU");
    Ok(vec![
        row(&label(FEW), "ms", few_ms),
        row(&label(MANY), "ms", many_ms),
        row(
            &format!("`apply` among {MANY} services, relative to {FEW}"),
            "x",
            many_ms / few_ms,
        ),
    ])
}

/// Grows the cluster to `count` services of one instance, and returns the cost of each of the last ones.
async fn cost_ms(system: &System, hosts: &Hosts, count: usize) -> anyhow::Result<f64> {
    progress(format!("services: applies among {count}"));
    let first = count - APPLIES;
    create_services(&system.endpoints, hosts.ready()..first, 1).await?;
    hosts.wait_ready(first).await?;
    tokio::time::sleep(IDLE).await;
    let before_idle = system.cpu_seconds()?;
    tokio::time::sleep(IDLE).await;
    let before = system.cpu_seconds()?;
    let idle_rate = (before - before_idle) / IDLE.as_secs_f64();

    let client = Client::new(&system.endpoints, holdfast_client::Options::default())?;
    let start = Instant::now();
    for number in first..count {
        apply(&client, &numbered(number), 1, v1::Launch::default()).await?;
    }
    hosts.wait_ready(count).await?;
    let used = system.cpu_seconds()? - before - idle_rate * start.elapsed().as_secs_f64();
    Ok(used * 1000.0 / APPLIES as f64)
}
