//! The time an endpoint change takes to reach all subscribers, for increasing numbers of subscribers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context;
use holdfast_client::{Client, ServiceName, v1};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::hosts::Hosts;
use super::{NAMESPACE, PARTITIONS, apply};
use crate::kv::ResponseStream;
use crate::load::connect;
use crate::measure::{largest, median, wait_until};
use crate::report::{Row, Section, row};
use crate::system::{Kind, System};
use crate::{Options, process, progress};

/// Total number of subscribers at each step. A step keeps the subscribers of the previous one.
const STEPS: [usize; 4] = [1000, 10_000, 30_000, 100_000];
/// Subscribers per connection.
const STREAMS_PER_CONNECTION: usize = 500;
/// Changes per step. Each toggles the readiness of the instance.
const CHANGES: usize = 10;

/// Runs the steps until one fails, and reports those that completed.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    progress("endpoints: increasing the number of subscribers");
    let partitions = PARTITIONS;
    let system = System::start(options, Kind::Holdfast { partitions }).await?;
    let hosts = Hosts::start(&system.endpoints, 1).await?;
    let service = ServiceName::new(NAMESPACE, "watched");
    let client = Client::new(&system.endpoints, holdfast_client::Options::default())?;
    let port = v1::Port {
        name: "http".to_owned(),
        port: 80,
    };
    let launch = v1::Launch {
        ports: vec![port],
        ..v1::Launch::default()
    };
    apply(&client, &service, 1, launch).await?;
    hosts.wait_ready(1).await?;
    let mut subscribers = Subscribers::default();
    let mut steps = Vec::new();
    let mut end = String::new();
    for count in STEPS {
        match one_step(&system, &hosts, &service, &mut subscribers, count).await {
            Ok(step) => steps.push(step),
            Err(error) => {
                progress(format!("  {count} subscribers: {error:#}"));
                end = format!(" The run stopped at {count} subscribers: {error:#}.");
                break;
            }
        }
    }
    let note = format!(
        "Subscribers connect to all three nodes, with {STREAMS_PER_CONNECTION} streams per connection. At each step a \
         host toggles the readiness of the service's only instance {CHANGES} times, and the time runs until \
         the last subscriber receives the change. The subscribers share two cores with the cluster.{end} \
         Command: `make bench ONLY=endpoints`."
    );
    Ok(Section {
        title: "Endpoint update fan-out".to_string(),
        note,
        rows: steps.iter().flat_map(Step::rows).collect(),
    })
}

/// The results for one number of subscribers.
struct Step {
    count: usize,
    /// For each change, the time until the last subscriber received it.
    last_ms: Vec<f64>,
    /// Maximum over the nodes.
    memory_mb: f64,
}

impl Step {
    fn rows(&self) -> Vec<Row> {
        let row =
            |label: &str, unit, value| row(&format!("{} subscribers, {label}", self.count), unit, value);
        vec![
            row(
                "time to last delivery, median",
                "ms",
                median(self.last_ms.clone()),
            ),
            row("time to last delivery, max", "ms", largest(&self.last_ms)),
            row("maximum node memory", "MB", self.memory_mb),
        ]
    }
}

async fn one_step(
    system: &System,
    hosts: &Hosts,
    service: &ServiceName,
    subscribers: &mut Subscribers,
    count: usize,
) -> anyhow::Result<Step> {
    subscribers.grow(system, service, count).await?;
    subscribers.wait_with_endpoint(count).await?;
    let mut last_ms = Vec::new();
    for change in 0..CHANGES {
        let is_ready = change % 2 == 1;
        let start = Instant::now();
        hosts.set_ready(is_ready);
        subscribers
            .wait_with_endpoint(if is_ready { count } else { 0 })
            .await?;
        last_ms.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    let mut memory_mb = Vec::new();
    for pid in &system.pids {
        memory_mb.push(process::resident_bytes(*pid)? as f64 / 1e6);
    }
    progress(format!(
        "  {count} subscribers: {last_ms:.0?} ms, memory {memory_mb:.0?} MB"
    ));
    Ok(Step {
        count,
        last_ms,
        memory_mb: largest(&memory_mb),
    })
}

/// Subscribers to the service's endpoints. Dropping this closes their streams.
#[derive(Default)]
struct Subscribers {
    streams: JoinSet<()>,
    /// Number of subscribers whose current view contains an endpoint.
    with_endpoint: Arc<AtomicUsize>,
}

impl Subscribers {
    /// Adds subscribers until there are `count`.
    async fn grow(&mut self, system: &System, service: &ServiceName, count: usize) -> anyhow::Result<()> {
        let missing = count - self.streams.len();
        let connections = connect(&system.endpoints, missing.div_ceil(STREAMS_PER_CONNECTION)).await?;
        let opened = connections
            .into_iter()
            .enumerate()
            .map(|(index, mut connection)| async move {
                let share = STREAMS_PER_CONNECTION.min(missing - index * STREAMS_PER_CONNECTION);
                let mut opened = Vec::new();
                for _ in 0..share {
                    opened.push(connection.endpoints(service).await.context("subscribe")?);
                }
                anyhow::Ok(opened)
            });
        for stream in futures::future::try_join_all(opened).await?.into_iter().flatten() {
            self.streams.spawn(subscriber(stream, self.with_endpoint.clone()));
        }
        Ok(())
    }

    async fn wait_with_endpoint(&self, count: usize) -> anyhow::Result<()> {
        let label = format!("{count} subscribers have an endpoint");
        wait_until(&label, || self.with_endpoint.load(Ordering::Relaxed) == count).await
    }
}

async fn subscriber(mut stream: ResponseStream, with_endpoint: Arc<AtomicUsize>) {
    let mut had_endpoint = false;
    while let Ok(Some(change)) = stream.next().await {
        let Ok(change) = v1::EndpointsChange::decode(change) else {
            return;
        };
        let has_endpoint = !change.endpoints.is_empty();
        if has_endpoint != had_endpoint && (has_endpoint || change.whole || !change.gone.is_empty()) {
            had_endpoint = has_endpoint;
            if had_endpoint {
                with_endpoint.fetch_add(1, Ordering::Relaxed)
            } else {
                with_endpoint.fetch_sub(1, Ordering::Relaxed)
            };
        }
    }
}
