//! A fake controller that records status reports and sends whatever the test tells it to.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use env::{Env, Incoming};
use proto::metadata;
use proto::v1::agents_server::{Agents, AgentsServer};
use proto::v1::from_host::What as HostMessage;
use proto::v1::to_host::What;
use proto::v1::{
    FromHost, Host, HostFacts, HostHello, HostRequest, HostResponse, HostWelcome, ListHostsRequest,
    ListHostsResponse, ReleaseOrphanRequest, SetHostLeavingRequest, ToHost,
};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::host::WAIT;

type ResponseStream = Pin<Box<dyn Stream<Item = Result<ToHost, Status>> + Send>>;

/// State shared between the test and the streams.
#[derive(Default)]
pub struct ControllerState {
    pub hello: Option<HostHello>,
    pub facts: BTreeMap<u32, HostFacts>,
    pub heartbeats: u32,
    /// Whether hosts are refused when they attach, and how often that has happened.
    pub refuses: bool,
    pub refusals: u32,
    /// The last log chunk received.
    pub log: Vec<u8>,
    /// The latest message for each service, replayed to streams that attach later.
    pub sent: BTreeMap<u32, What>,
    streams: Vec<UnboundedSender<Result<ToHost, Status>>>,
    /// Messages on streams that attached in an earlier epoch are ignored.
    epoch: u64,
}

impl ControllerState {
    /// Stores a report, or applies a partial one to the previous one.
    fn record(&mut self, report: HostFacts) {
        if !report.partial {
            self.facts.insert(report.space, report);
            return;
        }
        let known = self
            .facts
            .get_mut(&report.space)
            .expect("a full report came first");
        known.lease_request = report.lease_request;
        for fact in &mut known.instances {
            if let Some(changed) = report
                .instances
                .iter()
                .find(|other| other.instance == fact.instance)
            {
                fact.clone_from(changed);
            }
            let moved = report
                .positions
                .iter()
                .find(|moved| moved.instance == fact.instance);
            if let Some((moved, role)) = moved.zip(fact.role.as_mut()) {
                role.position = moved.position;
                role.applied = moved.applied;
            }
        }
    }
}

/// A fake controller. Stops when dropped.
pub struct Controller {
    pub address: String,
    cluster: u64,
    pub state: Arc<Mutex<ControllerState>>,
    stop: Option<oneshot::Sender<()>>,
    serving: JoinHandle<()>,
}

impl Controller {
    /// Serves at `address`, as a controller of `cluster`.
    pub async fn start(address: &str, cluster: u64) -> Controller {
        // A process that another test has just forked may still share the previous listener.
        let listen = async || Env::production().net.listen(address).await;
        let listen = WAIT.until_ok(&format!("{address} is free"), listen).await;
        let address = listen.local_address();
        let state = Arc::new(Mutex::new(ControllerState::default()));
        let service = AgentsServer::new(Service {
            cluster,
            state: state.clone(),
        });
        let serving = tonic::transport::Server::builder().add_service(service);
        let (stop, stopped) = oneshot::channel();
        let stopped = async { drop(stopped.await) };
        let serving = tokio::spawn(async move {
            let served = serving
                .serve_with_incoming_shutdown(Incoming::new(listen), stopped)
                .await;
            served.expect("it serves");
        });
        Controller {
            address,
            cluster,
            state,
            stop: Some(stop),
            serving,
        }
    }

    /// Restarts the controller at the same address, with empty state.
    pub async fn restart(&mut self) {
        self.become_cluster(self.cluster).await;
    }

    /// Restarts the controller as a member of another cluster.
    pub async fn become_cluster(&mut self, cluster: u64) {
        self.stop().await;
        *self = Controller::start(&self.address.clone(), cluster).await;
    }

    /// Stops the controller and closes all its connections.
    pub async fn stop(&mut self) {
        self.stop = None;
        WAIT.until("the agents have disconnected", async || {
            self.state.lock().expect("not poisoned").streams.clear();
            self.serving.is_finished()
        })
        .await;
    }

    /// Ends all streams, and refuses hosts until `refuses` is cleared.
    pub fn refuse_hosts(&self) {
        let mut state = self.state.lock().expect("not poisoned");
        state.refuses = true;
        state.streams.clear();
    }

    /// Discards the status reports of the streams attached so far, including those still in flight.
    pub fn discard_reports(&self) {
        let mut state = self.state.lock().expect("not poisoned");
        state.epoch += 1;
        state.facts.clear();
    }

    /// Sends a message to all hosts, including those that attach later.
    pub fn send(&self, space: u32, what: What) {
        let mut state = self.state.lock().expect("not poisoned");
        state
            .streams
            .retain(|stream| stream.send(Ok(message(what.clone()))).is_ok());
        state.sent.insert(space, what);
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn message(what: What) -> ToHost {
    ToHost { what: Some(what) }
}

struct Service {
    cluster: u64,
    state: Arc<Mutex<ControllerState>>,
}

#[async_trait]
impl Agents for Service {
    type AttachStream = ResponseStream;

    async fn attach(
        &self,
        request: Request<Streaming<FromHost>>,
    ) -> Result<Response<ResponseStream>, Status> {
        let cluster: MetadataValue<Ascii> = format!("{:016x}", self.cluster).parse().expect("ascii");
        let expected = request.metadata().get(metadata::CLUSTER);
        if expected.is_some_and(|expected| *expected != cluster) {
            return Err(Status::failed_precondition("this is another cluster"));
        }
        let (sender, receiver) = unbounded_channel();
        let welcome = HostWelcome {
            host: 1,
            cluster_id: self.cluster,
            accepts_partial: true,
        };
        let _ = sender.send(Ok(message(What::Welcome(welcome))));
        let mut state = self.state.lock().expect("not poisoned");
        if state.refuses {
            state.refusals += 1;
            return Err(Status::failed_precondition("upgrade this agent"));
        }
        for what in state.sent.values() {
            let _ = sender.send(Ok(message(what.clone())));
        }
        state.streams.push(sender);
        let epoch = state.epoch;
        drop(state);
        let state = self.state.clone();
        let mut inbound = request.into_inner();
        tokio::spawn(async move {
            while let Some(Ok(FromHost { what })) = inbound.next().await {
                let mut state = state.lock().expect("not poisoned");
                match what {
                    _ if state.epoch != epoch => {}
                    None => state.heartbeats += 1,
                    Some(HostMessage::Hello(hello)) => state.hello = Some(hello),
                    Some(HostMessage::Facts(facts)) => state.record(facts),
                    Some(HostMessage::Log(chunk)) => state.log = chunk.text,
                    Some(HostMessage::Answer(_)) => {}
                }
            }
        });
        let mut response: Response<ResponseStream> =
            Response::new(Box::pin(UnboundedReceiverStream::new(receiver)));
        response.metadata_mut().insert(metadata::CLUSTER, cluster);
        Ok(response)
    }

    async fn list(&self, _: Request<ListHostsRequest>) -> Result<Response<ListHostsResponse>, Status> {
        Err(Status::unimplemented("not used by agents"))
    }

    async fn release_orphan(
        &self,
        _: Request<ReleaseOrphanRequest>,
    ) -> Result<Response<HostResponse>, Status> {
        Err(Status::unimplemented("not used by agents"))
    }

    async fn set_leaving(&self, _: Request<SetHostLeavingRequest>) -> Result<Response<Host>, Status> {
        Err(Status::unimplemented("not used by agents"))
    }

    async fn remove(&self, _: Request<HostRequest>) -> Result<Response<HostResponse>, Status> {
        Err(Status::unimplemented("not used by agents"))
    }
}
