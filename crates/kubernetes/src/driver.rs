//! The driver that runs instances as Pods, with their data on PersistentVolumeClaims.
//!
//! Each start has its own Pod, which never restarts. Its container begins as a shell that waits for a start script.
//! The agent learns the Pod's address, copies in files and secrets, and only then writes that script (`script`).
//!
//! The last start of an instance is recorded on a *holder*: its claim, or a ConfigMap if it has none (`record`).
//! Every change goes through one read-decide-write cycle on fresh objects (`store`), which watches merely trigger
//! (`watch`). Invariants:
//!
//! - A record is written before its Pod is created, and only if the holder's `resourceVersion` is unchanged.
//! - A start script is written only to the Pod whose UID is in the record. That Pod is never created again.
//! - A start that may have run is reported as ended only on evidence. The absence of its Pod is none.
//! - A claim is deleted only by `EraseVolume`.
//! - Once an agent has stamped a record, a Pod or a Service with its epoch, or has run a command in a Pod, no earlier agent
//!   changes it or runs a command there.

mod access;
pub mod api;
mod exec;
mod lifecycle;
mod listeners;
mod logs;
mod manifest;
mod record;
mod script;
mod store;
mod view;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use agent::ResponseStream;
use agent::shared::HostListeners;
use async_trait::async_trait;
use proto::driver::driver_server::Driver;
use proto::driver::sandboxes_server::Sandboxes;
use proto::driver::{
    AbortRequest, Draining, EraseVolumeRequest, ExecOutput, ExecRequest, KillRequest, LaunchRequest,
    ListRequest, ListResponse, LogChunk, LogsRequest, PrepareRequest, Process, PublishRequest,
    SandboxResponse, StopRequest, StopResponse, WriteFileRequest,
};
use tokio::sync::watch::Receiver;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use store::Store;

/// Time limit for finding out whether a draining instance has connections. It delays `List`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Where and how the driver creates objects.
#[derive(Clone)]
pub struct DriverConfig {
    /// The connection to the cluster.
    pub client: kube::Client,
    /// The Kubernetes namespace of all Pods and claims.
    pub namespace: String,
    /// Whether Pods use their nodes' network.
    pub host_network: bool,
    /// Storage class for services that name none. Empty for the cluster's default.
    pub storage_class: String,
}

/// The `kubernetes` driver. Pods keep running when it is dropped.
pub struct KubernetesDriver {
    store: Arc<Store>,
    watcher: JoinHandle<()>,
}

impl KubernetesDriver {
    /// Starts to manage the objects of the host with this ID. It needs no response from the API server yet.
    pub fn start(config: DriverConfig, host: u64, listeners: Receiver<HostListeners>) -> KubernetesDriver {
        let store = Arc::new(Store::new(config, host));
        let shared = store.clone();
        let watcher = tokio::spawn(async move {
            // Both need the fencing token of the first call. The sender is part of the store.
            let _ = shared.own_epoch.subscribe().wait_for(|epoch| *epoch > 0).await;
            tokio::join!(watch::run(&shared), listeners::run(&shared, listeners));
        });
        KubernetesDriver { store, watcher }
    }

    async fn is_idle(&self, draining: &Draining) -> bool {
        let tables = async {
            let pod = self.store.running_pod(draining.start).ok()?;
            exec::run(&self.store, &pod, script::TCP_TABLES, &[]).await.ok()
        };
        let tables = timeout(IDLE_TIMEOUT, tables).await.ok().flatten();
        tables.is_some_and(|tables| !agent::parse_busy_ports(&tables).contains(&draining.port))
    }
}

