//! An application whose members run in this process, each on its own thread, so that a test can pause or kill it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use e2e::{Cluster, native, until};
use holdfast_client::{Client, Options, ServiceName, v1};
use holdfast_entity::{
    Effects, Error, HandlerError, Handlers, Invocation, Member, MemberOptions, Router, TypeInfo, async_trait,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use v1::entity_owner_client::EntityOwnerClient;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Counters, with methods that misbehave on request. Clones share the log and the gate.
#[derive(Clone, Default)]
pub struct Code {
    pub types: Vec<TypeInfo>,
    pub handler_timeout: Option<Duration>,
    /// The entity, method and time of each invocation.
    pub log: Arc<Mutex<Vec<(String, String, Instant)>>>,
    /// `wait` waits for this, and `flaky` fails without it.
    pub is_open: watch::Sender<bool>,
}

impl Code {
    /// Has the type `a` with `info`.
    pub fn new(info: TypeInfo) -> Code {
        let types = vec![TypeInfo {
            name: "a".into(),
            ..info
        }];
        Code {
            types,
            ..Code::default()
        }
    }

    pub fn count(&self, method: &str) -> usize {
        self.log
            .lock()
            .iter()
            .filter(|(_, logged, _)| logged == method)
            .count()
    }

    pub async fn wait_count(&self, method: &str, count: usize) -> Result<()> {
        let what = format!("{method} has run {count} times");
        until(&what, TIMEOUT, || async {
            Ok((self.count(method) >= count).then_some(()))
        })
        .await
    }
}

fn number(bytes: &[u8]) -> u64 {
    String::from_utf8_lossy(bytes).parse().unwrap_or_default()
}

#[async_trait]
impl Handlers for Code {
    fn types(&self) -> Vec<TypeInfo> {
        self.types.clone()
    }

    async fn invoke(&self, input: Invocation) -> Result<Effects, HandlerError> {
        self.log
            .lock()
            .push((input.entity.clone(), input.method.clone(), Instant::now()));
        let value = input.state.as_ref().map_or(0, |state| number(&state.data));
        let text = |value: u64| value.to_string().into_bytes();
        let mut effects = Effects {
            response: text(value + 1),
            state: Some(text(value + 1)),
            ..Effects::default()
        };
        match input.method.as_str() {
            "add" => {}
            "get" | "$activate" => {
                effects = Effects {
                    response: text(value),
                    ..Effects::default()
                }
            }
            "wait" => drop(self.is_open.subscribe().wait_for(|is_open| *is_open).await),
            "flaky" if *self.is_open.borrow() => {}
            "flaky" => return Err(HandlerError::Failed("not yet".into())),
            "panic" => std::panic::resume_unwind(Box::new("on request")),
            // Has the effects of the `EntityUpdate` in the payload.
            "act" => {
                let update = v1::EntityUpdate::decode(input.payload.as_slice()).expect("an update");
                effects.state = update.state.map(|state| state.data).or(effects.state);
                effects.actions = update.actions;
                effects.keep_active = update.keep_active;
            }
            // Calls along the entities in the payload, and then adds.
            "relay" if input.payload.is_empty() => {}
            "relay" => {
                let path = String::from_utf8_lossy(&input.payload);
                let (next, rest) = path.split_once(' ').unwrap_or((&path, ""));
                let nested = input.nested(
                    0,
                    v1::EntityCall {
                        payload: rest.into(),
                        ..call(next, "relay")
                    },
                );
                let response = input
                    .router
                    .as_ref()
                    .expect("a router")
                    .call(nested, input.deadline)
                    .await;
                response.map_err(|error| HandlerError::Rejected(format!("{:?}: {error}", error.kind)))?;
            }
            method => return Err(HandlerError::Unimplemented(format!("no method {method}"))),
        }
        Ok(effects)
    }
}

pub fn call(entity: &str, method: &str) -> v1::EntityCall {
    v1::EntityCall {
        entity: entity.into(),
        method: method.into(),
        ..Default::default()
    }
}

pub fn of_kind(kind: v1::EntityCallKind, entity: &str, method: &str) -> v1::EntityCall {
    v1::EntityCall {
        kind: kind.into(),
        ..call(entity, method)
    }
}

pub fn with_id(request_id: &str, call: v1::EntityCall) -> v1::EntityCall {
    v1::EntityCall {
        request_id: request_id.into(),
        ..call
    }
}

pub fn act(entity: &str, actions: Vec<v1::EntityAction>) -> v1::EntityCall {
    apply(
        entity,
        v1::EntityUpdate {
            actions,
            ..Default::default()
        },
    )
}

pub fn apply(entity: &str, update: v1::EntityUpdate) -> v1::EntityCall {
    v1::EntityCall {
        payload: update.encode_to_vec(),
        ..call(entity, "act")
    }
}

pub fn send(target: &str, method: &str) -> v1::EntityAction {
    v1::EntityAction {
        target: target.into(),
        method: method.into(),
        ..Default::default()
    }
}

pub struct App {
    pub cluster: Cluster,
    pub client: Client,
    pub service: ServiceName,
    router: Router,
}

impl App {
    pub async fn start(options: v1::EntityOptions) -> Result<App> {
        let cluster = Cluster::start(1, 1).await?;
        let client = native::client(&cluster)?;
        let service = ServiceName::new("default", "app");
        let spec = v1::Spec {
            external: true,
            entities: Some(options),
            ..Default::default()
        };
        let request = v1::ApplyServiceRequest {
            name: service.name.clone(),
            spec: Some(spec),
            ..Default::default()
        };
        client.apply_service(request).await?;
        let router = Router::for_service(&client, &service);
        Ok(App {
            cluster,
            client,
            service,
            router,
        })
    }

    pub async fn call(&self, call: v1::EntityCall) -> Result<u64, Error> {
        Ok(number(&self.router.call(call, Instant::now() + TIMEOUT).await?))
    }

    /// Returns the committed value of a counter.
    pub async fn stored(&self, entity: &str) -> Result<u64> {
        Ok(number(&self.client.entity(&self.service, entity).await?.state))
    }

    pub async fn wait_stored(&self, entity: &str, value: u64) -> Result<()> {
        let what = format!("{entity} is {value}");
        until(&what, TIMEOUT, || async {
            Ok((self.stored(entity).await? == value).then_some(()))
        })
        .await
    }

    pub async fn wait_delivered(&self) -> Result<()> {
        until("all messages are delivered", TIMEOUT, || async {
            let application = self.client.application(&self.service).await?;
            Ok((application.messages + application.invocations == 0).then_some(()))
        })
        .await
    }

    pub async fn join(&self, code: &Code) -> Result<Process> {
        self.join_through(&self.cluster.nodes[0].client, code).await
    }

    pub async fn join_through(&self, endpoint: &str, code: &Code) -> Result<Process> {
        self.start_member(endpoint, Arc::new(code.clone()), code.handler_timeout)
            .await
    }

    /// Starts a member with typed entities.
    pub async fn join_app(&self, app: holdfast_entity::App) -> Result<Process> {
        self.start_member(&self.cluster.nodes[0].client, Arc::new(app), None)
            .await
    }

    pub fn entities(&self) -> holdfast_entity::Entities {
        holdfast_entity::Entities::from(self.router.clone()).with_timeout(TIMEOUT)
    }

    /// Waits until an entity's record meets a condition.
    pub async fn wait_record(
        &self,
        entity: &str,
        condition: impl Fn(&v1::EntityInfo) -> bool,
    ) -> Result<v1::EntityInfo> {
        until(&format!("{entity} has the expected record"), TIMEOUT, || async {
            Ok(Some(self.client.entity(&self.service, entity).await?).filter(&condition))
        })
        .await
    }

    async fn start_member(
        &self,
        endpoint: &str,
        code: Arc<dyn Handlers>,
        handler_timeout: Option<Duration>,
    ) -> Result<Process> {
        let client = Client::new([endpoint], Options::default())?;
        let service = self.service.clone();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (started, member) = oneshot::channel();
        let (stop, stopping) = oneshot::channel();
        let (exited, exit) = oneshot::channel();
        let (alive, killed) = oneshot::channel();
        let run = async move {
            let mut options = MemberOptions::bind(client, service, "127.0.0.1:0").await?;
            options.handler_timeout = handler_timeout.unwrap_or(TIMEOUT * 10);
            let address = options.address.clone();
            let member = Member::new(options);
            let _ = started.send((member.clone(), address, tokio::runtime::Handle::current()));
            member
                .run(code, async { stopping.await.unwrap_or_default() })
                .await
        };
        std::thread::Builder::new().name("member".into()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    biased;
                    _ = killed => {}
                    result = run => drop(exited.send(result)),
                }
            });
        })?;
        let (member, address, runtime) = member.await?;
        tokio::time::timeout(TIMEOUT, member.joined()).await?;
        Ok(Process {
            _alive: alive,
            member,
            address,
            runtime,
            stop: Some(stop),
            exit,
        })
    }
}

