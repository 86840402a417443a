//! Point-in-time restore workload. Clients add elements to two namespaces, and now and then read the cluster's time. One
//! client restores a namespace to random times and revisions. At the end, whole clusters are restored to random times,
//! and to one after the last write. `check` compares every restored state with the history.

mod check;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use checker::history::Outcome;
use checker::revision::KvPair;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::snapshots_client::SnapshotsClient;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::client::Client;
use crate::record::{DynRecorder, ProcessId, Recorder, classify_error, classify_status, parse_number};
use crate::snapshots::{RestorePoint, read_all, remove_namespace, run_restore};
use crate::{Workload, space};

/// The name of the workload.
pub const NAME: &str = "archive";
const NAMESPACES: [&str; 2] = [NAME, "archive-second"];
/// The namespace that restores fill.
const COPY: &str = "archive-copy";
const RESTORE_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of random times to which a cluster is restored at the end.
const CLUSTER_RESTORES: usize = 3;

/// An operation. Those of one `chain` are sent one after the other to one controller, and all but the last succeed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Adds an element to the namespace with this index.
    Add {
        chain: u64,
        namespace: usize,
        element: u64,
    },
    /// Reads the cluster's time.
    ReadTime { chain: u64 },
}

/// The result of an operation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Response {
    Added,
    TimeMs(u64),
}

/// The elements of a namespace, each with the revision that added it.
type Elements = BTreeMap<u64, i64>;

/// What was restored.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Point {
    TimeMs(u64),
    Revision(i64),
}

/// The result of one restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Restored {
    point: Point,
    /// In the order of [`NAMESPACES`]. `None` for one that was not restored.
    namespaces: [Option<Vec<(u64, i64)>>; 2],
}

/// The data that the checker needs in addition to the operations.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metadata {
    /// The namespaces at the end of the run.
    last: Option<[Vec<(u64, i64)>; 2]>,
    restored: Vec<Restored>,
    /// The restores that found the archive corrupt.
    corrupt: Vec<String>,
    clocks_may_jump: bool,
}

/// The `archive` workload.
#[derive(Default)]
pub struct Archive {
    record: Recorder<Archive>,
    /// Whether a client has taken the operator role.
    has_operator: AtomicBool,
    /// The highest known revision of each namespace.
    revisions: [AtomicI64; 2],
}

