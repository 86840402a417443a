//! Connects the model database to the agents: its processes, its role probe and its hooks.
//!
//! A hook takes effect some time after it starts. Like a real process, it does so even if its agent has died or
//! stopped waiting, unless it is killed first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent::{CommandRunner, CommandSpec, OutputSink};
use async_trait::async_trait;
use checker::database::{Database, Loss, Role};
use env::Env;
use parking_lot::Mutex;
use proto::driver::LaunchRequest;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::requests::DATABASE;
use crate::client::ClientContext;
use crate::hosts::{Exit, Program};

/// The interval at which the database writes and replicates, and hooks take effect.
const TICK: Duration = Duration::from_millis(20);
/// How long all members must have been fenced before the failover counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(8);

type Environment = BTreeMap<String, String>;

/// The database of one group, on all hosts.
pub struct DatabaseProgram {
    /// Whether only members can connect to members. The silence of its agent then deposes a primary that still serves.
    pub is_firewalled: bool,
    env: Env,
    state: Mutex<State>,
}

struct State {
    database: Database,
    /// The members by address.
    addresses: BTreeMap<String, u64>,
    hooks: Vec<RunningHook>,
    /// Until when each replica copies nothing.
    stalled: BTreeMap<u64, Instant>,
    /// When a member last had a role.
    active_at: Instant,
    /// The highest term that a client has read.
    term: u64,
    healed: bool,
    /// The number of acknowledged writes when the faults ended.
    acknowledged_before: usize,
}

struct RunningHook {
    tag: u64,
    instance: u64,
    environment: Environment,
    due: Instant,
    result: oneshot::Sender<Option<()>>,
}

impl DatabaseProgram {
    /// Creates a database in which `acks` replicas acknowledge each write.
    pub fn new(acks: u32, context: &ClientContext) -> DatabaseProgram {
        let state = State {
            database: Database::new(acks),
            addresses: BTreeMap::new(),
            hooks: Vec::new(),
            stalled: BTreeMap::new(),
            active_at: Instant::now(),
            term: 0,
            healed: context.fault_free,
            acknowledged_before: 0,
        };
        DatabaseProgram {
            is_firewalled: false,
            env: context.env.clone(),
            state: Mutex::new(state),
        }
    }

    fn once_in(&self, times: u64) -> bool {
        self.env.rng.between(0, times) == 0
    }

    fn delay(&self, max_ms: u64) -> Duration {
        Duration::from_millis(self.env.rng.between(0, max_ms))
    }

    /// Writes, replicates and completes hooks, forever.
    pub async fn run_load(self: Arc<Self>) {
        loop {
            sleep(TICK).await;
            self.tick(&mut self.state.lock(), Instant::now());
        }
    }

    fn tick(&self, state: &mut State, now: Instant) {
        let due: Vec<RunningHook> = state.hooks.extract_if(.., |hook| hook.due <= now).collect();
        for hook in due {
            // Fails if the agent is no longer waiting.
            let _ = hook
                .result
                .send(state.apply_hook(hook.instance, &hook.environment));
        }
        for id in state.database.running() {
            if state.role(id) != Some(Role::Fenced) {
                state.active_at = now;
            }
            if !state.healed && self.once_in(100) {
                state.stalled.insert(id, now + self.delay(2000));
                if self.once_in(4) {
                    state.database.unlink(id);
                }
            }
            if state.stalled.get(&id).is_none_or(|until| *until <= now) {
                state.database.replicate(id, 50);
            }
            if self.once_in(2) {
                state.database.write(id);
            }
        }
    }

