//! The `holdfast.v1.Agents` gRPC service, through which hosts register, send status reports and receive
//! assignments.

mod heartbeat_grace;
mod leases;
mod orphans;

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::meta::{Change, Host, PutHost, RemoveHost, SetHostLeaving};
use node::MetaWriter;
use node::rpc::{RpcResult, RpcStream, into_rpc_result};
use node::{Core, ServerError, meta_command};
use proto::v1;
use proto::v1::agents_server::{Agents, AgentsServer};
use proto::v1::from_host::What;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use types::PartitionId;

use crate::reconciler::ReconcilerState;
use crate::reconciler::hosts::{HostConnection, RECONNECT_GRACE};
use heartbeat_grace::HeartbeatGrace;

/// The lowest `HostHello.protocol` that may attach, which is that of the previous release's agents. What needs a higher one
/// must check the host's hello.
const OLDEST_PROTOCOL: u32 = 5;
/// How long a host may take to send its `HostHello`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after the previous message a host counts as silent, unless [`HeartbeatGrace`] adds to that.
const HEARTBEAT_OVERDUE: Duration = Duration::from_millis(types::limits::HOST_HEARTBEAT_MS * 3 / 2);
/// Maximum size of a message from a host. The largest is the status report for one service.
const MAX_REQUEST_BYTES: usize = 4 * 1024 * 1024;

/// Implements `holdfast.v1.Agents`.
#[derive(Clone)]
pub struct Service {
    meta: MetaWriter,
    services: Arc<ReconcilerState>,
    api: crate::Service,
    heartbeat_grace: Arc<HeartbeatGrace>,
}

/// Creates the gRPC service for the client port.
pub fn server(core: Arc<Core>, services: Arc<ReconcilerState>, api: crate::Service) -> AgentsServer<Service> {
    let service = Service {
        meta: MetaWriter { core },
        services,
        api,
        heartbeat_grace: Arc::default(),
    };
    AgentsServer::new(service).max_decoding_message_size(MAX_REQUEST_BYTES)
}

/// Refuses an agent that would ignore parts of its assignments. Its host's record stays, as that of any silent host.
fn check_protocol(hello: &v1::HostHello) -> Result<(), Status> {
    if hello.protocol >= OLDEST_PROTOCOL {
        return Ok(());
    }
    // The name has not been validated yet, so its length is limited here.
    Err(Status::failed_precondition(format!(
        "the agent of host {:.128} speaks protocol {}, but this controller requires protocol {OLDEST_PROTOCOL} or later; \
         upgrade holdfast on that host and restart its agent",
        hello.name, hello.protocol
    )))
}

/// Registers a host, unless it is already registered with the same attributes. Returns its id.
async fn register(core: &Core, services: &ReconcilerState, hello: v1::HostHello) -> Result<u64, ServerError> {
    let desired = Host {
        name: hello.name,
        uid: hello.uid,
        labels: hello.labels,
        cpu_milli: hello.cpu_milli,
        memory_bytes: hello.memory_bytes,
        ..Host::default()
    };
    let is_same = |known: &&Host| {
        let id = known.id;
        let leaving = known.leaving;
        **known
            == Host {
                id,
                leaving,
                ..desired.clone()
            }
    };
    if let Some(known) = core.map().hosts.iter().find(is_same) {
        return Ok(known.id);
    }
    let put = |replace| {
        let host = desired.clone();
        let command = meta_command(Change::PutHost(PutHost { host, replace }));
        core.propose(PartitionId::META, command)
    };
    let done = match put(false).await {
        // A host that lost its data directory may take over its name once the old host is unreachable.
        Err(ServerError::Refused(refusal))
            if refusal.kind() == RefusalKind::AlreadyExists
                && services.hosts.is_unreachable(refusal.detail as u64) =>
        {
            put(true).await?
        }
        other => other?,
    };
    core.refresh_map()?;
    match done.reply.result {
        Some(CommandResult::Allocated(allocated)) => Ok(allocated.id),
        other => Err(ServerError::Internal {
            text: format!("unexpected reply to host registration: {other:?}"),
        }),
    }
}

/// Registration renames the host that has the same `uid`, so the caller must be allowed to act as that host too.
async fn check_rename(core: &Core, hello: &v1::HostHello) -> Result<(), Status> {
    let call = auth::current()?;
    let owner = || {
        let map = core.map();
        let host = map.hosts.iter().find(|host| host.uid == hello.uid);
        host.map(|host| host.name.clone())
    };
    if !call.grants().map_err(|denial| denial.status())?.enforced || owner().as_ref() == Some(&hello.name) {
        return Ok(());
    }
    core.read_map().await?;
    match owner() {
        Some(name) => call.require(auth::Requirement::Host(name)).await,
        None => Ok(()),
    }
}

