//! Runs the driver conformance suite against a Kubernetes cluster whose only node is this machine.
//!
//! ```text
//! kubernetes-conformance KUBECONFIG IMAGE DIRECTORY
//! ```
//!
//! The suite inspects the files of its instances, so instance N needs a PersistentVolume of the storage class
//! `conformance-N` with the host path `DIRECTORY/N`, for N from 1 to 8.

use std::path::Path;
use std::sync::Arc;

use agent::suite::{self, Fixture};
use async_trait::async_trait;
use kubernetes::{ConnectError, DriverConfig, KubernetesDriver};
use proto::driver::driver_server::Driver;
use proto::driver::sandboxes_server::Sandboxes;
use proto::driver::{
    LaunchRequest, ListRequest, ListResponse, PrepareRequest, Process, StopRequest, StopResponse, Volume,
};
use tonic::{Request, Response, Status};

struct Cluster {
    config: DriverConfig,
    host: u64,
    image: String,
}

#[async_trait]
impl Fixture for Cluster {
    async fn open(&mut self) -> Arc<dyn Driver> {
        Arc::new(Preparing {
            driver: KubernetesDriver::start(
                self.config.clone(),
                self.host,
                tokio::sync::watch::channel(Default::default()).1,
            ),
            image: self.image.clone(),
        })
    }
}

/// Prepares each start before its launch, as an agent does.
struct Preparing {
    driver: KubernetesDriver,
    image: String,
}

#[async_trait]
impl Driver for Preparing {
    async fn launch(&self, request: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        let mut launch = request.into_inner();
        let start = launch.start.unwrap_or_default();
        let prepare = PrepareRequest {
            launch: Some(launch.clone()),
            service: "conformance".to_owned(),
            image: self.image.clone(),
            storage_class: format!("conformance-{}", start.instance),
            volume: Some(Volume {
                space: start.space,
                id: start.instance,
                bytes: 0,
            }),
            ..PrepareRequest::default()
        };
        loop {
            let process = self
                .driver
                .prepare(Request::new(prepare.clone()))
                .await?
                .into_inner();
            let sandbox = process.sandbox.unwrap_or_default();
            if !sandbox.awaits_launch || !sandbox.address.is_empty() {
                launch.directory = format!("{}/data", sandbox.root);
                return self.driver.launch(Request::new(launch)).await;
            }
        }
    }

    async fn stop(&self, request: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        self.driver.stop(request).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        self.driver.list(request).await
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), ConnectError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kubeconfig, image, directory] = &arguments[..] else {
        eprintln!("usage: kubernetes-conformance KUBECONFIG IMAGE DIRECTORY");
        std::process::exit(2);
    };
    let client = kubernetes::connect(Some(Path::new(kubeconfig))).await?;
    let mut cluster = Cluster {
        config: DriverConfig {
            namespace: client.default_namespace().to_owned(),
            host_network: true,
            storage_class: String::new(),
            client,
        },
        host: env::Env::production().rng.nonzero(),
        image: image.clone(),
    };
    suite::check(&mut cluster, Path::new(directory)).await;
    println!("the driver conforms");
    Ok(())
}
