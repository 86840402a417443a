//! The benchmarks, one file each, and their shared helpers. Each starts its own clusters and returns a table.

pub mod console;
pub mod curves;
pub mod entities;
pub mod failover;
pub mod idle;
pub mod listing;
pub mod overload;
pub mod release;
pub mod restart;
pub mod scaling;
pub mod security;
pub mod services;
pub mod snapshots;
pub mod stateful;
pub mod sustained;
pub mod throughput;
pub mod voters;
pub mod watchers;

use std::time::Duration;

use anyhow::{Context, bail};
use holdfast_client::PartitionId;
use holdfast_client::v1;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use testkit::Wait;
use tokio::time::Instant;

use crate::kv::Connection;
use crate::load::{CONNECTIONS, connect, key, value};
use crate::progress;
use crate::system::System;

/// Timeout of each setup step.
const SETUP_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum number of puts per transaction in a bulk load. `BATCH_BYTES` limits their total value size.
const BATCH: usize = 100;
const BATCH_BYTES: usize = 1 << 20;

/// A benchmark namespace and its partition.
#[derive(Debug, Clone)]
pub struct Namespace {
    /// Its name.
    pub name: String,
    /// The partition that holds it.
    pub partition: PartitionId,
}

/// Polls during setup, at an interval that adds little to the load of the cluster.
pub const SETUP_WAIT: Wait = Wait::up_to(SETUP_TIMEOUT).every(Duration::from_millis(50));

/// Creates `count` namespaces. A namespace lives in one partition, so spreading keys needs several.
pub async fn create_namespaces(system: &System, count: usize) -> anyhow::Result<Vec<Namespace>> {
    let cluster = holdfast_client::Client::new(&system.endpoints, holdfast_client::Options::default())?;
    let mut namespaces = Vec::new();
    let end = Instant::now() + SETUP_TIMEOUT;
    for number in 0..count {
        let name = format!("bench-{number:03}");
        let namespace = cluster
            .put_namespace(holdfast_client::NewNamespace::named(&name))
            .await?;
        if Instant::now() > end {
            bail!("creating {count} namespaces timed out after {SETUP_TIMEOUT:?}; created {number}");
        }
        namespaces.push(Namespace {
            name,
            partition: PartitionId(namespace.partition),
        });
    }
    Ok(namespaces)
}

/// The keys to write into each namespace.
#[derive(Debug, Clone, Copy)]
pub struct Keys {
    /// Number of keys in the namespace.
    pub count: u64,
    /// Only every n-th key is written. 1 writes all of them.
    pub every: u64,
    /// Value size.
    pub value_bytes: usize,
}

/// Writes the keys of each namespace.
pub async fn write_keys(system: &System, namespaces: &[Namespace], keys: Keys) -> anyhow::Result<()> {
    let connections = connect(&system.endpoints, CONNECTIONS).await?;
    let numbers: Vec<u64> = (0..keys.count).step_by(keys.every as usize).collect();
    let batch = (BATCH_BYTES / keys.value_bytes).clamp(1, BATCH);
    let started = Instant::now();
    let mut tasks = Vec::new();
    for (part, connection) in connections.into_iter().enumerate() {
        let share = namespaces.iter().skip(part).step_by(CONNECTIONS);
        let numbers = &numbers;
        tasks.push(async move {
            let mut random = SmallRng::seed_from_u64(part as u64);
            for namespace in share {
                let mut connection = connection.in_namespace(&namespace.name)?;
                for chunk in numbers.chunks(batch) {
                    let kvs = chunk.iter();
                    let kvs = kvs.map(|number| (key(*number), value(&mut random, keys.value_bytes)));
                    put_with_retry(&mut connection, kvs.collect())
                        .await
                        .with_context(|| format!("load {}", namespace.name))?;
                }
            }
            anyhow::Ok(())
        });
    }
    futures::future::try_join_all(tasks).await?;
    progress(format!("  loaded in {:.1} s", started.elapsed().as_secs_f64()));
    Ok(())
}

/// Writes a batch and retries on errors, because a bulk load may hit backpressure.
async fn put_with_retry(connection: &mut Connection, kvs: Vec<(Vec<u8>, Vec<u8>)>) -> anyhow::Result<()> {
    let put = async || {
        let written = connection.put_all(kvs.clone()).await;
        written.inspect_err(|status| progress(format!("  retrying after: {}", status.message())))
    };
    Wait::up_to(SETUP_TIMEOUT)
        .every(Duration::from_secs(1))
        .retry(put)
        .await?;
    Ok(())
}

/// The partitions as one node sees them.
pub async fn partitions(endpoint: &str) -> anyhow::Result<Vec<v1::Partition>> {
    let cluster = holdfast_client::Client::new([endpoint], holdfast_client::Options::default())?;
    Ok(cluster.partitions(&[]).await?)
}

/// Polls `condition` until it holds, for at most [`SETUP_TIMEOUT`].
pub async fn wait_until(description: &str, condition: impl Fn() -> bool) -> anyhow::Result<()> {
    let wait = Wait::up_to(SETUP_TIMEOUT).every(Duration::from_millis(1));
    let outcome = wait.retry(async || condition().then_some(()).ok_or(())).await;
    outcome
        .ok()
        .with_context(|| format!("timed out after {SETUP_TIMEOUT:?} waiting until {description}"))
}

/// Extracts one figure from each measurement.
pub fn each<T>(all: &[T], pick: impl Fn(&T) -> f64) -> Vec<f64> {
    all.iter().map(pick).collect()
}

/// The median, or NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => values[count / 2],
        count => (values[count / 2 - 1] + values[count / 2]) / 2.0,
    }
}

/// The maximum, or NaN if there are no values.
pub fn largest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NAN, f64::max)
}