/// A running member. Dropping it kills the member.
pub struct Process {
    _alive: oneshot::Sender<()>,
    pub member: Member,
    pub address: String,
    runtime: tokio::runtime::Handle,
    stop: Option<oneshot::Sender<()>>,
    exit: oneshot::Receiver<Result<(), Error>>,
}

impl Process {
    /// Blocks the member's thread until the result is dropped.
    pub async fn pause(&self) -> Result<std::sync::mpsc::Sender<()>> {
        let (resume, resumed) = std::sync::mpsc::channel();
        let (paused, is_paused) = oneshot::channel();
        self.runtime
            .spawn(async move { (paused.send(()), resumed.recv()) });
        is_paused.await?;
        Ok(resume)
    }

    pub async fn drain(mut self) -> Result<()> {
        self.stop.take();
        Ok(self.exited().await??)
    }

    pub async fn exited(&mut self) -> Result<Result<(), Error>> {
        Ok(tokio::time::timeout(TIMEOUT, &mut self.exit).await??)
    }

    /// Makes the first attempt of a call at this member, whether or not it is the owner.
    pub async fn call(&self, call: v1::EntityCall) -> Result<Result<u64, Error>> {
        let mut owner = EntityOwnerClient::connect(format!("http://{}", self.address)).await?;
        let request = v1::OwnerRequest {
            call: Some(call),
            member: self.member.id(),
            is_new: true,
            ..Default::default()
        };
        let response = owner.call(request).await?.into_inner();
        Ok(response
            .error
            .map_or(Ok(number(&response.payload)), |error| Err(error.into())))
    }

