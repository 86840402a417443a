//! The measurements, one file each. Each starts its own clusters and returns rows for the table.

pub mod curves;
pub mod failover;
pub mod idle;
pub mod lasting;
pub mod overload;
pub mod restart;
pub mod services;
pub mod snapshots;
pub mod throughput;
pub mod watchers;

use std::time::Duration;

use anyhow::{Context, bail};
use client::v1;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::Instant;
use types::PartitionId;

use crate::kv::Connection;
use crate::load::{CONNECTIONS, connect, key, value};
use crate::say;
use crate::system::System;

/// Longest that preparing a measurement may take.
const LIMIT: Duration = Duration::from_secs(90);
/// Most puts of one transaction while loading, and most bytes of their values.
const BATCH: usize = 100;
const BATCH_BYTES: usize = 1 << 20;

/// A namespace of the benchmark, and where it lives.
#[derive(Debug, Clone)]
pub struct Namespace {
    /// Its name.
    pub name: String,
    /// The partition that holds it.
    pub partition: PartitionId,
}

/// Makes namespaces, so that keys spread over the partitions: one key space lives in one partition.
pub async fn make_namespaces(system: &System, count: usize) -> anyhow::Result<Vec<Namespace>> {
    let cluster = client::Client::new(&system.endpoints, client::Options::default())?;
    let mut made = Vec::new();
    let end = Instant::now() + LIMIT;
    for number in 0..count {
        let name = format!("bench-{number:03}");
        let namespace = cluster.put_namespace(client::NewNamespace::named(&name)).await?;
        if Instant::now() > end {
            bail!("making {count} namespaces took longer than {LIMIT:?}; {number} are there");
        }
        made.push(Namespace {
            name,
            partition: PartitionId(namespace.partition),
        });
    }
    Ok(made)
}

/// What is written into each namespace.
#[derive(Debug, Clone, Copy)]
pub struct Keys {
    /// Its keys.
    pub count: u64,
    /// Of these, each so many is written; 1: all.
    pub every: u64,
    /// Bytes of a value.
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
        let mine = namespaces.iter().skip(part).step_by(CONNECTIONS);
        let numbers = &numbers;
        tasks.push(async move {
            let mut random = SmallRng::seed_from_u64(part as u64);
            for namespace in mine {
                let mut connection = connection.in_namespace(&namespace.name)?;
                for some in numbers.chunks(batch) {
                    let pairs = some.iter();
                    let pairs = pairs.map(|number| (key(*number), value(&mut random, keys.value_bytes)));
                    put_patiently(&mut connection, pairs.collect())
                        .await
                        .with_context(|| format!("load {}", namespace.name))?;
                }
            }
            anyhow::Ok(())
        });
    }
    futures::future::try_join_all(tasks).await?;
    say(format!("  loaded in {:.1} s", started.elapsed().as_secs_f64()));
    Ok(())
}

/// A bulk load may be told to wait now and then.
async fn put_patiently(connection: &mut Connection, pairs: Vec<(Vec<u8>, Vec<u8>)>) -> anyhow::Result<()> {
    let end = Instant::now() + LIMIT;
    while let Err(status) = connection.put_all(pairs.clone()).await {
        anyhow::ensure!(Instant::now() < end, status);
        say(format!("  once more after: {}", status.message()));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// The partitions as one node sees them.
pub async fn partitions(endpoint: &str) -> anyhow::Result<Vec<v1::Partition>> {
    let cluster = client::Client::new([endpoint], client::Options::default())?;
    Ok(cluster.partitions(&[]).await?)
}

/// Waits until it is so, for [`LIMIT`] at most.
pub async fn until(what: &str, is_so: impl Fn() -> bool) -> anyhow::Result<()> {
    let end = Instant::now() + LIMIT;
    while !is_so() {
        if Instant::now() > end {
            bail!("waited {LIMIT:?} in vain until {what}");
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

/// One figure of each of several measurements.
pub fn each<T>(all: &[T], pick: impl Fn(&T) -> f64) -> Vec<f64> {
    all.iter().map(pick).collect()
}

/// The value in the middle.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => values[count / 2],
        count => (values[count / 2 - 1] + values[count / 2]) / 2.0,
    }
}

/// The largest.
pub fn largest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NAN, f64::max)
}
