//! Test fixture for one service: its instances, a fake controller, a load balancer and a client.

use std::future::{Ready, ready};
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use env::net::Io;
use env::{Env, Net, TcpNet};
use holdfast_client::v1;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, Uri};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lb::Config;
use tempfile::TempDir;
use testkit::{MemoryNet, Wait, eventually, pace_clock, virtual_env};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::controller::{Cluster, Controller};
use crate::server::Instance;

/// Timeout for every wait in these tests.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The fixture. Dropping it kills the load balancer.
pub struct World {
    pub cluster: Cluster,
    pub controller: Option<Controller>,
    pub instances: Vec<Instance>,
    pub dir: TempDir,
    pub env: Env,
    /// The load balancer's listen address, whether configured directly or by the service.
    pub address: String,
    /// An address that refuses connections.
    dead_controller: String,
    pub balancer: Option<Balancer>,
    pub client: Client<MemoryConnector, Full<Bytes>>,
}

/// A running load balancer.
pub struct Balancer {
    pub monitor: lb::Monitor,
    pub stop: CancellationToken,
    pub task: JoinHandle<Result<(), lb::Error>>,
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Connects hyper's client to the in-memory network.
#[derive(Clone)]
pub struct MemoryConnector;

/// A local trait, through which a foreign type can implement hyper's [`Connection`].
pub trait Socket: Io {}

impl Socket for env::Connection {}

impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl tonic::codegen::Service<Uri> for MemoryConnector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connection = MemoryNet::dial(uri.authority().expect("an address").as_str());
        ready(connection.map(|connection| TokioIo::new(Box::new(connection) as Box<dyn Socket>)))
    }
}

/// Creates a client for HTTP/1.1, or for HTTP/2 with prior knowledge.
pub fn client(http2: bool) -> Client<MemoryConnector, Full<Bytes>> {
    Client::builder(TokioExecutor::new())
        .http2_only(http2)
        .build(MemoryConnector)
}

/// Returns an unused address on the in-memory network.
pub async fn free_address() -> String {
    free_address_on(&MemoryNet).await
}

/// Returns a loopback address with an unused port. Each has an IP address of its own, so that no other socket
/// takes the port while it is closed.
pub async fn free_address_on(net: &dyn Net) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let host = Ipv4Addr::new(127, 64 + (std::process::id() % 128) as u8, 0, 1).to_bits();
    let host = Ipv4Addr::from_bits(host + NEXT.fetch_add(1, Relaxed));
    net.bind(&format!("{host}:0"))
        .await
        .expect("a free port")
        .local_address()
}

pub fn request(method: Method, uri: String, content: &'static str) -> Request<Full<Bytes>> {
    let content = Full::new(Bytes::from(content));
    Request::builder()
        .method(method)
        .uri(uri)
        .body(content)
        .expect("well formed")
}

pub async fn text(response: Response<Incoming>) -> String {
    let content = response
        .into_body()
        .collect()
        .await
        .expect("a complete body")
        .to_bytes();
    String::from_utf8(content.to_vec()).expect("text")
}

impl World {
    /// Starts a service with the given number of instances, and waits until the load balancer knows it. An
    /// earlier request would be handled with the default traffic settings.
    pub async fn new(instances: u64, traffic: v1::Traffic) -> World {
        World::with_env(instances, traffic, virtual_env()).await
    }

    /// Starts a service without instances, on real sockets.
    pub async fn on_tcp() -> World {
        pace_clock();
        let env = Env {
            net: Arc::new(TcpNet),
            ..virtual_env()
        };
        World::with_env(0, v1::Traffic::default(), env).await
    }

    /// Like `new`, with any environment for the load balancer.
    pub async fn with_env(instances: u64, traffic: v1::Traffic, env: Env) -> World {
        let cluster = Cluster::default();
        let mut world = World {
            controller: Some(cluster.serve(&*env.net).await),
            cluster,
            instances: Vec::new(),
            dir: tempfile::tempdir().expect("temp dir"),
            address: free_address_on(&*env.net).await,
            dead_controller: free_address_on(&*env.net).await,
            env,
            balancer: None,
            client: client(false),
        };
        for id in 1..=instances {
            world.instances.push(Instance::start(id).await);
        }
        world.cluster.publish(|change| change.traffic = Some(traffic));
        world.publish_endpoints();
        world.start(Some(world.address.clone())).await;
        world.wait_for_endpoints().await;
        world
    }

