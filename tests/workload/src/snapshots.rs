//! Snapshot workload. While clients write, one client takes, pins and prunes snapshots and restores the
//! namespace under a second name.
//!
//! At the end, the workload reads the repository without the cluster's help and restores a new cluster from
//! the newest set. Everything must agree with the clients' history.

mod copy;
mod published;
mod requests;
mod restored;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use checker::history::Outcome;
use checker::snapshots::{self, Job, Operation, Request, Response, TakeRequest};
use etcd_client::Client as Etcd;
use machine::record::meta::Location;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use serde::{Deserialize, Serialize};

use crate::client::{Client, REQUEST_TIMEOUT};
use crate::log::{self, Log};
use crate::process::{EtcdWorkload, Process};
use crate::record::{Checker, DynRecorder, History, ProcessId, Recorder, classify_error};
use crate::{Finding, Workload, etcd, kv};
pub(crate) use copy::{remove_namespace, run_restore};
pub use published::{ClusterRestorer, RepositoryAccess, RestorePoint};
use requests::JOB_TIMEOUT;
pub(crate) use restored::read_all;

/// The name of the workload and of its namespace.
pub(crate) const NAME: &str = "snapshots";
/// Bytes of padding per value. A very small state would be stored inline with its manifest, and the snapshot
/// would have no files.
const PADDING: usize = 2000;

/// The data that the checker needs in addition to the operations.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metadata {
    log: Option<Log>,
    /// The repository's contents. While clients run, it holds only the namespace copies restored so far.
    published: snapshots::RepositoryContents,
}

/// The `snapshots` workload.
#[derive(Default)]
pub struct Snapshots {
    record: Recorder<Snapshots>,
    /// Whether a client has taken the operator role.
    has_operator: AtomicBool,
    /// The newest set that is known to exist.
    set: AtomicU64,
}

#[async_trait]
impl Workload for Snapshots {
    fn name(&self) -> &'static str {
        NAME
    }

    async fn work(&self, client: Client) {
        if !self.has_operator.swap(true, Ordering::Relaxed) {
            return self.run_operator(&client).await;
        }
        let mut number = 0;
        let mut process = Process::start(&self.record, &client, self.namespace()).await;
        while client.is_running() {
            number += 1;
            let request = if client.once_in(10) {
                Request::ReadAppliedIndex
            } else {
                Request::Store(padded(kv::next_request(&client, number)))
            };
            if process.execute(request).await.is_none() || client.once_in(50) {
                process.reconnect().await;
            }
            client.pause(0, 60).await;
        }
    }

    async fn finish(&self, client: &Client) -> Result<(), String> {
        let published = client.context.snapshots.as_ref();
        let published = published.ok_or("no snapshot repository is configured")?;
        requests::check_no_running_jobs(client).await?;
        // All faults are healed and no job is running, so this must succeed.
        let mut operator = Operator::new(client);
        let job = operator.take(self, 0).await.ok_or("the final snapshot failed")?;
        if job.set == 0 {
            return Err(format!("snapshot jobs {:?} produced no set", job.ids));
        }
        let space = find_space(client, self.namespace()).await?;
        self.copy(client, &job, &space).await?;
        let (log, _) = log::read(client, client.any_node(), self.namespace()).await?;
        let mut published = published.read(&space).await?;
        published.restored = Some(restored::restore_and_read(client, &job, &space).await?);
        self.record.with_metadata(|metadata| {
            published.snapshots.append(&mut metadata.published.snapshots);
            *metadata = Metadata {
                log: Some(log),
                published,
            };
        });
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Checker for Snapshots {
    type Request = Request;
    type Response = Response;
    type Metadata = Metadata;

    fn check(history: &History<Snapshots>) -> Vec<Finding> {
        let Metadata { log, published } = &history.metadata;
        let (indexes, stored) = kv_operations(&history.operations);
        let mut findings = kv::check_against_log(&stored, log.as_ref());
        for at in findings.iter_mut().filter_map(|finding| finding.at.as_mut()) {
            at.operation = indexes[at.operation];
            at.conflicts.iter_mut().for_each(|other| *other = indexes[*other]);
        }
        let Some(log) = log else { return findings };
        let verdict = snapshots::check(&history.operations, log, published);
        findings.extend(Finding::from_verdict(verdict, |found| match found.operation {
            Some(at) => Finding::at("published", at, &found.text),
            None => Finding::new(found.text),
        }));
        findings
    }

    fn concerns(request: &Request, key: &str) -> bool {
        match request {
            Request::Store(request) => kv::touches(request, key),
            Request::ReadAppliedIndex | Request::Take(_) | Request::Pin(_) | Request::Prune => true,
        }
    }

    /// Snapshot operations can be slow without faults: the repository may be slow, and snapshots are
    /// throttled on a busy node.
    fn may_time_out(request: &Request) -> bool {
        match request {
            Request::Store(_) | Request::ReadAppliedIndex => false,
            Request::Take(_) | Request::Pin(_) | Request::Prune => true,
        }
    }
}

#[async_trait]
impl EtcdWorkload for Snapshots {
    async fn perform(client: &mut Etcd, request: &Request) -> Result<Response, Outcome<()>> {
        match request {
            Request::Store(request) => etcd::execute(client, request).await.map(Response::Store),
            Request::ReadAppliedIndex => {
                let status = client.status().await.map_err(|error| classify_error(&error))?;
                Ok(Response::AppliedIndex {
                    revision: status.header().map_or(0, |header| header.revision()),
                    index: partition_index(status.raft_index()),
                })
            }
            Request::Take(_) | Request::Pin(_) | Request::Prune => {
                Err(Outcome::Failed("not supported by the etcd API".into()))
            }
        }
    }
}

/// The partition's own log index. The etcd API adds an offset if the slot has moved, as it can before the namespace exists.
fn partition_index(reported: u64) -> u64 {
    let moved_once = Location {
        epoch: 1,
        ..Location::default()
    };
    reported % moved_once.continuous_index(0)
}

fn padded(mut request: checker::revision::Request) -> checker::revision::Request {
    if let checker::revision::Request::Put { value, .. } = &mut request {
        value.push_str(&".".repeat(PADDING));
    }
    request
}

/// Extracts the key-value operations, with their indexes in the full history.
fn kv_operations(history: &[Operation]) -> (Vec<usize>, Vec<checker::revision::Operation>) {
    let stored = history.iter().enumerate().filter_map(|(at, operation)| {
        let Request::Store(request) = &operation.request else {
            return None;
        };
        let outcome = match &operation.outcome {
            Outcome::Ok(Response::Store(response)) => Outcome::Ok(response.clone()),
            Outcome::Ok(other) => Outcome::Unknown(format!("unexpected response {other:?}")),
            Outcome::Failed(text) => Outcome::Failed(text.clone()),
            Outcome::Unknown(text) => Outcome::Unknown(text.clone()),
        };
        let operation = checker::revision::Operation {
            client: operation.client,
            node: operation.node,
            call_ns: operation.call_ns,
            return_ns: operation.return_ns,
            request: request.clone(),
            outcome,
        };
        Some((at, operation))
    });
    stored.unzip()
}

/// Looks up a namespace, including its slot and partition.
async fn find_space(client: &Client, name: &str) -> Result<v1::Namespace, String> {
    let mut cluster = ClusterClient::new(client.channel(client.any_node()));
    let listed = cluster.list_namespaces(v1::ListNamespacesRequest {});
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, listed).await;
    let listed = listed.map_err(|_| "timed out listing namespaces")?;
    let listed = listed.map_err(|status| status.to_string())?.into_inner();
    let mut spaces = listed.namespaces.into_iter();
    let found = spaces.find(|space| space.name == name);
    found.ok_or_else(|| format!("namespace {name} not found"))
}

