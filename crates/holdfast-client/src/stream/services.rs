//! The resumable requests of `Services.Watch`, `Endpoints.Watch` and `Groups.WatchEndpoints`.

use super::{OpenFuture, Remaining, StreamRequest};
use crate::pinning::PinnedChannel;
use crate::pool::Connection;
use crate::retry::stub;
use crate::{EndpointFilter, ServiceName, v1};
use holdfast_api::v1::endpoints_client::EndpointsClient;
use holdfast_api::v1::groups_client::GroupsClient;
use holdfast_api::v1::services_client::ServicesClient;
use tonic::Request;

/// A watch of one service.
pub(crate) struct ServiceWatch {
    request: v1::ServiceRequest,
    /// The creation time and revision of the last state delivered. The time identifies a recreated service.
    last_position: (u64, i64),
}

impl ServiceWatch {
    pub(crate) fn new(request: v1::ServiceRequest) -> ServiceWatch {
        ServiceWatch {
            request,
            last_position: (0, 0),
        }
    }
}

fn position(view: &v1::ServiceView) -> (u64, i64) {
    let created = view.service.as_ref().map_or(0, |service| service.created_wall_ms);
    (created, view.revision)
}

impl StreamRequest<v1::ServiceView> for ServiceWatch {
    fn operation(&self) -> &'static str {
        "Services.Watch"
    }

    fn open(&self, connection: &Connection) -> OpenFuture<v1::ServiceView> {
        let mut stub: ServicesClient<PinnedChannel> = stub(connection);
        let message = self.request.clone();
        Box::pin(async move { stub.watch(Request::new(message)).await })
    }

    /// After a reconnect, the new node may lag behind the previous one.
    fn is_new(&self, response: &v1::ServiceView) -> bool {
        let (created, revision) = position(response);
        created != self.last_position.0 || revision > self.last_position.1
    }

    fn record(&mut self, response: &v1::ServiceView) {
        self.last_position = position(response);
    }

    fn remaining(&self) -> Remaining {
        Remaining::More
    }
}

/// A watch of a service's endpoints, which resumes after the last revision delivered.
pub(crate) struct EndpointsWatch {
    request: v1::WatchEndpointsRequest,
    /// The ID of the service's key space. A recreated service has a new one, and its revisions start again.
    space: u32,
    filter: Option<EndpointFilter>,
}

impl EndpointsWatch {
    pub(crate) fn new(service: &ServiceName, filter: Option<EndpointFilter>) -> EndpointsWatch {
        EndpointsWatch {
            request: v1::WatchEndpointsRequest {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                revision: 0,
                include_unknown: false,
            },
            space: 0,
            filter,
        }
    }

    pub(crate) fn with_unknown(mut self) -> EndpointsWatch {
        self.request.include_unknown = true;
        self
    }
}

impl StreamRequest<v1::EndpointsChange> for EndpointsWatch {
    fn operation(&self) -> &'static str {
        match self.filter {
            None => "Endpoints.Watch",
            Some(_) => "Groups.WatchEndpoints",
        }
    }

    fn open(&self, connection: &Connection) -> OpenFuture<v1::EndpointsChange> {
        let message = self.request.clone();
        let Some(filter) = self.filter.clone() else {
            let mut stub: EndpointsClient<PinnedChannel> = stub(connection);
            return Box::pin(async move { stub.watch(Request::new(message)).await });
        };
        let message = v1::WatchGroupEndpointsRequest {
            service: Some(message),
            component: filter.component,
            shard: filter.shard,
            role: filter.role,
        };
        let mut stub: GroupsClient<PinnedChannel> = stub(connection);
        Box::pin(async move { stub.watch_endpoints(Request::new(message)).await })
    }

    /// A delta for a recreated service continues a list that this client never received.
    fn must_restart(&mut self, response: &v1::EndpointsChange) -> bool {
        let recreated = self.request.revision != 0 && response.space != self.space && !response.whole;
        if recreated {
            self.request.revision = 0;
        }
        recreated
    }

    fn is_new(&self, response: &v1::EndpointsChange) -> bool {
        response.space != self.space || response.revision > self.request.revision
    }

    fn record(&mut self, response: &v1::EndpointsChange) {
        self.space = response.space;
        self.request.revision = response.revision;
    }

    fn remaining(&self) -> Remaining {
        Remaining::More
    }
}
