//! The time and size of the console's pages, in a cluster with many partitions and in one with many instances.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{NewSnapshot, SnapshotJobId, v1};
use tokio::time::{Instant, timeout};

use super::services::fleet::Fleet;
use super::snapshots::{client_of, unschedule};
use super::{Keys, SETUP_TIMEOUT, create_namespaces, largest, write_keys};
use crate::load::VALUE_BYTES;
use crate::report::{Row, Section, medians, row};
use crate::system::{Kind, NODES, System};
use crate::{Options, progress, scrape};

const PARTITIONS: u32 = 1024;
/// The contents of the namespace whose keys are browsed.
const KEYS: Keys = Keys {
    count: 10_000,
    every: 1,
    value_bytes: VALUE_BYTES,
};
/// Texts with which a page reports that it is incomplete.
const FAILURES: [&str; 2] = ["Cannot load", "has lost quorum"];

/// A page's label, its URL below `/console`, and a text that it contains only if it shows the cluster's data.
type Page<'a> = (&'a str, &'a str, &'a str);

/// The results so far.
#[derive(Default)]
struct Results {
    times: Vec<Row>,
    sizes: Vec<Row>,
    slowest_ms: f64,
}

/// Measures the pages of both clusters.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut results = Results::default();
    many_partitions(options, &mut results).await?;
    many_instances(options, &mut results).await?;
    let slowest = row("slowest load of any page", "ms", results.slowest_ms);
    let note = format!(
        "The time from connecting until the last byte of a page's HTML, without a browser's rendering. Each page is \
         loaded from each of the {NODES} controllers in every round, without a warm-up. The first cluster has \
         {PARTITIONS} partitions, and {} keys in the namespace that is browsed. A snapshot job over \
         all partitions is running, one partition at a time, except for the pages of the finished job and its set. The \
         second cluster has the service of `fleet`, with {} shards, and its update is in progress. Authorization is \
         off. Command: `make bench ONLY=console`.",
        KEYS.count, options.shards
    );
    Ok(Section {
        title: "Web console".to_string(),
        note,
        rows: [vec![slowest], results.times, results.sizes].concat(),
    })
}

async fn many_partitions(options: &Options, results: &mut Results) -> anyhow::Result<()> {
    progress(format!("console: {PARTITIONS} partitions"));
    let partitions = PARTITIONS;
    let system = System::start(options, Kind::Holdfast { partitions }).await?;
    unschedule(&system).await?;
    let namespaces = create_namespaces(&system, 1).await?;
    write_keys(&system, &namespaces, KEYS).await?;
    let client = client_of(&system)?;
    let limit = |at_once| client.set_snapshot_limits(v1::SnapshotLimits { at_once });
    limit(1).await?;
    let mut updates = client.create_snapshot(NewSnapshot::default()).await?;
    let mut job = updates.next().await?.context("the snapshot job has no status")?;
    drop(updates);
    let first = &namespaces[0];
    let job_url = format!("/snapshots/jobs/{}", job.id);
    let partition = format!("/cluster/partitions/{}", first.partition.0);
    let keys = format!("/keys?namespace={}", first.name);
    let pages: &[Page] = &[
        ("overview", "", "1,025"),
        ("cluster", "/cluster", "/cluster/partitions/"),
        ("partition", &partition, &first.name),
        ("snapshots", "/snapshots", &job_url),
        ("running snapshot job", &job_url, "1,025"),
        ("keys", &keys, "key="),
        ("audit", "/audit", "PutNamespace"),
    ];
    let prefix = format!("{PARTITIONS} partitions");
    results.measure(options, &system, &prefix, pages).await?;
    let is_running = !client.snapshot_jobs(true).await?.is_empty();
    ensure!(
        is_running,
        "the snapshot job ended before the pages were measured"
    );

    // 0 removes the limit.
    limit(0).await?;
    let mut updates = client.watch_snapshot_job(SnapshotJobId(job.id)).await?;
    let finish = async {
        while let Some(update) = updates.next().await? {
            job = update;
        }
        anyhow::Ok(())
    };
    timeout(SETUP_TIMEOUT, finish)
        .await
        .context("the snapshot job timed out")??;
    ensure!(job.set != 0, "the snapshot job is {}: {}", job.state, job.error);
    let set_url = format!("/snapshots/sets/{}", job.set);
    let pages: &[Page] = &[
        ("finished snapshot job", &job_url, &set_url),
        ("snapshot set", &set_url, "1,025"),
    ];
    results.measure(options, &system, &prefix, pages).await?;
    system.stop().await
}

async fn many_instances(options: &Options, results: &mut Results) -> anyhow::Result<()> {
    let fleet = Fleet::create(options).await?;
    let plan = fleet
        .start_update(Duration::from_secs(options.start_seconds.into()))
        .await?;
    let service = |tab: &str| format!("/services/default/fleet{tab}");
    let plan_url = format!("/changes/default/fleet/{plan}");
    let pages: &[Page] = &[
        ("overview", "", "fleet"),
        ("services", "/services", &service("")),
        ("topology", &service(""), "data shard "),
        ("instances", &service("/instances"), "logs?instance="),
        ("versions", &service("/versions"), "environment.VERSION"),
        ("events", &service("/events"), "events?instance="),
        ("volumes", &service("/volumes"), "attached"),
        ("changes", "/changes", &plan_url),
        ("changes of the service", "/changes/default/fleet", &plan_url),
        ("change plan", &plan_url, "switchover"),
        ("hosts and sites", "/hosts", "site-9"),
        ("host", "/hosts/1", &service("")),
        ("site", "/hosts/sites/site-0", "/console/hosts/"),
        ("entities", "/entities", "Entities"),
    ];
    let prefix = format!("{} instances", fleet.instances());
    results.measure(options, &fleet.system, &prefix, pages).await?;
    let is_open = fleet.open_plan().await?.is_some();
    ensure!(is_open, "the update ended before the pages were measured");
    fleet.stop().await
}

impl Results {
    async fn measure(
        &mut self,
        options: &Options,
        system: &System,
        cluster: &str,
        pages: &[Page<'_>],
    ) -> anyhow::Result<()> {
        for (label, url, expected) in pages {
            let mut times_ms = Vec::new();
            let mut bytes = 0;
            for node in (0..NODES).cycle().take(options.rounds * NODES) {
                let start = Instant::now();
                let html = scrape::get(&system.http_address(node), &format!("/console{url}")).await?;
                times_ms.push(start.elapsed().as_secs_f64() * 1000.0);
                bytes = bytes.max(html.len());
                let content = html.split_once("<main").map_or("", |(_, content)| content);
                ensure!(
                    content.contains(expected),
                    "/console{url} lacks {expected:?}: {content:.2000}"
                );
                let failure = FAILURES.iter().find_map(|text| Some(&html[html.find(text)?..]));
                ensure!(
                    failure.is_none(),
                    "/console{url}: {:.300}",
                    failure.unwrap_or_default()
                );
            }
            progress(format!("  {label}: {times_ms:.0?} ms, {bytes} bytes"));
            let label = format!("{cluster}, {label}");
            self.slowest_ms = self.slowest_ms.max(largest(&times_ms));
            self.times.push(medians(&label, "ms", &times_ms, &[]));
            self.sizes
                .push(row(&format!("{label}, size"), "KB", bytes as f64 / 1e3));
        }
        Ok(())
    }
}