    /// Publishes the current instances as endpoints.
    pub fn publish_endpoints(&self) {
        let endpoint = |instance: &Instance| v1::Endpoint {
            instance: instance.id,
            incarnation: 1,
            address: instance.address.clone(),
            ..Default::default()
        };
        let endpoints = self.instances.iter().map(endpoint).collect();
        self.cluster.publish(|change| change.endpoints = endpoints);
    }

    /// Publishes a change and waits until the load balancer has applied it.
    pub async fn publish_and_wait(&self, change: impl FnOnce(&mut v1::EndpointsChange)) {
        self.cluster.publish(change);
        self.wait_for_endpoints().await;
    }

    /// Waits until the load balancer has applied the latest revision.
    pub async fn wait_for_endpoints(&self) {
        let revision = self.cluster.endpoints.borrow().revision;
        self.wait_for_metric(&format!("endpoints_revision {revision}"))
            .await;
    }

    pub fn monitor(&self) -> lb::Monitor {
        self.balancer.as_ref().expect("it runs").monitor.clone()
    }

    /// Waits until the metrics contain `line`, which omits their common prefix.
    pub async fn wait_for_metric(&self, line: &str) {
        let monitor = self.monitor();
        let line = format!("\nholdfast_lb_{line}\n");
        eventually(&line, || monitor.metrics().contains(&line)).await;
    }

    pub fn config(&self, listen: Option<String>) -> Config {
        // The dead controller exercises failover to the next one.
        let controller = self
            .controller
            .as_ref()
            .map(|controller| controller.address.clone());
        let controllers = [self.dead_controller.clone()].into_iter().chain(controller);
        Config {
            namespace: "team".to_owned(),
            service: "web".to_owned(),
            listen,
            dns: None,
            tls: None,
            trusted_proxies: Vec::new(),
            controllers: controllers.collect(),
            controllers_file: None,
            credentials: holdfast_client::Credentials::default(),
            data_dir: self.data(),
            zone: String::new(),
            name: "lb-1".to_owned(),
        }
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("lb")
    }

    /// Kills the load balancer and waits until its port is closed.
    pub async fn kill(&mut self) {
        self.balancer = None;
        self.wait_until_closed().await;
    }

    /// Waits until the load balancer's port refuses connections.
    pub async fn wait_until_closed(&self) {
        let is_closed = async || !self.is_listening().await;
        Wait::DEFAULT
            .until("the load balancer's port is closed", is_closed)
            .await;
    }

    async fn is_listening(&self) -> bool {
        self.env.net.connect(&self.address, TIMEOUT).await.is_ok()
    }

    /// Starts or restarts the load balancer and waits until it is listening.
    pub async fn start(&mut self, listen: Option<String>) {
        self.start_with(self.config(listen)).await;
    }

    /// Like `start`, with any configuration.
    pub async fn start_with(&mut self, config: Config) {
        self.kill().await;
        let stop = CancellationToken::new();
        let monitor = lb::Monitor::default();
        let running = lb::run_monitored(
            config,
            self.env.clone(),
            monitor.clone(),
            stop.clone().cancelled_owned(),
        );
        let task = tokio::spawn(running);
        let is_listening = async || {
            let is_listening = self.is_listening().await;
            assert!(
                is_listening || !task.is_finished(),
                "the load balancer has exited"
            );
            is_listening
        };
        Wait::DEFAULT
            .until("the load balancer is listening", is_listening)
            .await;
        self.balancer = Some(Balancer { monitor, stop, task });
    }

    pub fn uri(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Sends a request and returns the response's status and body.
    pub async fn send(&self, method: Method, path: &str, content: &'static str) -> (u16, String) {
        let pending = self.client.request(request(method, self.uri(path), content));
        let response = timeout(TIMEOUT, pending)
            .await
            .expect("in time")
            .expect("a response");
        (response.status().as_u16(), text(response).await)
    }

    pub async fn get(&self, path: &str) -> (u16, String) {
        self.send(Method::GET, path, "").await
    }
}