#[async_trait]
impl Workload for Archive {
    fn name(&self) -> &'static str {
        NAME
    }

    async fn prepare(&self, client: &Client) -> Result<(), Status> {
        space::create(client, client.any_node(), NAMESPACES[1])
            .await
            .map(drop)
    }

    async fn work(&self, client: Client) {
        let is_operator = !self.has_operator.swap(true, Ordering::Relaxed);
        let mut process = ProcessId::initial(&client);
        let mut next = client.id * 1_000_000;
        while client.is_running() {
            if is_operator {
                // A fault may make this fail. Only the restores in `finish` must succeed.
                let _ = tokio::time::timeout(RESTORE_TIMEOUT, self.restore_namespace(&client)).await;
                client.pause(100, 400).await;
            } else {
                self.run_chain(&client, &mut process, &mut next).await;
            }
        }
    }

    async fn finish(&self, client: &Client) -> Result<(), String> {
        let last = read_namespaces(client).await?;
        let end_ms = read_time(client.channel(client.any_node())).await;
        let end_ms = end_ms.map_err(|status| status.to_string())?;
        let waiting = async {
            loop {
                let intervals = intervals(client).await.unwrap_or_default();
                if let Some(interval) = intervals.iter().find(|interval| interval.until_ms > end_ms) {
                    return (interval.until_ms, intervals);
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        };
        let reached = tokio::time::timeout(RESTORE_TIMEOUT, waiting).await;
        let (latest_ms, intervals) = reached.map_err(|_| format!("the archive does not reach {end_ms}"))?;
        let latest = self.restore_cluster(client, latest_ms).await?;
        if latest != last {
            let text = format!("the restore to {latest_ms} lacks writes that were read before {end_ms}");
            self.record.with_metadata(|metadata| metadata.corrupt.push(text));
        }
        for _ in 0..CLUSTER_RESTORES {
            self.restore_cluster(client, random_time(client, &intervals))
                .await?;
        }
        self.record.with_metadata(|metadata| {
            metadata.last = Some(last);
            metadata.clocks_may_jump = client.context.clocks_may_jump;
        });
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Archive {
    /// Sends operations to one controller until one fails. `next` is the last number that this client has used.
    async fn run_chain(&self, client: &Client, process: &mut ProcessId, next: &mut u64) {
        let (node, channel) = client.connect_any().await;
        *next += 1;
        let chain = *next;
        let mut is_unbroken = true;
        while is_unbroken && client.is_running() && !client.once_in(100) {
            let response = if client.once_in(8) {
                let call = async {
                    let time = read_time(channel.clone()).await;
                    time.map(Response::TimeMs)
                        .map_err(|status| classify_status(&status))
                };
                self.record
                    .run(client, process, node, Request::ReadTime { chain }, call)
                    .await
            } else {
                *next += 1;
                let element = *next;
                let namespace = client.below(2) as usize;
                let request = Request::Add {
                    chain,
                    namespace,
                    element,
                };
                let call = self.add(channel.clone(), namespace, element);
                self.record.run(client, process, node, request, call).await
            };
            is_unbroken = response.is_some();
            client.pause(0, 30).await;
        }
    }

    async fn add(
        &self,
        channel: tonic::transport::Channel,
        namespace: usize,
        element: u64,
    ) -> Result<Response, Outcome<()>> {
        let mut etcd = crate::client::etcd(channel, NAMESPACES[namespace]).await;
        let put = etcd.put(element.to_string(), "", None).await;
        let put = put.map_err(|error| classify_error(&error))?;
        self.revisions[namespace].fetch_max(
            put.header().map_or(0, |header| header.revision()),
            Ordering::Relaxed,
        );
        Ok(Response::Added)
    }

    async fn restore_namespace(&self, client: &Client) -> Result<(), String> {
        let intervals = intervals(client).await.map_err(|status| status.to_string())?;
        remove_namespace(client, COPY).await?;
        let namespace = client.below(2) as usize;
        let mut request = v1::RestoreNamespaceRequest {
            namespace: NAMESPACES[namespace].to_owned(),
            new_name: COPY.to_owned(),
            ..Default::default()
        };
        let point = if client.once_in(2) {
            let latest = self.revisions[namespace].load(Ordering::Relaxed);
            request.to_revision = 1 + client.below(latest.max(1) as u64) as i64;
            Point::Revision(request.to_revision)
        } else {
            request.to_ms = random_time(client, &intervals);
            Point::TimeMs(request.to_ms)
        };
        let status = run_restore(client, request).await.map_err(|status| {
            // Retention may delete a segment during a restore, and a disk fault may corrupt a snapshot's download.
            if status.message().contains("cannot replay") && !status.message().contains("not found") {
                let text = format!("the restore to {point:?} failed: {}", status.message());
                self.record.with_metadata(|metadata| metadata.corrupt.push(text));
            }
            status.to_string()
        })?;
        let (_, pairs) = read_all(client, COPY).await?;
        // An earlier restore that timed out may have filled the namespace since.
        if pairs.len() as u64 != status.keys_restored {
            return Ok(());
        }
        let mut namespaces = [None, None];
        namespaces[namespace] = Some(elements(&pairs));
        self.keep(point, namespaces);
        Ok(())
    }

    async fn restore_cluster(&self, client: &Client, time_ms: u64) -> Result<[Vec<(u64, i64)>; 2], String> {
        let access = client.context.snapshots.as_ref();
        let restorer = &access.ok_or("no snapshot repository is configured")?.restorer;
        let mut restored = client.clone();
        restored.context.endpoints = vec![restorer.restore_cluster(RestorePoint::Time(time_ms)).await?];
        let found = read_namespaces(&restored).await;
        restorer.stop_cluster().await;
        let found = found?;
        self.keep(Point::TimeMs(time_ms), found.clone().map(Some));
        Ok(found)
    }

    fn keep(&self, point: Point, namespaces: [Option<Vec<(u64, i64)>>; 2]) {
        let restored = Restored { point, namespaces };
        self.record
            .with_metadata(|metadata| metadata.restored.push(restored));
    }
}

fn elements(pairs: &[KvPair]) -> Vec<(u64, i64)> {
    pairs
        .iter()
        .map(|pair| (parse_number(&pair.key), pair.modified))
        .collect()
}

/// A cluster that is restored to a time before a namespace was created lacks it.
async fn read_namespaces(client: &Client) -> Result<[Vec<(u64, i64)>; 2], String> {
    let mut found = [Vec::new(), Vec::new()];
    for (name, found) in NAMESPACES.into_iter().zip(&mut found) {
        match read_all(client, name).await {
            Ok((_, pairs)) => *found = elements(&pairs),
            Err(text) if text.contains("does not exist") => {}
            Err(text) => return Err(text),
        }
    }
    Ok(found)
}

async fn read_time(channel: tonic::transport::Channel) -> Result<u64, Status> {
    let status = ClusterClient::new(channel)
        .status(v1::StatusRequest::default())
        .await?;
    Ok(status.into_inner().time_ms)
}

/// Returns at least one interval.
async fn intervals(client: &Client) -> Result<Vec<v1::RestorableInterval>, Status> {
    let mut snapshots = SnapshotsClient::new(client.channel(client.any_node()));
    let times = snapshots
        .list_restorable_times(v1::ListRestorableTimesRequest {})
        .await?;
    let intervals = Some(times.into_inner().intervals).filter(|intervals| !intervals.is_empty());
    intervals.ok_or_else(|| Status::not_found("no time can be restored"))
}

/// The end of an interval is likely, because a chain is easily overrated there.
fn random_time(client: &Client, intervals: &[v1::RestorableInterval]) -> u64 {
    let interval = intervals[client.below(intervals.len() as u64) as usize];
    if client.once_in(4) {
        return interval.until_ms;
    }
    interval.from_ms + client.below(interval.until_ms - interval.from_ms + 1)
}
