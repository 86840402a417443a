//! Moves of namespaces: the pause of their own writes, the impact on other clients, and memory use.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::v1::move_slots_request::Operation as Move;
use holdfast_client::{NewNamespace, PartitionId, v1};
use tokio::time::{Instant, sleep};
use types::limits::DEFAULT_PARTITIONS;

use super::permits::of_size;
use super::{ClientImpact, client_of, half_peak, megabytes, row, unschedule};
use crate::kv::Connection;
use crate::load::{self, Load, Operation, VALUE_BYTES};
use crate::measure::{Namespace, create_namespaces, largest, median, partitions, write_keys};
use crate::report::{Row, Section, medians};
use crate::system::{DEFAULT_CLUSTER, System};
use crate::{Options, process, progress};

const SMALL_MB: u64 = 10;
/// Delay between the probe's response and its next put.
const PROBE_DELAY: Duration = Duration::from_millis(5);
/// How long the probe continues after a move, while the nodes learn of it.
const AFTER_MOVE: Duration = Duration::from_secs(1);
/// The cluster is idle if it commits at most [`IDLE_ENTRIES`] in this time.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// Allows for ticks of the partitions' clocks. A removal commits many entries per second.
const IDLE_ENTRIES: u64 = 10;

/// Moves namespaces of three sizes, and then splits and merges a busy partition.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let system = System::start(options, DEFAULT_CLUSTER).await?;
    unschedule(&system).await?;
    let large_mb = (options.keys / 1000).max(4 * SMALL_MB);
    let sizes_mb = [SMALL_MB, large_mb / 3, large_mb];
    let names = sizes_mb.map(|size_mb| format!("moved-{size_mb}"));
    for (name, size_mb) in names.iter().zip(sizes_mb) {
        let created = client_of(&system)?
            .put_namespace(NewNamespace::named(name))
            .await?;
        let namespace = Namespace {
            name: name.clone(),
            partition: PartitionId(created.partition),
        };
        write_keys(&system, &[namespace], of_size(size_mb)).await?;
    }
    let mut rows = memory_rows(options, &system, &names, sizes_mb).await?;
    wait_for_removal(&system).await?;
    let rate = half_peak(&system).await?;
    for index in [0, 2] {
        let work = format!("move of {} MB", sizes_mb[index]);
        progress(format!("moves: {work}"));
        let mut impacts = Vec::new();
        let mut pauses_ms = Vec::new();
        for _ in 0..options.rounds {
            let moved = move_with_probe(&system, &names[index]);
            let cleanup = wait_for_removal(&system);
            let (pause_ms, impact) = ClientImpact::measure(&system, rate, &impacts, moved, cleanup).await?;
            pauses_ms.push(pause_ms);
            impacts.push(impact);
        }
        rows.push(medians(&format!("{work}, pause"), "ms", &pauses_ms, &[]));
        rows.extend(ClientImpact::rows(&impacts, &work, rate));
    }
    system.stop().await?;
    let failed = split_and_merge(options).await? as f64;
    rows.push(row("split and merge, failed requests", "", failed));
    Ok(Section {
        title: "Moving namespaces".to_owned(),
        note: "A namespace moves to a new partition or back, while clients write to another at half the peak rate. The pause is \
            the slowest put of one client that writes to the moving namespace. Memory is the largest increase of any \
            node's resident set during a move without load. For the split and the merge, 64 clients write to 16 \
            namespaces without retries. Command: `make bench ONLY=moves`."
            .to_owned(),
        rows,
    })
}

/// Starts a move and waits until it is done.
async fn perform(system: &System, operation: Move) -> anyhow::Result<v1::SlotMove> {
    let cluster = client_of(system)?;
    let id = cluster.move_slots(operation, false).await?.id;
    loop {
        sleep(Duration::from_millis(100)).await;
        let mut moves = cluster.slot_moves().await?.into_iter();
        let found = moves
            .find(|found| found.id == id)
            .context("the move is not listed")?;
        if found.ended_wall_ms != 0 {
            ensure!(
                found.state == "done",
                "the move is {}: {}",
                found.state,
                found.error
            );
            return Ok(found);
        }
    }
}

/// Waits until the source of a move has removed its records, which takes longer the more there are.
async fn wait_for_removal(system: &System) -> anyhow::Result<()> {
    let committed = async || {
        let all = partitions(&system.endpoints[0]).await?;
        anyhow::Ok(all.iter().map(|partition| partition.committed).sum::<u64>())
    };
    loop {
        let before = committed().await?;
        sleep(IDLE_PERIOD).await;
        // The sum falls when a partition is retired.
        if committed().await?.abs_diff(before) <= IDLE_ENTRIES {
            return Ok(());
        }
    }
}

