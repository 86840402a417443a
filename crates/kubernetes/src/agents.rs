//! Lets several agents take turns to serve one Kubernetes cluster, without a volume.
//!
//! A Lease picks the leader (`lease`), but fences nothing: a leader that was frozen or cut off can wake up at any time. So a
//! successor raises the host's epoch, and stamps each object with it before it acts on what that object stands for:
//!
//! ```text
//! Lease -> host record: epoch + 1 -> service records (`records`) -> holders and Pods (`driver::store`) -> in each Pod (`driver::script`)
//! ```
//!
//! Every write names the `resourceVersion` at which it found no higher epoch, so an earlier leader's write fails.
//!
//! A leader that cannot reach the API server keeps its turn, because it still reports on the instances. It stops only once it
//! sees another holder of the Lease.

mod lease;
mod records;

use std::sync::Arc;
use std::time::Duration;

use agent::Turn;
use agent::shared::{HostRecords, keep_secrets};
use env::Env;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::DriverConfig;
use crate::api::ApiError;
use lease::Election;
use records::Records;

/// Delay before a failed step of a takeover is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// One of the agents of a host.
pub struct Agents {
    election: Election,
    records: Arc<Records>,
    env: Env,
    /// What keeps it from being a standby or the leader. `None` once it leads.
    obstacles: Mutex<Option<Vec<String>>>,
}

impl Agents {
    /// Makes no request yet. `host` is the host's name, and `identity` names this process for people.
    pub fn new(config: &DriverConfig, host: &str, identity: &str, env: &Env) -> Agents {
        let name = format!("holdfast-{}", crate::names::unique(host, host));
        // A restarted container must not take its predecessor's Lease for its own.
        let identity = format!("{identity}_{:08x}", env.rng.nonzero() as u32);
        Agents {
            election: Election::new(config, &name, identity),
            records: Arc::new(Records::new(config, name)),
            env: env.clone(),
            obstacles: Mutex::new(Some(vec!["has not reached the API server yet".to_owned()])),
        }
    }

    /// Returns why this agent is not ready while it does not lead. A standby has no such reasons.
    pub fn not_ready_reasons(&self) -> Option<Vec<String>> {
        self.obstacles.lock().clone()
    }

    /// Moves the records from the volume of an agent that has stopped, unless the host already has shared ones.
    pub async fn import(&self, records: &HostRecords) {
        self.persist(async || self.records.import(records).await).await;
    }

    /// Waits as a standby until this agent leads, and has fenced its predecessors' records. Returns `None` if it has lost the Lease
    /// again by then.
    pub async fn await_turn(&self, config: &agent::Config) -> Result<Option<Turn>, agent::Error> {
        let (latest, records) = watch::channel(HostRecords::default());
        let standby = async {
            tokio::select! {
                error = keep_secrets(config, &self.env, records) => error,
                never = self.records.follow(latest) => match never {},
            }
        };
        let campaign = async {
            while !self.persist(async || self.election.try_acquire().await).await {
                *self.obstacles.lock() = Some(Vec::new());
                sleep(lease::POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            error = standby => return Err(error),
            () = campaign => {}
        }
        let new_uid = self.env.rng.nonzero();
        let records = tokio::select! {
            records = self.persist(async || self.records.take_over(new_uid).await) => records,
            () = self.hold() => return Ok(None),
        };
        tracing::info!(epoch = records.epoch, "this agent leads");
        *self.obstacles.lock() = None;
        let shared = self.records.clone();
        Ok(Some(Turn { records, shared }))
    }

    /// Renews the Lease, and returns once another agent has it.
    pub async fn hold(&self) {
        self.election.hold().await;
    }

    /// Lets a standby take over at once.
    pub async fn release(&self) {
        if let Err(error) = self.election.release().await {
            tracing::warn!(%error, "a standby takes over only once the Lease has expired");
        }
    }

    /// Repeats a step until it succeeds, and shows why it does not.
    async fn persist<T>(&self, step: impl AsyncFn() -> Result<T, ApiError>) -> T {
        loop {
            let reasons = match step().await {
                Ok(value) => return value,
                Err(error) => Some(vec![error.message]),
            };
            if std::mem::replace(&mut *self.obstacles.lock(), reasons.clone()) != reasons {
                tracing::warn!("{}; retrying", reasons.unwrap_or_default().concat());
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