/// Processes a host's messages until its stream ends.
async fn receive_messages(
    core: Arc<Core>,
    services: Arc<ReconcilerState>,
    heartbeat_grace: Arc<HeartbeatGrace>,
    host: u64,
    connection: Arc<HostConnection>,
    mut inbound: Streaming<v1::FromHost>,
) {
    let mut is_silent = false;
    let set_silent = |overdue| {
        let affected = services.hosts.set_silent(host, &connection, overdue);
        affected
            .into_iter()
            .for_each(|service| services.requests.add_service(service));
    };
    loop {
        let limit = if is_silent {
            RECONNECT_GRACE - HEARTBEAT_OVERDUE
        } else {
            HEARTBEAT_OVERDUE + heartbeat_grace.extra(Instant::now())
        };
        // A report that is still queued on a replaced connection must not overwrite a newer one.
        let next = tokio::select! {
            biased;
            () = connection.closed() => break,
            next = inbound.next() => next,
            () = tokio::time::sleep(limit) => {
                if std::mem::replace(&mut is_silent, true) {
                    tracing::warn!(host, "host stopped sending heartbeats; closing its stream");
                    break;
                }
                set_silent(Some(HEARTBEAT_OVERDUE));
                continue;
            }
        };
        let Some(Ok(v1::FromHost { what })) = next else {
            break;
        };
        if std::mem::take(&mut is_silent) {
            heartbeat_grace.record_false_alarm(Instant::now());
            set_silent(None);
        }
        let hello = match &what {
            Some(What::Hello(hello)) => Some(hello),
            _ => None,
        };
        if services.hosts.record_message(host, hello) {
            services.requests.add_all();
        }
        let report = match what {
            Some(What::Facts(report)) => report,
            Some(What::Log(chunk)) => {
                connection.complete_log_read(chunk);
                continue;
            }
            Some(What::Answer(answer)) => {
                connection.complete_query(answer);
                continue;
            }
            // An agent opens a new stream to change its labels or capacity.
            Some(What::Hello(_)) | None => continue,
        };
        receive_report(&core, &services, host, &connection, report);
    }
    services.hosts.disconnect(host, &connection);
    services.requests.add_all();
}

fn receive_report(
    core: &Arc<Core>,
    services: &ReconcilerState,
    host: u64,
    connection: &Arc<HostConnection>,
    report: v1::HostFacts,
) {
    let service = report.space;
    let unassigned = orphans::classify(core, &report);
    connection.set_orphan(service, unassigned.as_ref().map(|found| found.orphan.clone()));
    let cluster_id = report.origin.as_ref().map_or(0, |origin| origin.cluster_id);
    if let Some(unassigned) = unassigned.filter(|found| !found.is_adoptable && cluster_id != 0) {
        if unassigned.is_lost_by_restore && !report.instances.is_empty() {
            connection.send_release(v1::ReleaseOrphanRequest {
                host,
                space: service,
                cluster_id,
                erase: false,
            });
        }
        // It uses the host's resources, but says nothing about this cluster's service with the same key space.
        services.hosts.record_foreign_report(host, report);
        return;
    }
    if core.is_key_space_deleted(service) {
        connection.send_deleted(service);
        // An empty report releases the resources counted for the deleted service.
        services.hosts.record_report(
            host,
            v1::HostFacts {
                space: service,
                ..v1::HostFacts::default()
            },
        );
        return;
    }
    if report.lease_request != 0 && connection.begin_lease(service, report.lease_request) {
        tokio::spawn(leases::grant(
            core.clone(),
            connection.clone(),
            host,
            service,
            report.lease_request,
        ));
    }
    if services.hosts.record_report(host, report) {
        services.requests.add_routine(service)
    } else {
        services.requests.add_service(service)
    }
}

fn outbound_stream(
    host: u64,
    core: &Core,
    connection: Arc<HostConnection>,
) -> impl Stream<Item = Result<v1::ToHost, Status>> + use<> {
    let welcome = v1::HostWelcome {
        host,
        cluster_id: core.cluster_id().0,
        accepts_partial: true,
    };
    let welcome = v1::ToHost {
        what: Some(v1::to_host::What::Welcome(welcome)),
    };
    let orders = futures::stream::unfold(connection, |connection| async move {
        Some((Ok(connection.next().await?), connection))
    });
    futures::stream::once(std::future::ready(Ok(welcome))).chain(orders)
}

async fn describe(core: &Core, services: &ReconcilerState, hosts: &[Host]) -> Vec<v1::Host> {
    let reports = core.collect_reports(&[PartitionId::META.0], false).await;
    let controllers = |host: &Host| {
        reports
            .values()
            .filter(|report| report.hosts.contains(&host.id))
            .count()
    };
    let map = core.map();
    let mut names = std::collections::BTreeMap::new();
    let hosts = hosts.iter().map(|host| {
        let hello = services.hosts.hello(host.id).unwrap_or_default();
        let (reserved_cpu_milli, reserved_memory_bytes, counts) = services.hosts.usage(host.id);
        let present = counts.iter().filter(|(_, count)| *count > 0);
        let readable = present.filter_map(|&(space, count)| {
            let name = names.entry(space).or_insert_with(|| readable_name(core, space));
            Some((name.clone()?, count as u32))
        });
        v1::Host {
            id: host.id,
            name: host.name.clone(),
            labels: host.labels.clone(),
            cpu_milli: host.cpu_milli,
            memory_bytes: host.memory_bytes,
            leaving: host.leaving || map.site(host.site()).is_some_and(|site| site.draining),
            controllers: controllers(host) as u32,
            instances: services.hosts.instances_on(host.id) as u32,
            devices: hello.devices,
            drivers: hello.drivers,
            driver_errors: hello.driver_errors,
            reserved_cpu_milli,
            reserved_memory_bytes,
            utilization: hello.utilization,
            services: readable.collect(),
            orphans: services
                .hosts
                .connection(host.id)
                .map(|connection| connection.orphans())
                .unwrap_or_default(),
        }
    });
    hosts.collect()
}

