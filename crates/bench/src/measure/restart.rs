//! How long a killed node takes until it serves again, with many keys in many partitions.

use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::Instant;

use super::{Keys, Namespace, make_namespaces, write_keys};
use crate::kv::Connection;
use crate::load::{VALUE_BYTES, key};
use crate::process::{self, Recipe, Signal};
use crate::report::{Row, Section, Target, medians};
use crate::system::{Kind, System};
use crate::{Options, profile, say};

/// Key spaces a partition, on average, so that nearly every partition has one.
const NAMESPACES_PER_PARTITION: usize = 3;
/// Longest restart that is waited for.
const LIMIT: Duration = Duration::from_secs(120);
/// Of a restart, a profile shows so much.
const PROFILED: Duration = Duration::from_secs(3);

/// Measures with 64 and with 256 partitions.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut rows = Vec::new();
    for partitions in [64, 256] {
        say(format!(
            "restart: {} keys in {partitions} partitions",
            options.keys
        ));
        let system = System::start(options, Kind::Holdfast { partitions }).await?;
        let namespaces = make_namespaces(&system, partitions as usize * NAMESPACES_PER_PARTITION).await?;
        let keys = Keys {
            count: options.keys.div_ceil(namespaces.len() as u64),
            every: 1,
            value_bytes: VALUE_BYTES,
        };
        write_keys(&system, &namespaces, keys).await?;
        rows.extend(
            measure(
                options,
                &system,
                &namespaces,
                &format!("{partitions} partitions"),
                Target::AtMost(3.0),
            )
            .await?,
        );
        system.stop().await?;
    }
    let note = format!(
        "{} keys of 256 bytes; one node killed with kill -9 and started again at once; every key space is read through \
         that node. Each round kills the next node.",
        options.keys
    );
    Ok(Section {
        title: "Restart after kill -9".to_string(),
        note,
        rows,
        plot: None,
    })
}

/// Kills and starts one node for each round, until each has had its turn. Those that were started here end with this.
pub(super) async fn measure(
    options: &Options,
    system: &System,
    namespaces: &[Namespace],
    of: &str,
    target: Target,
) -> anyhow::Result<[Row; 2]> {
    let (mut own_s, mut all_s, mut started_here) = (Vec::new(), Vec::new(), Vec::new());
    for (pid, endpoint) in system.pids.iter().zip(&system.endpoints).take(options.rounds) {
        let recipe = Recipe::of(*pid)?;
        process::signal(*pid, Signal::Kill)?;
        process::wait_gone(*pid, Duration::from_secs(10)).await?;
        let started = Instant::now();
        let log = std::env::temp_dir().join(format!("bench-{pid}-restarted.log"));
        let child = recipe.start(&log)?;
        let name = format!("restart, {of}");
        let recording = profile::record(options.profile.as_deref(), &name, child.id().as_slice(), PROFILED)?;
        for (serializable, seconds) in [(true, &mut own_s), (false, &mut all_s)] {
            let waited = wait_all(endpoint, namespaces, serializable, started).await;
            seconds.push(waited.with_context(|| format!("its output is in {}", log.display()))?);
        }
        profile::finish(recording)?;
        std::fs::remove_file(&log).context("remove its log")?;
        started_here.push(child);
    }
    for mut child in started_here {
        child.kill().await.context("kill a restarted node")?;
    }
    say(format!(
        "  serving from its own state after {own_s:.2?} s, linearizably after {all_s:.2?} s"
    ));
    Ok(
        [("linearizably", all_s), ("from its own state", own_s)].map(|(how, seconds)| {
            medians(
                &format!("restart with {of}, until every key space answers {how}"),
                "s",
                &seconds,
                &[],
                target,
            )
        }),
    )
}

async fn wait_all(
    endpoint: &str,
    namespaces: &[Namespace],
    serializable: bool,
    started: Instant,
) -> anyhow::Result<f64> {
    let connection = wait_connected(endpoint, started).await?;
    let ask = namespaces
        .iter()
        .map(|namespace| wait_answer(&connection, namespace, serializable, started));
    futures::future::try_join_all(ask).await?;
    Ok(started.elapsed().as_secs_f64())
}

async fn wait_connected(endpoint: &str, started: Instant) -> anyhow::Result<Connection> {
    loop {
        match Connection::open(endpoint).await {
            Ok(connection) => return Ok(connection),
            Err(error) if started.elapsed() > LIMIT => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn wait_answer(
    connection: &Connection,
    namespace: &Namespace,
    serializable: bool,
    started: Instant,
) -> anyhow::Result<()> {
    let mut connection = connection.in_namespace(&namespace.name)?;
    loop {
        let outcome = connection.get(key(0), serializable).await;
        match outcome {
            Ok(range) if !range.kvs.is_empty() => return Ok(()),
            _ if started.elapsed() < LIMIT => tokio::time::sleep(Duration::from_millis(20)).await,
            other => bail!(
                "{} (partition {}) did not come back: {other:?}",
                namespace.name,
                namespace.partition
            ),
        }
    }
}
