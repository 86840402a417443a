//! A fake driver whose instances are table entries instead of processes. Like real processes, they outlive
//! the agent. The driver writes to each instance's data directory, and records every start for the checker.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use checker::starts::Start;
use env::Env;
use parking_lot::Mutex;
use proto::driver::driver_server::Driver;
use proto::driver::{
    Call, LaunchRequest, ListRequest, ListResponse, Process, Start as StartId, State, StopRequest,
    StopResponse,
};
use tonic::{Request, Response, Status};

use super::directories::Directories;
use super::{Exit, Program};

/// The service setting that selects a failure to inject into its instances.
pub const FAULT: &str = "fault";
/// Instances fail to start.
pub const NO_START: &str = "no-start";
/// Instances exit shortly after starting.
pub const EXITS: &str = "ends";

/// The range of lifetimes of an instance that exits by itself, in milliseconds.
const EXIT_AFTER_MS: (u64, u64) = (1, 1000);
/// The range of latencies of a start or stop, in milliseconds.
const LATENCY_MS: (u64, u64) = (0, 200);

/// What the drivers of all hosts have done.
#[derive(Default)]
pub(super) struct Effects {
    pub starts: Mutex<Vec<Start>>,
    pub directories: Mutex<Directories>,
}

/// The fake driver of one host.
pub(super) struct FakeDriver {
    host: u64,
    env: Env,
    effects: Arc<Effects>,
    program: Option<Arc<dyn Program>>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// The epoch of the newest agent, which fences older ones.
    epoch: u64,
    /// The latest start of each instance, with its index in the start log if it succeeded.
    last: BTreeMap<(u32, u64), (StartId, Option<usize>)>,
}

impl FakeDriver {
    /// Creates the driver for a host, with no instances.
    pub fn new(
        host: u64,
        env: &Env,
        effects: &Arc<Effects>,
        program: Option<Arc<dyn Program>>,
    ) -> Arc<FakeDriver> {
        Arc::new(FakeDriver {
            host,
            env: env.clone(),
            effects: effects.clone(),
            program,
            table: Mutex::default(),
        })
    }

    fn now_ns(&self) -> u64 {
        self.env.clock.now().as_nanos() as u64
    }

    /// Kills the instances with the selected ids, without notifying the agent.
    pub fn kill(&self, cause: Exit, is_selected: impl Fn(u64) -> bool) {
        let table = self.table.lock();
        for (start, index) in table
            .last
            .values()
            .filter(|(start, _)| is_selected(start.instance))
        {
            self.mark_exited(start.instance, *index, cause);
        }
    }

    fn mark_exited(&self, instance: u64, index: Option<usize>, cause: Exit) {
        let Some(index) = index else { return };
        let start = &mut self.effects.starts.lock()[index];
        start.until_ns = Some(start.until_ns.unwrap_or(u64::MAX).min(self.now_ns()));
        if let Some(program) = &self.program {
            program.exited(instance, cause);
        }
    }

    /// Returns the service, instance and start number of each running instance.
    pub fn running(&self) -> Vec<(u32, u64, u64)> {
        let table = self.table.lock();
        let running = table.last.values();
        let running = running.filter(|(_, index)| self.state(*index) == State::Running);
        running
            .map(|(start, _)| (start.space, start.instance, start.number))
            .collect()
    }

    fn state(&self, index: Option<usize>) -> State {
        let Some(index) = index else {
            return State::NotStarted;
        };
        match self.effects.starts.lock()[index].until_ns {
            Some(until_ns) if until_ns <= self.now_ns() => State::Ended,
            _ => State::Running,
        }
    }

    fn process(&self, (start, index): &(StartId, Option<usize>)) -> Process {
        let state = self.state(*index);
        Process {
            start: Some(*start),
            state: state.into(),
            text: match state {
                // Every third attempt of a task fails.
                State::Ended => format!("exit status: {}", u8::from(start.instance.is_multiple_of(3))),
                _ => format!("instance state: {state:?}"),
            },
            idle: None,
            sandbox: None,
        }
    }