    /// Stops injecting faults.
    pub fn heal(&self) {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.healed, true) {
            state.acknowledged_before = state.database.acknowledged().len();
        }
    }

    /// Records a term that the controllers have reported.
    pub fn observe_term(&self, term: u64) {
        let mut state = self.state.lock();
        state.term = state.term.max(term);
    }

    /// Returns the running members that consider themselves primary.
    pub fn primaries(&self) -> Vec<u64> {
        let state = self.state.lock();
        let mut running = state.database.running();
        running.retain(|id| matches!(state.role(*id), Some(Role::Primary(_))));
        running
    }

    /// Picks a running member, and prefers a primary.
    pub fn pick_member(&self) -> Option<u64> {
        let primaries = self.primaries();
        let primary = primaries.first();
        let running = self.state.lock().database.running();
        let any = running.get(self.env.rng.between(0, running.len().max(1) as u64) as usize);
        primary.filter(|_| self.once_in(3)).or(any).copied()
    }

    /// If the failover is blocked, returns the member that a well-informed operator would promote, and accepts
    /// that the promotion may lose writes. The member could crash before the request arrives.
    pub fn forced_candidate(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if state.term == 0 || state.active_at.elapsed() < BLOCKED_AFTER {
            return None;
        }
        let mut complete = state.database.running();
        complete.retain(|id| state.database.is_complete(*id));
        let candidate = *complete.get(self.env.rng.between(0, complete.len().max(1) as u64) as usize)?;
        let term = state.term;
        state.database.force(term);
        Some(candidate)
    }

    /// Describes each loss of acknowledged writes.
    pub fn violations(&self) -> Vec<String> {
        self.state.lock().database.violations().to_vec()
    }

    /// Describes why the database is not yet serving with this primary, or returns `None` if it is.
    pub fn convergence_gap(&self, primary: u64) -> Option<String> {
        let state = self.state.lock();
        let database = &state.database;
        if database.acknowledged().len() <= state.acknowledged_before || !database.is_complete(primary) {
            return Some(format!(
                "member {primary} lacks writes, or has acknowledged none since the faults"
            ));
        }
        database.running().into_iter().find_map(|id| {
            let status = database.status(id)?;
            let has_role = match status.role {
                Role::Primary(_) => id == primary,
                Role::Replica(upstream) => upstream == primary && status.linked,
                Role::Fenced => false,
            };
            (!has_role).then(|| format!("member {id} is {status:?}"))
        })
    }

    async fn run_command(&self, tag: u64, environment: &Environment) -> Option<String> {
        let instance = environment.get("HOLDFAST_INSTANCE")?.parse().ok()?;
        let is_faulty = !self.state.lock().healed;
        if !environment.contains_key("HOLDFAST_HOOK") {
            let output = self.state.lock().probe(instance);
            sleep(self.delay(if is_faulty && self.once_in(50) { 3000 } else { 20 })).await;
            return output;
        }
        let (result, finished) = oneshot::channel();
        self.state.lock().hooks.push(RunningHook {
            tag,
            instance,
            environment: environment.clone(),
            due: Instant::now() + self.delay(if is_faulty && self.once_in(10) { 5000 } else { 100 }),
            result,
        });
        finished.await.ok()??;
        // A hook can fail after it has taken effect.
        (!is_faulty || !self.once_in(10)).then(String::new)
    }
}

impl State {
    fn role(&self, id: u64) -> Option<Role> {
        Some(self.database.status(id)?.role)
    }

    fn probe(&self, id: u64) -> Option<String> {
        let status = self.database.status(id)?;
        let role = match status.role {
            Role::Fenced => "none".to_owned(),
            Role::Primary(_) => "primary".to_owned(),
            Role::Replica(upstream) => {
                let (address, _) = self.addresses.iter().find(|(_, member)| **member == upstream)?;
                format!("replica upstream={address} linked={}", status.linked)
            }
        };
        Some(format!(
            "role={role} position={} empty={}",
            status.position, status.empty
        ))
    }

    /// Applies a hook. Returns `None` if it fails.
    fn apply_hook(&mut self, id: u64, environment: &Environment) -> Option<()> {
        self.database.status(id)?;
        let member = |prefix: &str| {
            let host = environment.get(&format!("{prefix}_HOST"))?;
            let port = environment.get(&format!("{prefix}_PORT"))?;
            self.addresses.get(&format!("{host}:{port}")).copied()
        };
        match (environment.get("HOLDFAST_HOOK")?.as_str(), member("MEMBER")) {
            ("bootstrap", _) => self.database.bootstrap(id),
            ("fence", _) => self.database.fence(id),
            ("promote", _) => self
                .database
                .promote(id, environment.get("HOLDFAST_TERM")?.parse().ok()?),
            ("follow", _) => self.database.follow(id, member("PRIMARY")?),
            ("member_leave", Some(leaver)) => self.database.exclude(id, leaver),
            _ => {}
        }
        Some(())
    }
}

impl Program for DatabaseProgram {
    fn started(&self, request: &LaunchRequest) {
        let id = request.start.unwrap_or_default().instance;
        let address = format!(
            "{}:{}",
            request.environment["HOLDFAST_ADDRESS"], request.ports[DATABASE]
        );
        let mut state = self.state.lock();
        state.addresses.insert(address, id);
        state.database.start(id);
    }

    fn accepts(&self, address: &str) -> bool {
        let state = self.state.lock();
        let member = state.addresses.get(address);
        !self.is_firewalled && member.is_some_and(|id| state.role(*id).is_some())
    }

    fn exited(&self, instance: u64, cause: Exit) {
        let mut state = self.state.lock();
        if cause == Exit::PowerLoss {
            state.hooks.retain(|hook| hook.instance != instance);
        }
        let loss = match self.env.rng.between(0, 6) {
            _ if cause == Exit::Stopped => Loss::Nothing,
            0 | 1 => Loss::Position,
            2 => Loss::Everything,
            // The last primary may resume without a quorum, so its log must be durable.
            3 if matches!(state.role(instance), Some(Role::Replica(_))) => Loss::Tail,
            _ => Loss::Nothing,
        };
        state.database.crash(instance, loss);
    }
}

#[async_trait]
impl CommandRunner for DatabaseProgram {
    async fn run(&self, spec: CommandSpec<'_>, _on_output: OutputSink<'_>) -> Result<Vec<u8>, String> {
        match timeout(spec.limit, self.run_command(spec.tag, spec.environment)).await {
            Ok(Some(output)) => Ok(output.into_bytes()),
            Ok(None) => Err("exited with status 1".to_owned()),
            Err(_) => Err("timed out".to_owned()),
        }
    }

    async fn kill_tagged(&self, tag: u64) {
        self.state.lock().hooks.retain(|hook| hook.tag != tag);
    }
}
