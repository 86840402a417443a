//! etcd's v3 API on the client port: the gRPC services, the JSON gateway, the health checks and the `etcd_*`
//! metrics. Requests are validated in the same order and with the same error messages as in etcd, then passed
//! to [`Core`] through module `access`, which checks permissions. The services do not depend on Raft or on how
//! key-values are stored.

mod access;
mod alarm;
mod auth_server;
pub mod check;
mod cluster;
pub mod convert;
mod election;
mod gateway;
mod health;
mod kv;
mod kv_server;
mod lease;
mod lock;
mod maintenance;
mod metrics;
mod oversized;
mod range_stream;
mod renewals;
mod session;
mod snapshot;
mod watch_server;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd_client::proto::{PbClusterServer, PbLeaseServer, PbMaintenanceServer, PbResponseHeader};
use machine::Query;
use machine::command::{Body, KeyRanges};
use machine::outcome::CommandResult;
use machine::query::{QueryKind, QueryResult};
use machine::record::meta::Location;
use node::Core;
use node::{KeySpace, Queried, ServerError};
use node::{Registry, command};
use proto::election::election_server::ElectionServer;
use proto::lock::lock_server::LockServer;
use tonic::Status;
use tonic::codec::CompressionEncoding;
use watch::Hub;

/// The etcd version that this API reports. etcd's client 3.7 can require 3.6, and this is the first release of that with the
/// permission checks of module `access`. `docs/design/etcd-http.md` says what the number promises.
pub const ETCD_VERSION: &str = "3.6.11";
/// The cluster version of an etcd of that version, which is also its storage version.
const ETCD_CLUSTER_VERSION: &str = "3.6.0";

/// Implements the etcd services and holds their shared state.
#[derive(Clone)]
pub struct Etcd {
    core: Arc<Core>,
    hub: Arc<Hub>,
    snapshots: snapshot::Permits,
    renewals: Arc<renewals::Renewals>,
    counters: Arc<metrics::Counters>,
    /// Interval between progress notifications on idle watches.
    progress_interval: Duration,
}

/// Registers all etcd services.
pub fn register(registry: &mut Registry<'_>, hub: &Arc<Hub>) {
    let etcd = Etcd {
        core: registry.core.clone(),
        hub: hub.clone(),
        snapshots: snapshot::Permits::default(),
        renewals: renewals::queues(),
        counters: metrics::register(registry, hub),
        progress_interval: Duration::from_millis(registry.config.limits.watch_progress_ms),
    };
    // The generated servers have these methods without a common trait.
    macro_rules! serve {
        ($($server:ident),*) => {$(
            let server = $server::new(etcd.clone()).accept_compressed(CompressionEncoding::Gzip);
            let server = server.max_decoding_message_size(types::limits::MESSAGE_BYTES);
            registry.grpc(oversized::Reworded(server));
        )*};
    }
    serve!(
        PbLeaseServer,
        PbClusterServer,
        PbMaintenanceServer,
        LockServer,
        ElectionServer
    );
    registry.grpc(node::reads::EncodeOffRuntime {
        service: kv_server::KvServer::new(etcd.clone()),
        blocking: registry.core.env().blocking,
    });
    registry.grpc(watch_server::WatchServer::new(etcd.clone()));
    registry.grpc(oversized::Reworded(auth_server::AuthServer(etcd.clone())));
    registry.client_http(gateway::router(registry.core.env().blocking));
    registry.client_http(health::router(etcd));
    registry.hooks(Arc::new(alarm::AlarmProblems(Arc::downgrade(registry.core))));
    registry.descriptors(tonic::include_file_descriptor_set!("etcd"));
    registry.descriptors(proto::CONCURRENCY_DESCRIPTORS);
}

/// The result of an applied command, with its response header.
struct WriteResult {
    header: PbResponseHeader,
    result: Option<CommandResult>,
}

impl Etcd {
    fn header(&self, revision: i64, location: Location, term: u64) -> PbResponseHeader {
        PbResponseHeader {
            cluster_id: self.core.cluster_id().0,
            member_id: self.core.node_id().0,
            revision,
            raft_term: self.core.client_term(location, term),
        }
    }

    /// Applies a command without checking permissions. Handlers use [`Etcd::write`].
    async fn propose(
        &self,
        space: &KeySpace,
        body: Body,
        writable: Option<&KeyRanges>,
    ) -> Result<WriteResult, Status> {
        self.check_alarms(space, &body)?;
        let mut command = command(space, body);
        command.writable = writable.cloned().map(Box::new);
        let proposed = self.core.propose(space.partition, command).await;
        let proposed = proposed.map_err(|error| self.failed_proposal(error))?;
        let header = self.header(proposed.reply.revision, proposed.location, proposed.term);
        Ok(WriteResult {
            header,
            result: proposed.reply.result,
        })
    }

    /// Counts and converts the error of a proposal.
    fn failed_proposal(&self, error: ServerError) -> Status {
        if error.is_transient() {
            self.counters.failed_proposals.fetch_add(1, Ordering::Relaxed);
        }
        error.into()
    }

    fn header_of(&self, queried: &Queried) -> PbResponseHeader {
        self.header(queried.response.revision, queried.location, queried.term)
    }
}

fn query_of(space: &KeySpace, kind: QueryKind) -> Query {
    Query {
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        kind: Some(kind),
        ..Query::default()
    }
}

/// Returns the error for a result whose type does not match the request. This is always a server bug.
fn unexpected_result(operation: &str) -> Status {
    Status::internal(format!(
        "the state machine returned an unexpected result for {operation}"
    ))
}

fn query_result(queried: Queried) -> Result<QueryResult, Status> {
    queried
        .response
        .result
        .ok_or_else(|| unexpected_result("a query"))
}
