//! The members of the `entities` workload, which run the real member runtime.
//!
//! turmoil cannot freeze a host, and a member that wakes up unaware of its deposition is what fencing is for. So each
//! process has a tokio runtime of its own, which is stepped after turmoil's hosts unless it is paused, and dropped when
//! it is killed. Its sockets are on the clients' host, which keeps working for it as a kernel would (see `kernel`).

mod kernel;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use env::{Rng, SeededRng};
use futures::FutureExt;
use holdfast_client::{Client, Options};
use holdfast_entity::{Error, Member, MemberOptions};
use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use workload::entities::{self, App, NetDialer};
use workload::random::RandomStream;

use crate::world::{CLIENTS, Violation, World};
use kernel::Kernel;

/// The port of the first member. A restarted member has the port of its predecessor.
const FIRST_PORT: usize = 3000;

/// One host that runs a member.
pub struct MemberHost {
    index: usize,
    kernel: Kernel,
    address: String,
    endpoints: Vec<String>,
    /// Seeds each process.
    rng: RandomStream,
    process: Option<Process>,
}

struct Process {
    runtime: Runtime,
    member: JoinHandle<Result<(), Error>>,
    shutdown: CancellationToken,
    /// While it is paused, the time that it has missed.
    missed: Option<Duration>,
}

/// Starts the members. Their service must exist.
pub fn start(world: &mut World) -> Result<(), Violation> {
    let runtime = Arc::new(OnceLock::new());
    let slot = runtime.clone();
    world.start_client(|_| async move {
        slot.get_or_init(Handle::current);
    });
    let runtime = loop {
        world.step()?;
        if let Some(runtime) = runtime.get() {
            break runtime;
        }
    };
    for index in 0..entities::MEMBERS {
        let name = format!("member-{}", index + 1);
        let mut host = MemberHost {
            index,
            rng: RandomStream::named(world.plan.seed, &name),
            kernel: Kernel::new(name, world.links.clone(), runtime.clone()),
            address: format!("{CLIENTS}:{}", FIRST_PORT + index),
            endpoints: world.endpoints(),
            process: None,
        };
        host.start();
        world.members.push(host);
    }
    Ok(())
}

/// Runs each member for one step.
pub fn step(world: &mut World) -> Result<(), Violation> {
    let length = Duration::from_millis(world.plan.step_ms);
    let stepped = world.members.iter_mut().try_for_each(|host| host.step(length));
    stepped.map_err(|text| world.violation(text))
}

impl MemberHost {
    /// The host's name in [`crate::net::Links`].
    pub fn name(&self) -> &str {
        &self.kernel.net.host
    }

    /// Whether it has a process that is neither paused nor shutting down.
    pub fn is_serving(&self) -> bool {
        let is_serving = |process: &Process| process.missed.is_none() && !process.shutdown.is_cancelled();
        self.process.as_ref().is_some_and(is_serving)
    }

    /// Starts a process, unless there is one.
    pub fn start(&mut self) {
        if self.process.is_some() {
            return;
        }
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs no resources");
        let rng = Arc::new(SeededRng::new(self.rng.below(u64::MAX)));
        let options = Options {
            env: Some(Arc::new(NetDialer(Arc::new(self.kernel.clone())))),
            first: self.rng.below(self.endpoints.len() as u64) as usize,
            ..Options::default()
        };
        let index = self.index;
        let kernel = self.kernel.clone();
        let address = self.address.clone();
        let endpoints = self.endpoints.clone();
        let shutdown = CancellationToken::new();
        let stopped = shutdown.clone().cancelled_owned();
        let member = runtime.spawn(async move {
            let client = Client::new(endpoints, options)?;
            let mut options =
                MemberOptions::new(client, entities::service(), kernel.serve(&address), &address);
            options.name = kernel.net.host;
            options.seed = Some(rng.next_u64());
            Member::new(options).run(App::new(index, rng), stopped).await
        });
        self.process = Some(Process {
            runtime,
            member,
            shutdown,
            missed: None,
        });
    }

    /// Kills the process, which closes its connections.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Requests a graceful shutdown, after which a new process starts.
    pub fn restart(&self) {
        if let Some(process) = &self.process {
            process.shutdown.cancel();
        }
    }

    /// Freezes the process.
    pub fn pause(&mut self) {
        if let Some(process) = &mut self.process {
            process.missed.get_or_insert_default();
        }
    }

    /// Lets a frozen process continue. Its timers and the data that has arrived become ready together.
    pub fn resume(&mut self) {
        if let Some(process) = &mut self.process
            && let Some(missed) = process.missed.take()
        {
            process.runtime.block_on(tokio::time::advance(missed));
        }
    }

    /// Fails if the process exits without a request, or with an error.
    fn step(&mut self, length: Duration) -> Result<(), String> {
        let Some(process) = &mut self.process else {
            return Ok(());
        };
        match &mut process.missed {
            Some(missed) => *missed += length,
            None => process
                .runtime
                .block_on(async { tokio::time::sleep(length).await }),
        }
        match (&mut process.member).now_or_never() {
            None => return Ok(()),
            Some(Ok(Ok(()))) if process.shutdown.is_cancelled() => {}
            Some(exit) => return Err(format!("{} exited: {exit:?}", self.name())),
        }
        self.kill();
        self.start();
        Ok(())
    }
}
