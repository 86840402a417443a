//! A fake controller that streams endpoints and records load reports.

use std::sync::{Arc, Mutex};

use env::{Incoming, Net};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use holdfast_client::v1;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use v1::endpoints_server::{Endpoints, EndpointsServer};
use v1::services_server::{Services, ServicesServer};

/// State shared by all fake controllers.
#[derive(Clone, Default)]
pub struct Cluster {
    pub endpoints: Arc<watch::Sender<v1::EndpointsChange>>,
    pub reports: Arc<Mutex<Vec<v1::LoadReport>>>,
    /// Once cancelled, endpoint streams end, as they do when a controller has no leader.
    pub isolated: CancellationToken,
}

/// A running controller. Stops when dropped.
pub struct Controller {
    pub address: String,
    task: AbortHandle,
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Cluster {
    /// Starts a controller.
    pub async fn serve(&self, net: &dyn Net) -> Controller {
        self.serve_at(net, "127.0.0.1:0").await
    }

    /// Starts a controller at an address.
    pub async fn serve_at(&self, net: &dyn Net, address: &str) -> Controller {
        let listen = net.listen(address).await.expect("a free port");
        let address = listen.local_address();
        let serving = Server::builder()
            .add_service(EndpointsServer::new(self.clone()))
            .add_service(ServicesServer::new(self.clone()))
            .serve_with_incoming(Incoming::new(listen));
        let task = tokio::spawn(serving).abort_handle();
        Controller { address, task }
    }

    /// Modifies the endpoints and publishes them as a new revision.
    pub fn publish(&self, change: impl FnOnce(&mut v1::EndpointsChange)) {
        self.endpoints.send_modify(|endpoints| {
            change(endpoints);
            endpoints.revision += 1;
            endpoints.whole = true;
            endpoints.space = 7;
        });
    }
}

#[tonic::async_trait]
impl Endpoints for Cluster {
    type WatchStream = BoxStream<'static, Result<v1::EndpointsChange, Status>>;

    async fn watch(
        &self,
        _: Request<v1::WatchEndpointsRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let changes = WatchStream::new(self.endpoints.subscribe()).map(Ok);
        let isolated = self.isolated.clone().cancelled_owned();
        Ok(Response::new(changes.take_until(isolated).boxed()))
    }
}

// Written in the form that `async_trait` generates, because it does not expand macros.
macro_rules! refuse {
    ($($name:ident($request:ty) -> $answer:ty;)*) => {
        $(fn $name<'a, 'b>(&'a self, _: Request<$request>) -> BoxFuture<'b, Result<Response<$answer>, Status>>
        where
            'a: 'b,
            Self: 'b,
        {
            Box::pin(async { Err(Status::unimplemented("not in this test")) })
        })*
    };
}

#[tonic::async_trait]
impl Services for Cluster {
    type WatchStream = BoxStream<'static, Result<v1::ServiceView, Status>>;

    async fn get(&self, _: Request<v1::ServiceRequest>) -> Result<Response<v1::ServiceView>, Status> {
        // Just past the middle of a bucket, so the next periodic report is due in ten seconds.
        let now_ms = 5001;
        Ok(Response::new(v1::ServiceView {
            now_ms,
            ..Default::default()
        }))
    }

    async fn report_load(
        &self,
        request: Request<v1::ReportLoadRequest>,
    ) -> Result<Response<v1::ServiceResponse>, Status> {
        let report = request.into_inner().report.expect("a report");
        self.reports.lock().expect("lock").push(report);
        Ok(Response::new(v1::ServiceResponse::default()))
    }

    refuse! {
        watch(v1::ServiceRequest) -> Self::WatchStream;
        apply(v1::ApplyServiceRequest) -> v1::ApplyServiceResponse;
        want(v1::WantServiceRequest) -> v1::ServiceResponse;
        list(v1::ListServicesRequest) -> v1::ListServicesResponse;
        scale(v1::ScaleServiceRequest) -> v1::ServiceResponse;
        rollback(v1::RollbackServiceRequest) -> v1::ServiceResponse;
        restart(v1::RestartServiceRequest) -> v1::ServiceResponse;
        claim_owner(v1::ClaimOwnerRequest) -> v1::ClaimOwnerResponse;
        step(v1::StepRequest) -> v1::ServiceResponse;
        put_autoscaler_state(v1::PutAutoscalerStateRequest) -> v1::ServiceResponse;
    }
}
