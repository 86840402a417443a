//! The `holdfast.v1` gRPC services `Services`, `Instances`, `Operations`, `Jobs`, `Endpoints`, `Secrets`, `Changes`,
//! `Guard` and those of `stateful.proto` and `sites.proto`, and Envoy's endpoint discovery. Any node can serve them.
//! Module `write` deduplicates retries.
//!
//! Handlers only read and write records. Acting on them is left to `crate::reconciler`, on the leader of the
//! service's partition.

mod access;
mod allowances;
mod apply;
mod backup;
mod capacity;
mod change;
mod coverage;
mod endpoints;
mod envoy;
mod group;
mod guard;
mod image;
mod job;
pub(crate) mod listing;
mod operation;
pub(crate) mod routing;
mod safety;
mod scheduling;
mod secret;
mod site;
mod task;
pub(crate) mod view;
mod volume;
mod workload_tls;
mod write;

use std::sync::Arc;

use futures::future::BoxFuture;
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::meta::{DEFAULT_NAMESPACE, service_space};
use node::Registry;
use node::rpc::{RpcResult, RpcStream, into_rpc_result};
use node::{Core, KeySpace, Proposed, ServerError};
use proto::envoy::endpoint_discovery_service_server::EndpointDiscoveryServiceServer;
use proto::v1;
use proto::v1::changes_server::ChangesServer;
use proto::v1::endpoints_server::{Endpoints, EndpointsServer};
use proto::v1::guard_server::GuardServer;
use proto::v1::instances_server::{Instances, InstancesServer};
use proto::v1::jobs_server::{Jobs, JobsServer};
use proto::v1::operations_server::{Operations, OperationsServer};
use proto::v1::secrets_server::SecretsServer;
use proto::v1::services_server::{Services, ServicesServer};
use service_machine::command as commands;
use service_machine::guard::Initiator;
use service_machine::managed::ManagingResource;
use service_machine::{Change, Family, Instance, Spec};
use tonic::{Request, Status};
use watch::Hub;

use crate::reconciler;
use crate::reconciler::wire::transcode;
pub(crate) use apply::create_key_space;
pub(crate) use safety::safety_check;
use types::limits::{CLAIM_MS, SPEC_BYTES};

/// Maximum request size: a specification plus room for the other fields.
const MAX_REQUEST_BYTES: usize = SPEC_BYTES + 64 * 1024;

/// Implements all of this module's gRPC services.
#[derive(Clone)]
pub struct Service {
    core: Arc<Core>,
    hub: Arc<Hub>,
    services: Arc<reconciler::ReconcilerState>,
    store: Arc<auth::Store>,
    /// The risks that the current request accepts. See [`Service::for_request`].
    force: safety::Force,
    /// Who has requested the current change, if that is not the caller of the current task.
    initiator: Option<Initiator>,
    /// The resource on whose behalf the current request applies or deletes a service.
    managed_by: Option<ManagingResource>,
    /// Whether the current request takes a service over.
    take_over: bool,
}

