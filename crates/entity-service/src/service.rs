//! The `Entities` gRPC service.

use std::sync::Arc;

use entity_machine::{Cancel, EntityChange, EntityQueryKind, List, Manage, ManageKind, RequestId};
use machine::guard::Initiator;
use node::Core;
use node::rpc::{RpcResult, into_rpc_result};
use proto::v1;
use proto::v1::entities_server::Entities;
use tonic::{Request, Response, Status};

use crate::application::Application;
use crate::calls::{self, Routers};
use crate::convert;
use crate::metrics::Metrics;

pub(crate) struct EntitiesService {
    pub(crate) core: Arc<Core>,
    pub(crate) routers: Routers,
    pub(crate) metrics: Arc<Metrics>,
}

impl EntitiesService {
    async fn manage(&self, kind: ManageKind, request: v1::EntityRequest) -> RpcResult<v1::EntityChanged> {
        let request = v1::ParkedMessagesRequest {
            namespace: request.namespace,
            name: request.name,
            entity: request.entity,
            ..Default::default()
        };
        self.manage_parked(kind, request).await
    }

    async fn manage_parked(
        &self,
        kind: ManageKind,
        request: v1::ParkedMessagesRequest,
    ) -> RpcResult<v1::EntityChanged> {
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let is_guarded = kind == ManageKind::Delete;
        let caller = || auth::current().map_or_else(|_| Initiator::anonymous(), |call| call.initiator());
        let manage = Manage {
            kind: kind.into(),
            entity: request.entity,
            message: request.message,
            force: request.force,
            initiator: is_guarded.then(caller),
        };
        application.propose(EntityChange::Manage(manage)).await?;
        Ok(Response::new(v1::EntityChanged {}))
    }
}

#[tonic::async_trait]
impl Entities for EntitiesService {
    async fn call(&self, request: Request<v1::CallEntityRequest>) -> RpcResult<v1::CallEntityResponse> {
        let (metadata, _, request) = request.into_parts();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let mut call = request.call.unwrap_or_default();
        let mut span = crate::spans::call(&self.core, &metadata, &mut call);
        let outcome = self.routers.call(application, call).await;
        self.metrics.calls.inc();
        let payload = outcome.map_err(|error| {
            self.metrics.call_errors.inc();
            span.fail(v1::EntityErrorKind::from(error.kind).as_str_name());
            calls::status(&error)
        })?;
        Ok(Response::new(v1::CallEntityResponse { payload }))
    }

    async fn get_application(&self, request: Request<v1::ApplicationRequest>) -> RpcResult<v1::Application> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        into_rpc_result(application.observe().await.map(convert::application))
    }

    async fn get_routes(&self, request: Request<v1::ApplicationRequest>) -> RpcResult<v1::EntityRoutes> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        into_rpc_result(application.routes().await)
    }

    async fn list(&self, request: Request<v1::ListEntitiesRequest>) -> RpcResult<v1::ListEntitiesResponse> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        if u8::from(request.running) + u8::from(request.parked) + u8::from(request.finished) > 1 {
            return Err(Status::invalid_argument(
                "set only one of `parked`, `running` and `finished`",
            ));
        }
        let list = EntityQueryKind::List(List {
            running: request.running,
            finished: request.finished,
            prefix: request.prefix,
            after: request.after,
            limit: request.limit,
            parked: request.parked,
        });
        let page = application.respond(list, |mut result| v1::ListEntitiesResponse {
            finished: convert::each(std::mem::take(&mut result.finished), convert::finished),
            next: String::from_utf8_lossy(&result.next).into_owned(),
            entities: convert::infos(result).collect(),
        });
        Ok(page.await?)
    }

    async fn get(&self, request: Request<v1::EntityRequest>) -> RpcResult<v1::EntityInfo> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let only = |result| convert::infos(result).next().unwrap_or_default();
        Ok(application
            .respond(EntityQueryKind::Get(request.entity), only)
            .await?)
    }

    async fn delete(&self, request: Request<v1::EntityRequest>) -> RpcResult<v1::EntityChanged> {
        self.manage(ManageKind::Delete, request.into_inner()).await
    }

    async fn resume(&self, request: Request<v1::EntityRequest>) -> RpcResult<v1::EntityChanged> {
        self.manage(ManageKind::Resume, request.into_inner()).await
    }

    async fn retry_parked(
        &self,
        request: Request<v1::ParkedMessagesRequest>,
    ) -> RpcResult<v1::EntityChanged> {
        self.manage_parked(ManageKind::RetryParked, request.into_inner())
            .await
    }

    async fn drop_parked(&self, request: Request<v1::ParkedMessagesRequest>) -> RpcResult<v1::EntityChanged> {
        self.manage_parked(ManageKind::DropParked, request.into_inner())
            .await
    }

    async fn get_result(&self, request: Request<v1::EntityRequestId>) -> RpcResult<v1::EntityResult> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        let query = EntityQueryKind::Result(RequestId {
            entity: request.entity,
            request_id: request.request_id,
        });
        Ok(application.respond(query, convert::request_result).await?)
    }

    async fn cancel_request(&self, request: Request<v1::EntityRequestId>) -> RpcResult<v1::CanceledMessages> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        if request.request_id.is_empty() {
            return Err(Status::invalid_argument("the request ID must not be empty"));
        }
        let selected = format!("request {:?}", request.request_id);
        let cancel = Cancel {
            entity: request.entity,
            request_id: request.request_id,
            ..Cancel::default()
        };
        into_rpc_result(application.cancel(cancel, Some(selected)).await)
    }

    async fn cancel_messages(
        &self,
        request: Request<v1::CancelMessagesRequest>,
    ) -> RpcResult<v1::CanceledMessages> {
        let request = request.into_inner();
        let application = Application::find(&self.core, &request.namespace, &request.name).await?;
        if request.all == (request.message != 0) || (!request.all && !request.method.is_empty()) {
            return Err(Status::invalid_argument(
                "set either `message`, or `all` and optionally `method`",
            ));
        }
        let selected = (!request.all).then(|| format!("message {}", request.message));
        let cancel = Cancel {
            entity: request.entity,
            message: request.message,
            method: request.method,
            force: request.force,
            ..Cancel::default()
        };
        into_rpc_result(application.cancel(cancel, selected).await)
    }
}
