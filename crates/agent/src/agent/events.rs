//! The inputs of the event loop, and the background jobs that produce them.

use proto::driver::ListResponse;
use proto::v1::to_host::What;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::Status;

use super::InstanceKey;
use super::secrets::FetchError;
use super::volumes::{Measurement, Target};
use crate::disk::PrepareError;
use crate::group::GroupStatus;
use crate::links::{RunningInstance, Selection};
use crate::probe::Readiness;
use crate::secrets::SecretValues;
use crate::start::StartId;
use crate::step::{ObservedState, Step};

/// The log target for the handling of controllers' messages and drivers' responses, in whichever module.
pub const LOG_TARGET: &str = module_path!();

/// An input to the event loop.
pub enum Event {
    /// A message from a controller of `cluster`.
    Controller { cluster: u64, what: What },
    /// The result of a driver poll that was sent in iteration `poll_iteration`.
    Polled {
        driver: String,
        poll_iteration: u64,
        listed: Result<ListResponse, Status>,
    },
    /// A step has finished. An error means that its outcome is unknown.
    StepFinished {
        key: InstanceKey,
        step: Step,
        outcome: Result<ObservedState, String>,
    },
    /// An instance's readiness has changed.
    ReadinessChanged {
        key: InstanceKey,
        start: StartId,
        ready: Readiness,
    },
    /// An instance's role, task or files have changed.
    GroupChanged {
        key: InstanceKey,
        start: StartId,
        status: Box<GroupStatus>,
    },
    /// A request for a start's secrets has finished.
    SecretsFetched {
        key: InstanceKey,
        start: StartId,
        outcome: Result<SecretValues, FetchError>,
    },
    /// The setup or the collection of a service's templates has finished.
    SetupFinished {
        space: u32,
        outcome: Result<(), PrepareError>,
    },
    /// An attempt to erase a directory has finished.
    ErasureFinished {
        space: u32,
        target: Target,
        is_erased: bool,
    },
    /// Data directories have been measured.
    Measured {
        space: u32,
        measurements: Vec<Measurement>,
    },
    /// A controller's query needs running instances.
    FindRunning {
        selection: Selection,
        found: oneshot::Sender<Vec<RunningInstance>>,
    },
}

/// Passes events to the event loop.
#[derive(Clone)]
pub struct EventSender(mpsc::Sender<Event>);

impl EventSender {
    /// Returns a sender, and the queue from which the event loop receives.
    pub fn channel(capacity: usize) -> (EventSender, mpsc::Receiver<Event>) {
        let (sender, receiver) = mpsc::channel(capacity);
        (EventSender(sender), receiver)
    }

    /// Asks the event loop for running instances.
    pub fn find_running(
        &self,
        selection: Selection,
    ) -> impl Future<Output = Vec<RunningInstance>> + Send + use<> {
        let (found, result) = oneshot::channel();
        let sent = self.send(Event::FindRunning { selection, found });
        async move {
            sent.await;
            result.await.unwrap_or_default()
        }
    }

    /// Queues an event, and waits while the queue is full.
    pub fn send(&self, event: Event) -> impl Future<Output = ()> + Send + use<> {
        let sender = self.0.clone();
        async move {
            // Fails only if the agent has stopped.
            let _ = sender.send(event).await;
        }
    }
}

/// The background jobs that are never cancelled while the agent runs. Dropping this cancels them.
pub struct Jobs {
    running: JoinSet<()>,
    events: EventSender,
}

impl Jobs {
    pub fn new(events: EventSender) -> Jobs {
        Jobs {
            running: JoinSet::new(),
            events,
        }
    }

    /// Runs `job` in the background, and passes its result to the event loop.
    pub fn spawn(&mut self, job: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        self.running.spawn(async move { events.send(job.await).await });
    }

    /// Runs a job that has no result for the event loop.
    pub fn spawn_without_event(&mut self, job: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(job);
    }

    /// Frees the jobs that have finished.
    pub fn reap(&mut self) {
        while let Some(finished) = self.running.try_join_next() {
            // After a panic, the job's instance would stay busy forever.
            finished.expect("a driver job panicked");
        }
    }
}