/// The client that takes snapshots. It opens a new session after each request that does not succeed.
struct Operator<'a> {
    client: &'a Client,
    process_id: ProcessId,
    session: u64,
    seq: u64,
}

impl<'a> Operator<'a> {
    fn new(client: &'a Client) -> Operator<'a> {
        Operator {
            client,
            process_id: ProcessId::initial(client),
            session: 0,
            seq: 0,
        }
    }

    /// Requests snapshots and waits for the job to finish.
    async fn take(&mut self, owner: &Snapshots, at_least: u64) -> Option<Job> {
        if self.session == 0 {
            self.session = requests::open_session(self.client).await?;
            self.seq = 0;
        }
        self.seq += 1;
        let order = TakeRequest {
            session: self.session,
            seq: self.seq,
            min_index: at_least,
        };
        let node = self.client.any_node();
        let taking = requests::take(self.client, node, owner.namespace(), order);
        match self.execute(owner, node, Request::Take(order), taking).await {
            Some(Response::Taken(job)) => Some(job),
            _ => {
                // It is unknown whether the session recorded this sequence number, so abandon the session.
                self.session = 0;
                None
            }
        }
    }

    async fn execute(
        &mut self,
        owner: &Snapshots,
        node: usize,
        request: Request,
        call: impl Future<Output = Result<Response, Outcome<()>>>,
    ) -> Option<Response> {
        owner
            .record
            .run_with_timeout(
                self.client,
                &mut self.process_id,
                node,
                JOB_TIMEOUT,
                request,
                call,
            )
            .await
    }

    /// Reads the partition's applied Raft index.
    async fn applied_index(&mut self, owner: &Snapshots) -> Option<u64> {
        let (node, mut etcd) = self.client.connect(owner.namespace()).await;
        let call = Snapshots::perform(&mut etcd, &Request::ReadAppliedIndex);
        let record = &owner.record;
        let result = record.run(
            self.client,
            &mut self.process_id,
            node,
            Request::ReadAppliedIndex,
            call,
        );
        match result.await? {
            Response::AppliedIndex { index, .. } => Some(index),
            _ => None,
        }
    }
}

impl Snapshots {
    async fn run_operator(&self, client: &Client) {
        let mut operator = Operator::new(client);
        while client.is_running() {
            client.pause(100, 1000).await;
            let node = client.any_node();
            let set = self.set.load(Ordering::Relaxed);
            match client.below(8) {
                0 => {
                    let pruning = requests::prune(client, node);
                    operator.execute(self, node, Request::Prune, pruning).await;
                }
                1 if set != 0 => {
                    let pinning = requests::pin(client, node, set);
                    operator.execute(self, node, Request::Pin(set), pinning).await;
                }
                2..5 => {
                    if let Some(index) = operator.applied_index(self).await {
                        operator.take(self, index).await;
                    }
                }
                _ => {
                    if let Some(job) = operator.take(self, 0).await {
                        self.set.fetch_max(job.set, Ordering::Relaxed);
                        if job.set != 0
                            && client.once_in(3)
                            && let Ok(space) = find_space(client, self.namespace()).await
                        {
                            // A fault may make this fail. Only the restore in `finish` must succeed.
                            let _ = self.copy(client, &job, &space).await;
                        }
                    }
                }
            }
        }
    }

    /// Restores the namespace from a set under a second name and records its contents for the checker.
    async fn copy(&self, client: &Client, job: &Job, space: &v1::Namespace) -> Result<(), String> {
        let keep = |found| {
            self.record
                .with_metadata(|metadata| metadata.published.snapshots.push(found))
        };
        copy::restore_and_read(client, job, space, keep).await
    }
}