/// Registers these services with the kernel.
pub(crate) fn register(
    registry: &mut Registry<'_>,
    hub: Arc<Hub>,
    services: Arc<reconciler::ReconcilerState>,
    store: Arc<auth::Store>,
) -> Service {
    let core = registry.core.clone();
    let service = Service {
        core,
        hub,
        services,
        store,
        force: safety::Force::default(),
        initiator: None,
        managed_by: None,
        take_over: false,
    };
    registry.grpc(v1::volumes_server::VolumesServer::new(service.clone()));
    registry.grpc(v1::rollouts_server::RolloutsServer::new(service.clone()));
    registry.grpc(v1::sites_server::SitesServer::new(service.clone()));
    registry.grpc(v1::scheduling_server::SchedulingServer::new(service.clone()));
    registry.grpc(v1::tasks_server::TasksServer::new(service.clone()));
    registry.grpc(v1::routing_server::RoutingServer::new(service.clone()));
    registry.grpc(v1::instance_access_server::InstanceAccessServer::new(
        service.clone(),
    ));
    registry.grpc(v1::groups_server::GroupsServer::new(service.clone()));
    registry.grpc(ChangesServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(GuardServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(SecretsServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(ServicesServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(InstancesServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(OperationsServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(JobsServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(EndpointsServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES));
    registry.grpc(
        EndpointDiscoveryServiceServer::new(service.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
    );
    service
}

/// Returns the namespace of a request, in which empty means the default namespace.
fn namespace_or_default(namespace: &str) -> &str {
    match namespace {
        "" => DEFAULT_NAMESPACE,
        named => named,
    }
}

fn service_not_found(namespace: &str, name: &str) -> ServerError {
    let namespace = namespace_or_default(namespace);
    refused(
        RefusalKind::NotFound,
        format!("service {name} not found in namespace {namespace}"),
    )
}

fn refused(kind: RefusalKind, text: String) -> ServerError {
    ServerError::Refused(machine::outcome::Refusal {
        kind: kind as i32,
        text,
        detail: 0,
    })
}

impl Service {
    /// Creates a service in an existing namespace. `instances` overrides the number in its specification.
    pub fn create(
        &self,
        namespace: String,
        name: String,
        spec: Spec,
        instances: Option<u32>,
        initiator: Initiator,
    ) -> BoxFuture<'static, Result<(), ServerError>> {
        let service = Service {
            initiator: Some(initiator),
            ..self.clone()
        };
        Box::pin(async move {
            let request = v1::ApplyServiceRequest {
                namespace: namespace.clone(),
                name: name.clone(),
                spec: Some(transcode(&spec)),
                create_only: true,
                ..v1::ApplyServiceRequest::default()
            };
            apply::apply(&service, request, None).await?;
            if instances.is_some() {
                let space = service.space(&namespace, &name).await?;
                let scale = Change::Scale(commands::Scale { instances });
                service.write_in(&space, scale, None).await?;
            }
            Ok(())
        })
    }

    /// Returns a handle whose writes accept the risks that the request's metadata names.
    pub(crate) fn for_request<T>(&self, request: &Request<T>) -> Service {
        Service {
            force: safety::Force::of(request.metadata()),
            ..self.clone()
        }
    }

    async fn space(&self, namespace: &str, name: &str) -> Result<KeySpace, ServerError> {
        let found = self
            .core
            .find_key_space(&service_space(namespace_or_default(namespace), name))
            .await;
        found.map_err(|error| match error {
            ServerError::UnknownNamespace { .. } => service_not_found(namespace, name),
            other => other,
        })
    }
}

/// Returns the id that a change allocated, or 0 if it allocated none.
fn allocated(proposed: &Proposed) -> u64 {
    match &proposed.reply.result {
        Some(CommandResult::Allocated(allocated)) => allocated.id,
        _ => 0,
    }
}

fn missing(what: &str) -> Status {
    Status::invalid_argument(format!("missing required field `{what}`"))
}

#[tonic::async_trait]
impl Services for Service {
    type WatchStream = RpcStream<v1::ServiceView>;

    async fn apply(&self, request: Request<v1::ApplyServiceRequest>) -> RpcResult<v1::ApplyServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let service = service.on_behalf_of(request.managed_by.as_ref(), request.take_over)?;
        let session = write::request_session(request.session)?;
        let response = apply::apply(&service, request, session).await;
        if let (Ok(response), Ok(call)) = (&response, auth::current()) {
            call.describe_change(apply::describe(response));
        }
        into_rpc_result(response)
    }

    async fn get(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ServiceView> {
        let request = request.into_inner();
        let view = async {
            let space = self.space(&request.namespace, &request.name).await?;
            let mut view = view::read_view(&self.core, &space).await?;
            if view.spec.as_ref().is_some_and(workload_tls::has_certificates) {
                view.tls_ca = self.workload_ca(&space).await?;
            }
            view.coverage = self.coverage(&space, &view).await?;
            let wait = reconciler::rotation::explain_wait(&self.core, &self.store.policy(), &view).await;
            let status = view.service.as_mut().and_then(|service| service.status.as_mut());
            if let Some((status, wait)) = status.zip(wait)
                && status.reason.is_empty()
            {
                status.reason = wait;
            }
            Ok(view)
        };
        into_rpc_result(view.await)
    }

    async fn list(&self, request: Request<v1::ListServicesRequest>) -> RpcResult<v1::ListServicesResponse> {
        let completeness = listing::Completeness::of(&request);
        into_rpc_result(
            view::list(
                &self.core,
                Some(self),
                &request.into_inner().namespace,
                completeness,
            )
            .await,
        )
    }

    async fn watch(&self, request: Request<v1::ServiceRequest>) -> RpcResult<Self::WatchStream> {
        let request = request.into_inner();
        let watch = async {
            let space = self.space(&request.namespace, &request.name).await?;
            view::watch(self.core.clone(), &self.hub, space).await
        };
        into_rpc_result(watch.await)
    }

    async fn want(&self, request: Request<v1::WantServiceRequest>) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        let desired = request.desired;
        let change = Change::SetDesired(commands::SetDesired { desired });
        self.clone()
            .on_behalf_of(request.managed_by.as_ref(), request.take_over)?
            .change_in(&request.namespace, &request.name, change, request.session)
            .await
    }

    async fn scale(&self, request: Request<v1::ScaleServiceRequest>) -> RpcResult<v1::ServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let instances = request.instances;
        let change = Change::Scale(commands::Scale { instances });
        service
            .change_in(&request.namespace, &request.name, change, request.session)
            .await
    }

    async fn rollback(&self, request: Request<v1::RollbackServiceRequest>) -> RpcResult<v1::ServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let change = self.rollback_change(&request).await?;
        service
            .change_in(&request.namespace, &request.name, change, request.session)
            .await
    }

    async fn restart(&self, request: Request<v1::RestartServiceRequest>) -> RpcResult<v1::ServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let next_count = async {
            let space = self.space(&request.namespace, &request.name).await?;
            let now = view::read_service(&self.core, &space).await?;
            Ok::<u64, ServerError>(now.restarts + 1)
        };
        let restarts = match request.restarts {
            0 => next_count.await.map_err(Status::from)?,
            named => named,
        };
        let change = Change::Restart(commands::Restart { restarts });
        service.change(&request.namespace, &request.name, change).await
    }

    async fn report_load(&self, request: Request<v1::ReportLoadRequest>) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        let report = request.report.ok_or_else(|| missing("report"))?;
        let change = Change::Report(transcode(&report));
        self.change(&request.namespace, &request.name, change).await
    }

    async fn claim_owner(
        &self,
        request: Request<v1::ClaimOwnerRequest>,
    ) -> RpcResult<v1::ClaimOwnerResponse> {
        let request = request.into_inner();
        let space = self.space(&request.namespace, &request.name).await?;
        let external = async {
            let desired = view::read_desired(&self.core, &space).await?;
            Ok::<bool, ServerError>(desired.is_some_and(|(_, spec)| spec.external))
        };
        if !external.await? {
            let text = "the service is managed by Holdfast; set `external = true` in its file to claim it";
            return Err(refused(RefusalKind::Stale, text.to_owned()).into());
        }
        if request.ttl_ms > CLAIM_MS {
            let text = format!("ttl_ms must be at most {CLAIM_MS}; renew the claim to hold it longer");
            return Err(ServerError::Invalid { text }.into());
        }
        let claim = commands::Claim {
            owner: request.owner,
            ttl_ms: request.ttl_ms,
            restore_epoch: self.core.map().restore_epoch_of(space.slot),
        };
        let claimed = self
            .change(&request.namespace, &request.name, Change::Claim(claim))
            .await?;
        Ok(claimed.map(|claimed| v1::ClaimOwnerResponse { epoch: claimed.id }))
    }

    async fn step(&self, request: Request<v1::StepRequest>) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        let step = request.step.ok_or_else(|| missing("step"))?;
        let change = Change::Step(transcode(&step));
        self.change_in(&request.namespace, &request.name, change, request.session)
            .await
    }

    async fn put_autoscaler_state(
        &self,
        request: Request<v1::PutAutoscalerStateRequest>,
    ) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        let change = Change::PutState(commands::PutState {
            epoch: request.epoch,
            state: request.state.into(),
        });
        self.change(&request.namespace, &request.name, change).await
    }
}