    async fn delay(&self) {
        let ms = self.env.rng.between(LATENCY_MS.0, LATENCY_MS.1);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    /// Performs a start. Repeating the latest start has no effect.
    fn start_instance(&self, request: &LaunchRequest) -> Result<(), Status> {
        let start = request.start.unwrap_or_default();
        let fault = request.settings.get(FAULT).map(String::as_str);
        let key = (start.space, start.instance);
        let mut table = self.table.lock();
        if let Some((last, index)) = table.last.get(&key) {
            let reason = match last.number.cmp(&start.number) {
                std::cmp::Ordering::Equal => return Ok(()),
                std::cmp::Ordering::Greater => "superseded by a newer start",
                std::cmp::Ordering::Less if self.state(*index) == State::Running => {
                    "an older start is still running"
                }
                std::cmp::Ordering::Less => "",
            };
            if !reason.is_empty() {
                return Err(Status::failed_precondition(reason));
            }
        }
        let from_ns = self.now_ns();
        let (low, high) = EXIT_AFTER_MS;
        let entry = Start {
            host: self.host,
            service: start.space,
            instance: start.instance,
            number: start.number,
            from_ns,
            until_ns: (fault == Some(EXITS)).then(|| from_ns + self.env.rng.between(low, high) * 1_000_000),
        };
        let index = (fault != Some(NO_START)).then(|| self.run(request, entry));
        table.last.insert(key, (start, index.transpose()?));
        Ok(())
    }

    /// Does what a new process does, and returns its index in the start log.
    fn run(&self, request: &LaunchRequest, entry: Start) -> Result<usize, Status> {
        let variable = |name: &str| request.environment.get(name).map_or("", String::as_str);
        let host = variable("HOLDFAST_HOST");
        let service = variable("HOLDFAST_SERVICE");
        let mut directories = self.effects.directories.lock();
        directories.write(Path::new(&request.data), host, service, entry.from_ns)?;
        if let Some(program) = &self.program {
            program.started(request);
        }
        let mut starts = self.effects.starts.lock();
        starts.push(entry);
        Ok(starts.len() - 1)
    }
}

impl Table {
    fn admit(&mut self, call: Option<Call>) -> Result<(), Status> {
        let epoch = call.unwrap_or_default().epoch;
        if epoch < self.epoch {
            return Err(Status::failed_precondition("fenced by a newer agent epoch"));
        }
        self.epoch = epoch;
        Ok(())
    }
}

#[async_trait]
impl Driver for FakeDriver {
    async fn launch(&self, request: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        let request = request.into_inner();
        self.table.lock().admit(request.call.clone())?;
        let start = request.start.unwrap_or_default();
        self.start_instance(&request)?;
        // The agent may be killed after the start and before the response.
        self.delay().await;
        let table = self.table.lock();
        let last = table.last.get(&(start.space, start.instance));
        let last = last.ok_or_else(|| Status::aborted("the instance was removed during its launch"))?;
        Ok(Response::new(self.process(last)))
    }

    async fn stop(&self, request: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        let request = request.into_inner();
        self.table.lock().admit(request.call)?;
        self.delay().await;
        let start = request.start.unwrap_or_default();
        let key = (start.space, start.instance);
        let mut table = self.table.lock();
        if let Some((last, index)) = table.last.get(&key).copied()
            && last.number <= start.number
        {
            self.mark_exited(start.instance, index, Exit::Stopped);
            if request.forget {
                table.last.remove(&key);
            }
        }
        Ok(Response::new(StopResponse {}))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let request = request.into_inner();
        let mut table = self.table.lock();
        table.admit(request.call)?;
        let processes = table.last.values().map(|last| {
            let is_draining = request
                .draining
                .iter()
                .any(|draining| draining.start == Some(last.0));
            Process {
                // At each poll, a draining instance has an even chance of having no connections.
                idle: is_draining.then(|| self.env.rng.between(0, 2) == 0),
                ..self.process(last)
            }
        });
        Ok(Response::new(ListResponse {
            processes: processes.collect(),
            supports_options: false,
            ..ListResponse::default()
        }))
    }
}
