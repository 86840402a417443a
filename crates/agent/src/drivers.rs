//! The set of drivers: the built-in `exec` and `docker` drivers, and external drivers reached over gRPC.

mod extension;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use env::{Blocking, Env};
use holdfast_tls::{Tls, TlsFiles};
use hyper_util::rt::TokioIo;
use proto::driver::driver_client::DriverClient;
use proto::driver::driver_server::Driver;
use proto::driver::sandboxes_client::SandboxesClient;
use proto::driver::{LaunchRequest, ListRequest, ListResponse, Process, State, StopRequest, StopResponse};
use tokio::sync::{Notify, watch};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Response, Status};
use types::limits::SERVICE_TEXT_BYTES;

use crate::access::InstanceAccess;
use crate::cluster::{HostListeners, SharedRecords};
use crate::command_runner::{CommandRunner, ProcessRunner};
use crate::config::Config;
use crate::docker::DockerDriver;
use crate::error::Error;
use crate::exec::{ExecDriver, LogRotation, sockets};
use crate::sandbox::SandboxDriver;
use crate::start::StartId;
use crate::step::ObservedState;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between HTTP/2 pings while a call is silent. By default, a gRPC server closes the connection of a
/// client that pings more often than every five minutes, or without a call in flight.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(6 * 60);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for `List`, which detects an unresponsive driver. A launch or a stop may take any time.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// Drivers by name.
pub type Drivers = BTreeMap<String, Arc<dyn Driver>>;

/// Everything through which an agent acts on instances.
pub struct Backends {
    pub drivers: Drivers,
    /// The drivers that may serve `Sandboxes`. An external one says so when it is polled.
    pub extensions: BTreeMap<String, Arc<dyn SandboxDriver>>,
    /// The names of those that are known to.
    pub sandboxed: BTreeSet<String>,
    /// The built-in drivers, by name.
    pub access: BTreeMap<String, Arc<dyn InstanceAccess>>,
    pub docker: Option<Arc<DockerDriver>>,
    /// Runs commands on the agent's machine.
    pub runner: Arc<dyn CommandRunner>,
    /// Whether the utilisation of the agent's machine is that of the host.
    pub is_local: bool,
    /// Notified when a poll would find that an instance has exited.
    pub exited: Arc<Notify>,
    /// Where the records are shared, if other agents may take over.
    pub shared_records: Option<Arc<dyn SharedRecords>>,
    /// Receives the services' listeners, if the cluster routes to them.
    pub listeners: Option<watch::Sender<HostListeners>>,
}

impl Backends {
    pub fn new(drivers: Drivers, env: &Env) -> Backends {
        Backends {
            drivers,
            extensions: BTreeMap::new(),
            sandboxed: BTreeSet::new(),
            access: BTreeMap::new(),
            docker: None,
            runner: Arc::new(ProcessRunner(env.clone())),
            is_local: false,
            exited: Arc::default(),
            shared_records: None,
            listeners: None,
        }
    }

    pub fn add_builtin(&mut self, name: &str, driver: Arc<impl Driver + InstanceAccess>) {
        self.drivers.insert(name.to_owned(), driver.clone());
        self.access.insert(name.to_owned(), driver);
    }

    /// Adds a driver that may serve `Sandboxes`.
    pub fn add_extended(&mut self, name: &str, driver: Arc<dyn SandboxDriver>) {
        self.drivers.insert(name.to_owned(), driver.clone());
        self.extensions.insert(name.to_owned(), driver);
    }
}

/// Opens the built-in drivers, and adds the external ones without connecting to them yet. The `docker` driver
/// keeps its state next to `exec_dir`.
pub fn builtin(config: &Config, exec_dir: &Path, uid: u64, env: &Env) -> Result<Backends, Error> {
    let logs = LogRotation {
        bytes: config.log_bytes,
        kept: config.rotated_logs,
    };
    let exec = ExecDriver::open(exec_dir, uid, logs, config.cgroups, env)?;
    let mut backends = Backends {
        is_local: true,
        exited: exec.exited(),
        ..Backends::new(Drivers::new(), env)
    };
    backends.add_builtin("exec", Arc::new(exec));
    if let Some(socket) = &config.docker {
        let docker = Arc::new(DockerDriver::open(
            &exec_dir.with_file_name("docker"),
            socket,
            uid,
            config,
            env,
        )?);
        backends.add_builtin("docker", docker.clone());
        backends.docker = Some(docker);
    }
    for (name, address) in &config.drivers {
        let driver = match address.strip_prefix("https://") {
            Some(address) => {
                let files = config.credentials.tls.clone().unwrap_or_default();
                RemoteDriver::with_tls(address, files, env)?
            }
            None => RemoteDriver::new(address)?,
        };
        backends.add_extended(name, Arc::new(driver));
    }
    Ok(backends)
}

/// A gRPC client for an external driver.
pub struct RemoteDriver(DriverClient<Channel>, SandboxesClient<Channel>);

impl RemoteDriver {
    fn over(channel: Channel) -> RemoteDriver {
        RemoteDriver(DriverClient::new(channel.clone()), SandboxesClient::new(channel))
    }

    /// Creates a client for `host:port` or `unix:/a/socket`. It connects lazily and reconnects after a
    /// failure.
    pub fn new(address: &str) -> Result<RemoteDriver, Error> {
        Ok(RemoteDriver::over(endpoint(address)?.connect_lazy()))
    }