#[tonic::async_trait]
impl Instances for Service {
    async fn want(&self, request: Request<v1::WantInstanceRequest>) -> RpcResult<v1::ServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let change = Change::Instance(commands::SetInstanceIntent {
            instance: request.instance,
            intent: request.wish,
        });
        service
            .change_in(&request.namespace, &request.name, change, request.session)
            .await
    }

    async fn remove(&self, request: Request<v1::RemoveInstanceRequest>) -> RpcResult<v1::ServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let instance = request.instance;
        let change = Change::Remove(commands::Remove { instance });
        service
            .change_in(&request.namespace, &request.name, change, request.session)
            .await
    }

    async fn read_log(&self, request: Request<v1::ReadLogRequest>) -> RpcResult<v1::LogPiece> {
        let request = request.into_inner();
        let instance = request.instance;
        let name = &request.name;
        let grants = auth::current()?.grants().map_err(|denial| denial.status())?;
        let read = async {
            let space = self.space(&request.namespace, name).await?;
            // Any agent can claim to have an instance. Checking that needs a quorum, which reading logs otherwise does not.
            let assigned = if grants.enforced {
                let record =
                    view::read_record::<Instance>(&self.core, &space, Family::Instance.key(instance));
                Some(record.await?.map_or(0, |record| record.host))
            } else {
                None
            };
            let space = space.id.0;
            let connection = self
                .services
                .hosts
                .connection_for_instance(space, instance, assigned);
            let connection = connection.ok_or_else(|| {
                let text = format!("no connected host has instance {instance} of service {name}");
                refused(RefusalKind::NotFound, text)
            })?;
            let chunk = connection.read_log(space, instance, request.from).await;
            chunk.ok_or_else(|| ServerError::Unavailable {
                text: format!("the host of instance {instance} did not respond to the log read"),
            })
        };
        into_rpc_result(read.await)
    }
}

