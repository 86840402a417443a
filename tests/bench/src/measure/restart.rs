//! The time a killed node takes to serve again, with many keys in many partitions.

use std::time::Duration;

use anyhow::{Context, bail};
use testkit::Wait;
use tokio::time::Instant;

use super::{Keys, Namespace, create_namespaces, write_keys};
use crate::kv::Connection;
use crate::load::{VALUE_BYTES, key};
use crate::report::{Row, Section, medians};
use crate::system::{Kind, System};
use crate::{Options, process, profile, progress};

/// Average number of namespaces per partition, chosen so that nearly every partition gets one.
const NAMESPACES_PER_PARTITION: usize = 3;
/// Timeout of a restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// Length of the profiled part of a restart.
const PROFILE_WINDOW: Duration = Duration::from_secs(3);

/// Measures with 64 and with 256 partitions.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut rows = Vec::new();
    for partitions in [64, 256] {
        progress(format!(
            "restart: {} keys in {partitions} partitions",
            options.keys
        ));
        let system = System::start(options, Kind::Holdfast { partitions }).await?;
        let namespaces = create_namespaces(&system, partitions as usize * NAMESPACES_PER_PARTITION).await?;
        let keys = Keys {
            count: options.keys.div_ceil(namespaces.len() as u64),
            every: 1,
            value_bytes: VALUE_BYTES,
        };
        write_keys(&system, &namespaces, keys).await?;
        rows.extend(measure(options, &system, &namespaces, &format!("{partitions} partitions")).await?);
        system.stop().await?;
    }
    let note = format!(
        "The cluster holds {} keys with 256-byte values. One node is killed with kill -9 and restarted \
         immediately. The time runs until that node serves linearizable reads of every namespace. Each round kills \
         the next node. Command: `make bench ONLY=restart`.",
        options.keys
    );
    Ok(Section {
        title: "Restart after kill -9".to_string(),
        note,
        rows,
    })
}

/// Kills and restarts one node per round, each node at most once. The restarted nodes are killed on return.
pub(super) async fn measure(
    options: &Options,
    system: &System,
    namespaces: &[Namespace],
    label: &str,
) -> anyhow::Result<[Row; 2]> {
    let mut serializable_s = Vec::new();
    let mut linearizable_s = Vec::new();
    let mut restarted = Vec::new();
    for (pid, endpoint) in system.pids.iter().zip(&system.endpoints).take(options.rounds) {
        let launch = process::kill_all(&[*pid]).await?.remove(0);
        let started = Instant::now();
        let log = std::env::temp_dir().join(format!("bench-{pid}-restarted.log"));
        let child = launch.start(&log)?;
        let name = format!("restart, {label}");
        let recording = profile::record(
            options.profile.as_deref(),
            &name,
            child.id().as_slice(),
            PROFILE_WINDOW,
        )?;
        for (serializable, seconds) in [(true, &mut serializable_s), (false, &mut linearizable_s)] {
            let waited = wait_all(endpoint, namespaces, serializable, started).await;
            seconds.push(waited.with_context(|| format!("see the node's log in {}", log.display()))?);
        }
        profile::finish(recording)?;
        std::fs::remove_file(&log).context("remove the node's log")?;
        restarted.push(child);
    }
    for mut child in restarted {
        child.kill().await.context("kill a restarted node")?;
    }
    progress(format!(
        "  serializable reads after {serializable_s:.2?} s, linearizable reads after {linearizable_s:.2?} s"
    ));
    Ok([
        ("", linearizable_s),
        (", until serializable reads", serializable_s),
    ]
    .map(|(how, seconds)| medians(&format!("restart with {label}{how}"), "s", &seconds, &[])))
}

async fn wait_all(
    endpoint: &str,
    namespaces: &[Namespace],
    serializable: bool,
    started: Instant,
) -> anyhow::Result<f64> {
    let connection = wait_connected(endpoint, started).await?;
    let reads = namespaces
        .iter()
        .map(|namespace| wait_readable(&connection, namespace, serializable, started));
    futures::future::try_join_all(reads).await?;
    Ok(started.elapsed().as_secs_f64())
}

async fn wait_connected(endpoint: &str, started: Instant) -> anyhow::Result<Connection> {
    let wait = Wait::up_to(RESTART_TIMEOUT.saturating_sub(started.elapsed()));
    wait.every(Duration::from_millis(10))
        .retry(async || Connection::open(endpoint).await)
        .await
}

async fn wait_readable(
    connection: &Connection,
    namespace: &Namespace,
    serializable: bool,
    started: Instant,
) -> anyhow::Result<()> {
    let mut connection = connection.in_namespace(&namespace.name)?;
    let read = async || match connection.get(key(0), serializable).await {
        Ok(range) if !range.kvs.is_empty() => Ok(()),
        other => Err(other),
    };
    let wait = Wait::up_to(RESTART_TIMEOUT.saturating_sub(started.elapsed()));
    if let Err(last) = wait.every(Duration::from_millis(20)).retry(read).await {
        bail!(
            "{} (partition {}) is not readable after the restart: {last:?}",
            namespace.name,
            namespace.partition
        );
    }
    Ok(())
}