    /// Like [`RemoteDriver::new`] for `host:port`, but verifies the driver and presents the agent's certificate.
    pub fn with_tls(address: &str, files: TlsFiles, env: &Env) -> Result<RemoteDriver, Error> {
        let tls = Tls::load(files).map_err(|error| Error::Config(vec![error.to_string()]))?;
        let net = env.net.clone();
        let connector = tower::service_fn(move |uri: Uri| {
            let tls = tls.clone();
            let net = net.clone();
            async move {
                let host = uri.host().unwrap_or_default();
                let port = uri.port_u16().unwrap_or(443);
                let stream = net.connect(&format!("{host}:{port}"), CONNECT_TIMEOUT).await?;
                tls.connect(host, stream).await.map(TokioIo::new)
            }
        });
        let channel = endpoint(address)?.connect_with_connector_lazy(connector);
        Ok(RemoteDriver::over(channel))
    }
}

fn endpoint(address: &str) -> Result<Endpoint, Error> {
    let uri = if address.starts_with("unix:") {
        address.to_owned()
    } else {
        format!("http://{address}")
    };
    let invalid = |error| Error::Config(vec![format!("invalid driver address {address:?}: {error}")]);
    Ok(Endpoint::from_shared(uri)
        .map_err(invalid)?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT))
}

#[async_trait]
impl Driver for RemoteDriver {
    async fn launch(&self, request: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        self.0.clone().launch(request).await
    }

    async fn stop(&self, request: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        self.0.clone().stop(request).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let draining = request.get_ref().draining.clone();
        let listed = tokio::time::timeout(LIST_TIMEOUT, self.0.clone().list(request)).await;
        let mut response = listed
            .map_err(|_| Status::deadline_exceeded(format!("no response within {LIST_TIMEOUT:?}")))??;
        if draining.is_empty() || response.get_ref().has_sandboxes {
            return Ok(response);
        }
        let filled = Blocking::Pool.run(move || {
            sockets::fill_idle(&mut response.get_mut().processes, &draining);
            response
        });
        Ok(filled.await?)
    }
}

/// Converts a driver's report into the instance's key (key space and id) and its observed state.
pub fn parse_process(process: Process) -> Option<((u32, u64), ObservedState)> {
    let state = process.state();
    let start = process.start?;
    let mut text = process.text;
    text.truncate(text.floor_char_boundary(SERVICE_TEXT_BYTES));
    let number = StartId(start.number);
    let sandbox = process.sandbox.unwrap_or_default();
    let observed = match state {
        State::Running if sandbox.awaits_launch => ObservedState::Prepared(number),
        State::NotStarted if sandbox.refused => ObservedState::Rejected { start: number, text },
        State::Running => ObservedState::Running(number),
        State::Ended | State::NotStarted => ObservedState::Finished {
            start: number,
            has_run: state == State::Ended,
            text,
        },
    };
    Some(((start.space, start.instance), observed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::Instant;

    #[tokio::test]
    async fn https_driver_is_verified_and_receives_the_agents_certificate() {
        use pki::{Authority, Kind, Validity};
        let dir = tempfile::tempdir().unwrap();
        let env = Env::production();
        let validity = Validity::from_now(pki::LIFETIME);
        let authority = Authority::generate(validity).unwrap();
        let (ca, _) = authority.write(dir.path()).unwrap();
        let files = |kind, name| {
            let issued = authority
                .issue(kind, name, &["127.0.0.1"], &[], validity)
                .unwrap();
            let (cert, key) = issued.write(dir.path(), name).unwrap();
            TlsFiles {
                ca: Some(ca.clone()),
                cert: Some(cert),
                key: Some(key),
            }
        };
        let server = Tls::load(files(Kind::Server, "driver")).unwrap();
        let mut listener = env.net.listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_address();
        let exec = ExecDriver::open(
            &dir.path().join("exec"),
            1,
            LogRotation { bytes: 1024, kept: 1 },
            false,
            &env,
        );
        let service = proto::driver::driver_server::DriverServer::new(exec.unwrap());
        let (accepted, incoming) = tokio::sync::mpsc::unbounded_channel::<std::io::Result<_>>();
        let incoming = tokio_stream::wrappers::UnboundedReceiverStream::new(incoming);
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, incoming));
        tokio::spawn(async move {
            while let Ok(stream) = listener.accept().await {
                let required = holdfast_tls::ClientAuth::Required;
                if let Ok(stream) = server.accept(stream, required, &[holdfast_tls::HTTP2]).await {
                    drop(accepted.send(Ok(env::Connection::new(stream, "agent"))));
                }
            }
        });
        let agent = files(Kind::Agent, "host-a");
        let list = async |address: &str| {
            let driver = RemoteDriver::with_tls(address, agent.clone(), &env).unwrap();
            driver.list(Request::new(ListRequest::default())).await
        };
        assert!(list(&address).await.unwrap().into_inner().processes.is_empty());
        let wrong_name = list(&address.replace("127.0.0.1", "localhost"))
            .await
            .unwrap_err();
        assert!(
            wrong_name.message().contains("is not valid for localhost"),
            "{wrong_name:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silent_call_is_not_pinged_within_five_minutes() {
        const SETTINGS: u8 = 4;
        const PING: u8 = 6;
        let (client, mut server) = tokio::io::duplex(4096);
        let connector = env::OneShotConnector::new(env::Connection::new(client, "driver"));
        let channel = endpoint("127.0.0.1:1")
            .expect("valid")
            .connect_with_connector_lazy(connector);
        let driver = RemoteDriver::over(channel);
        let started = Instant::now();
        tokio::spawn(async move { driver.stop(Request::new(StopRequest::default())).await });
        server.read_exact(&mut [0; 24]).await.expect("the preface");
        server
            .write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0])
            .await
            .expect("written");
        let mut header = [0; 9];
        while header[3] != PING {
            server.read_exact(&mut header).await.expect("a frame");
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            server.read_exact(&mut payload).await.expect("its payload");
        }
        assert!(
            started.elapsed() > Duration::from_secs(300),
            "{:?}",
            started.elapsed()
        );
    }
}