#[tonic::async_trait]
impl Operations for Service {
    async fn begin(&self, request: Request<v1::BeginOperationRequest>) -> RpcResult<v1::Operation> {
        into_rpc_result(operation::begin(self, request.into_inner()).await)
    }

    async fn advance(&self, request: Request<v1::AdvanceOperationRequest>) -> RpcResult<v1::Operation> {
        into_rpc_result(operation::advance(self, request.into_inner()).await)
    }

    async fn complete(&self, request: Request<v1::EndOperationRequest>) -> RpcResult<v1::Operation> {
        into_rpc_result(operation::end(self, request.into_inner(), v1::OperationState::OperationDone).await)
    }

    async fn fail(&self, request: Request<v1::EndOperationRequest>) -> RpcResult<v1::Operation> {
        into_rpc_result(operation::end(self, request.into_inner(), v1::OperationState::OperationFailed).await)
    }

    async fn cancel(&self, request: Request<v1::OperationRequest>) -> RpcResult<v1::Operation> {
        into_rpc_result(operation::cancel(self, request.into_inner()).await)
    }

    async fn get(&self, request: Request<v1::OperationRequest>) -> RpcResult<v1::Operation> {
        let request = request.into_inner();
        into_rpc_result(operation::get(self, &request.namespace, &request.name, request.operation).await)
    }

    async fn list(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ListOperationsResponse> {
        into_rpc_result(operation::list(self, request.into_inner()).await)
    }
}

#[tonic::async_trait]
impl Jobs for Service {
    async fn submit(&self, request: Request<v1::SubmitJobRequest>) -> RpcResult<v1::Job> {
        into_rpc_result(job::submit(self, request.into_inner()).await)
    }

    async fn claim(&self, request: Request<v1::ClaimJobRequest>) -> RpcResult<v1::Job> {
        into_rpc_result(job::claim(self, request.into_inner()).await)
    }

    async fn tell(&self, request: Request<v1::TellJobRequest>) -> RpcResult<v1::Job> {
        into_rpc_result(job::tell(self, request.into_inner()).await)
    }

    async fn cancel(&self, request: Request<v1::JobRequest>) -> RpcResult<v1::Job> {
        into_rpc_result(job::cancel(self, request.into_inner()).await)
    }

    async fn get(&self, request: Request<v1::JobRequest>) -> RpcResult<v1::Job> {
        into_rpc_result(job::get(self, request.into_inner()).await)
    }

    async fn list(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ListJobsResponse> {
        into_rpc_result(job::list(self, request.into_inner()).await)
    }
}

#[tonic::async_trait]
impl Endpoints for Service {
    type WatchStream = RpcStream<v1::EndpointsChange>;

    async fn watch(&self, request: Request<v1::WatchEndpointsRequest>) -> RpcResult<Self::WatchStream> {
        into_rpc_result(endpoints::watch(self, request.into_inner()).await)
    }
}