impl Drop for KubernetesDriver {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

#[async_trait]
impl Driver for KubernetesDriver {
    async fn launch(&self, request: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        let epoch = self.store.admit(&request.get_ref().call).await?;
        lifecycle::launch(&self.store, epoch, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn stop(&self, request: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        let epoch = self.store.admit(&request.get_ref().call).await?;
        lifecycle::stop(&self.store, epoch, request.into_inner()).await?;
        Ok(Response::new(StopResponse {}))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let request = request.into_inner();
        self.store.admit(&request.call).await?;
        let checks = request.draining.iter().map(|draining| self.is_idle(draining));
        let idle = futures::future::join_all(checks).await;
        let mut listed = ListResponse {
            supports_options: true,
            has_sandboxes: true,
            ..ListResponse::default()
        };
        for view in self.store.views() {
            listed.volumes.extend(view.volume());
            listed.processes.extend(view.process().map(|process| {
                let draining = request
                    .draining
                    .iter()
                    .position(|draining| draining.start == process.start);
                Process {
                    idle: draining.map(|index| idle[index]),
                    ..process
                }
            }));
        }
        Ok(Response::new(listed))
    }
}

#[async_trait]
impl Sandboxes for KubernetesDriver {
    type ExecStream = ResponseStream<ExecOutput>;
    type LogsStream = ResponseStream<LogChunk>;

    async fn prepare(&self, request: Request<PrepareRequest>) -> Result<Response<Process>, Status> {
        let request = request.into_inner();
        let launch = request.launch.clone().unwrap_or_default();
        let epoch = self.store.admit(&launch.call).await?;
        let start = launch
            .start
            .ok_or_else(|| Status::invalid_argument("the request names no start"))?;
        lifecycle::prepare(&self.store, epoch, start, &request)
            .await
            .map(Response::new)
    }

    async fn abort(&self, request: Request<AbortRequest>) -> Result<Response<Process>, Status> {
        let AbortRequest { call, start, reason } = request.into_inner();
        let epoch = self.store.admit(&call).await?;
        lifecycle::abort(&self.store, epoch, start, &reason)
            .await
            .map(Response::new)
    }

    async fn write_file(
        &self,
        request: Request<WriteFileRequest>,
    ) -> Result<Response<SandboxResponse>, Status> {
        let request = request.into_inner();
        self.store.admit(&request.call).await?;
        let pod = self.store.running_pod(request.start)?;
        let line = script::write_file(&request.path, request.content.len(), request.append);
        exec::run(&self.store, &pod, &line, &request.content).await?;
        Ok(Response::new(SandboxResponse {}))
    }

    async fn exec(&self, request: Request<ExecRequest>) -> Result<Response<Self::ExecStream>, Status> {
        let request = request.into_inner();
        self.store.admit(&request.call).await?;
        let pod = self.store.running_pod(request.start)?;
        Ok(Response::new(exec::stream(self.store.clone(), pod, request)))
    }

    async fn kill(&self, request: Request<KillRequest>) -> Result<Response<SandboxResponse>, Status> {
        let request = request.into_inner();
        self.store.admit(&request.call).await?;
        if let Ok(pod) = self.store.running_pod(request.start) {
            exec::run(
                &self.store,
                &pod,
                &script::kill(&format!("{}.", request.tag)),
                &[],
            )
            .await?;
        }
        Ok(Response::new(SandboxResponse {}))
    }

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        self.store.admit(&request.call).await?;
        logs::follow(&self.store, request).await.map(Response::new)
    }

    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<SandboxResponse>, Status> {
        let request = request.into_inner();
        let epoch = self.store.admit(&request.call).await?;
        lifecycle::publish(&self.store, epoch, request).await?;
        Ok(Response::new(SandboxResponse {}))
    }

    async fn erase_volume(
        &self,
        request: Request<EraseVolumeRequest>,
    ) -> Result<Response<SandboxResponse>, Status> {
        let EraseVolumeRequest { call, volume } = request.into_inner();
        let epoch = self.store.admit(&call).await?;
        let volume = volume.ok_or_else(|| Status::invalid_argument("the request names no volume"))?;
        lifecycle::erase(&self.store, epoch, volume).await?;
        Ok(Response::new(SandboxResponse {}))
    }
}