/// `NAMESPACE/NAME` of the service with this key space id, if the caller may read it.
fn readable_name(core: &Core, space: u32) -> Option<String> {
    let space = core.key_space_by_id(space)?;
    let (namespace, name) = crate::service_name(&space);
    let permission = auth::Permission::on(auth::Verb::Read, auth::Resource::Services, namespace, name);
    let is_readable = auth::current().is_ok_and(|call| call.has(permission));
    is_readable.then(|| format!("{namespace}/{name}"))
}

#[tonic::async_trait]
impl Agents for Service {
    type AttachStream = RpcStream<v1::ToHost>;

    async fn attach(&self, request: Request<Streaming<v1::FromHost>>) -> RpcResult<Self::AttachStream> {
        let core = self.meta.core.clone();
        let mut inbound = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("timed out waiting for HostHello"))??;
        let Some(What::Hello(hello)) = first.and_then(|first| first.what) else {
            return Err(Status::invalid_argument("the first message must be HostHello"));
        };
        check_protocol(&hello)?;
        check_rename(&core, &hello).await?;
        let host = register(&core, &self.services, hello.clone()).await?;
        if self.services.hosts.is_superseded(host, &hello) {
            return Err(Status::aborted("another agent has taken over this host"));
        }
        tracing::info!(host, name = hello.name, "host connected");
        let connection = self.services.hosts.connect(host, hello);
        self.services.requests.add_all();
        tokio::spawn(receive_messages(
            core.clone(),
            self.services.clone(),
            self.heartbeat_grace.clone(),
            host,
            connection.clone(),
            inbound,
        ));
        Ok(Response::new(Box::pin(outbound_stream(host, &core, connection))))
    }

    async fn list(&self, _: Request<v1::ListHostsRequest>) -> RpcResult<v1::ListHostsResponse> {
        let core = &self.meta.core;
        core.read_map().await.map_err(Status::from)?;
        let hosts = describe(core, &self.services, &core.map().hosts).await;
        Ok(Response::new(v1::ListHostsResponse { hosts }))
    }

    async fn set_leaving(&self, request: Request<v1::SetHostLeavingRequest>) -> RpcResult<v1::Host> {
        let api = self.api.for_request(&request);
        let request = request.into_inner();
        let abandoned = if request.leaving {
            api.check_drain(&[request.host]).await?;
            api.abandoned_by_drain(&[request.host]).await?
        } else {
            Vec::new()
        };
        let change = Change::SetHostLeaving(SetHostLeaving {
            host: request.host,
            leaving: request.leaving,
        });
        let changed = self.meta.change(change, request.session).await;
        changed.map_err(Status::from)?;
        api.replace_instances(abandoned).await?;
        let core = &self.meta.core;
        let map = core.map();
        let host = map.hosts.iter().filter(|host| host.id == request.host);
        let host = host.cloned().collect::<Vec<Host>>();
        let described = describe(core, &self.services, &host).await.pop();
        into_rpc_result(described.ok_or_else(|| ServerError::Unavailable {
            text: format!("host {} was removed concurrently", request.host),
        }))
    }

    async fn remove(&self, request: Request<v1::HostRequest>) -> RpcResult<v1::HostResponse> {
        let api = self.api.for_request(&request);
        let request = request.into_inner();
        api.check_drain(&[request.host]).await?;
        let change = Change::RemoveHost(RemoveHost { host: request.host });
        let removed = self.meta.change(change, request.session).await;
        into_rpc_result(removed.map(|_| v1::HostResponse {}))
    }

    async fn release_orphan(
        &self,
        request: Request<v1::ReleaseOrphanRequest>,
    ) -> RpcResult<v1::HostResponse> {
        let request = request.into_inner();
        let is_named = |orphan: &v1::Orphan| {
            orphan.space == request.space
                && orphan
                    .origin
                    .as_ref()
                    .is_some_and(|origin| origin.cluster_id == request.cluster_id)
        };
        let connection = self.services.hosts.connection(request.host);
        let connection = connection.filter(|connection| connection.orphans().iter().any(is_named));
        let missing = || {
            Status::not_found(format!(
                "host {} reports no orphan {}",
                request.host, request.space
            ))
        };
        connection.ok_or_else(missing)?.send_release(request);
        Ok(Response::new(v1::HostResponse {}))
    }
}