    pub async fn wait_calls(&self, count: u64) -> Result<()> {
        let what = format!("the member has received {count} calls");
        until(&what, TIMEOUT, || async {
            Ok((self.member.stats().calls >= count).then_some(()))
        })
        .await
    }
}

/// A TCP proxy that can hold back the server's responses.
pub struct Proxy {
    pub address: String,
    pub is_holding: watch::Sender<bool>,
    _task: JoinSet<()>,
}

impl Proxy {
    #[expect(clippy::disallowed_methods, reason = "a proxy between real sockets")]
    pub async fn start(server: &str) -> Result<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let is_holding = watch::Sender::new(false);
        let address = listener.local_addr()?.to_string();
        let server = server.to_owned();
        let holding = is_holding.subscribe();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                let far = TcpStream::connect(&server).await.expect("the controller runs");
                connections.spawn(forward(near, far, holding.clone()));
            }
        });
        Ok(Proxy {
            address,
            is_holding,
            _task: task,
        })
    }
}

async fn forward(mut near: TcpStream, mut far: TcpStream, mut holding: watch::Receiver<bool>) -> Result<()> {
    let (mut requests, mut client) = near.split();
    let (mut responses, mut server) = far.split();
    let respond = async {
        let mut buffer = vec![0; 64 * 1024];
        while let count @ 1.. = responses.read(&mut buffer).await? {
            holding.wait_for(|is_holding| !is_holding).await?;
            client.write_all(&buffer[..count]).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = tokio::io::copy(&mut requests, &mut server) => Ok(result.map(drop)?),
        result = respond => result,
    }
}