/// Moves a namespace to a new partition or, if it has one of its own, back to an original one without the load.
async fn move_namespace(system: &System, name: &str) -> anyhow::Result<()> {
    let all = partitions(&system.endpoints[0]).await?;
    let holder = |name: &str| {
        let found = all
            .iter()
            .find(|partition| partition.namespaces.iter().any(|held| held == name));
        found
            .map(|partition| partition.id)
            .context("no partition has the namespace")
    };
    let loaded = holder("default")?;
    let has_own = holder(name)? > DEFAULT_PARTITIONS;
    let request = v1::MoveNamespace {
        name: name.to_owned(),
        to: (1..=DEFAULT_PARTITIONS).find(|id| has_own && *id != loaded),
    };
    perform(system, Move::Namespace(request)).await.map(drop)
}

/// Returns the slowest put to the namespace during its move, in milliseconds.
async fn move_with_probe(system: &System, name: &str) -> anyhow::Result<f64> {
    let mut connection = Connection::open(&system.endpoints[0]).await?.in_namespace(name)?;
    let mut moving = std::pin::pin!(async {
        move_namespace(system, name).await?;
        sleep(AFTER_MOVE).await;
        anyhow::Ok(())
    });
    let mut slowest = Duration::ZERO;
    loop {
        let probe = async {
            let sent = Instant::now();
            connection.put(b"probe".to_vec(), vec![0; VALUE_BYTES]).await?;
            slowest = slowest.max(sent.elapsed());
            sleep(PROBE_DELAY).await;
            anyhow::Ok(())
        };
        tokio::select! {
            probed = probe => probed?,
            moved = &mut moving => break moved?,
        }
    }
    Ok(slowest.as_secs_f64() * 1000.0)
}

async fn memory_rows(
    options: &Options,
    system: &System,
    names: &[String; 3],
    sizes_mb: [u64; 3],
) -> anyhow::Result<Vec<Row>> {
    let mut peaks = sizes_mb.map(|_| Vec::new());
    for _ in 0..options.rounds {
        for (name, peaks) in names.iter().zip(&mut peaks) {
            wait_for_removal(system).await?;
            system.pids.iter().try_for_each(|pid| process::reset_peak(*pid))?;
            let before: anyhow::Result<Vec<_>> = system
                .pids
                .iter()
                .map(|pid| process::resident_bytes(*pid))
                .collect();
            move_namespace(system, name).await?;
            let mut growth = Vec::new();
            for (pid, before) in system.pids.iter().zip(before?) {
                growth.push(megabytes(process::peak_bytes(*pid)?.saturating_sub(before)));
            }
            peaks.push(largest(&growth));
        }
        progress(format!("moves: {peaks:.0?} MB above the baseline"));
    }
    let peaks = peaks.map(median);
    let memory = |(size_mb, peak)| row(format!("memory for a move of {size_mb} MB"), "MB", peak);
    let mut rows: Vec<Row> = sizes_mb.into_iter().zip(peaks).map(memory).collect();
    let grown = (peaks[2] - peaks[1]) / (sizes_mb[2] - sizes_mb[1]) as f64 * 100.0;
    rows.push(row("extra memory relative to the extra size moved", "%", grown));
    Ok(rows)
}

/// Returns the number of puts that failed.
async fn split_and_merge(options: &Options) -> anyhow::Result<u64> {
    let system = System::start(options, DEFAULT_CLUSTER).await?;
    let namespaces = create_namespaces(&system, 16).await?;
    let partition = namespaces[0].partition.0;
    let names = namespaces.into_iter().map(|namespace| namespace.name);
    let load = Load::closed_loop(Operation::Put, 64).over(names.collect());
    let work = async {
        for _ in 0..options.rounds {
            let split = perform(&system, Move::Split(v1::SplitPartition { partition })).await?;
            sleep(AFTER_MOVE).await;
            let merge = v1::MergePartition {
                partition: split.target,
                into: partition,
            };
            perform(&system, Move::Merge(merge)).await?;
            sleep(AFTER_MOVE).await;
        }
        anyhow::Ok(())
    };
    let (moved, result) = load::run_during(&system.endpoints, &load, work).await?;
    moved?;
    system.stop().await?;
    Ok(result.errors)
}
