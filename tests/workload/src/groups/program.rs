//! Connects the model database to the agents: its processes, its role probe and its hooks.
//!
//! A hook takes effect some time after it starts. Like a real process, it does so even if its agent has died or
//! stopped waiting, unless it is killed first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent::{CommandRunner, CommandSpec, OutputSink};
use async_trait::async_trait;
use checker::database::{Database, Loss, Role};
use checker::ledger::Ledger;
use env::Env;
use parking_lot::Mutex;
use proto::driver::LaunchRequest;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::requests::{DATABASE, Member};
use crate::client::ClientContext;
use crate::hosts::{Exit, Program};

/// The interval at which the database writes and replicates, and hooks take effect.
const TICK: Duration = Duration::from_millis(20);
/// How long all members must have been fenced before the failover counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(8);

type Environment = BTreeMap<String, String>;

/// The databases of all shards, on all hosts.
pub struct DatabaseProgram {
    /// Whether only members can connect to members. The silence of its agent then deposes a primary that still serves.
    pub is_firewalled: bool,
    env: Env,
    state: Mutex<State>,
}

struct State {
    ledger: Ledger<u32>,
    acks: u32,
    /// Whether the loss of any write is excused.
    may_lose: bool,
    /// The shard of each member.
    members: BTreeMap<u64, u32>,
    shards: BTreeMap<u32, Shard>,
    /// The members by address.
    addresses: BTreeMap<String, u64>,
    hooks: Vec<RunningHook>,
    /// Until when each replica copies nothing.
    stalled: BTreeMap<u64, Instant>,
    healed: bool,
}

/// What is known about a shard besides its data.
#[derive(Default)]
struct Shard {
    /// When a member last had a role.
    active_at: Option<Instant>,
    /// The latest term that a client has read.
    term: u64,
    /// Whether it has given its rows to the first shard.
    is_emptied: bool,
    /// The last acknowledged write when the faults ended.
    acknowledged_before: Option<u64>,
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
            ledger: Ledger::default(),
            acks,
            may_lose: acks == 0 && !context.fault_free,
            members: BTreeMap::new(),
            shards: BTreeMap::new(),
            addresses: BTreeMap::new(),
            hooks: Vec::new(),
            stalled: BTreeMap::new(),
            healed: context.fault_free,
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
            if state.is_handing_off(&hook) {
                state.hooks.push(hook);
                continue;
            }
            // Fails if the agent is no longer waiting.
            let _ = hook
                .result
                .send(state.apply_hook(hook.instance, &hook.environment));
        }
        for Member { shard, id } in state.running() {
            if state.role(id) != Some(Role::Fenced) {
                state.shards.entry(shard).or_default().active_at = Some(now);
            }
            let database = state.ledger.shard(&shard);
            if !state.healed && self.once_in(100) {
                state.stalled.insert(id, now + self.delay(2000));
                if self.once_in(4) {
                    database.unlink(id);
                }
            }
            if state.stalled.get(&id).is_none_or(|until| *until <= now) {
                database.replicate(id, 50);
            }
            if self.once_in(2) {
                database.write(id);
            }
        }
    }

    /// Stops injecting faults.
    pub fn heal(&self) {
        let state = &mut *self.state.lock();
        if !std::mem::replace(&mut state.healed, true) {
            for (shard, database) in &state.ledger.shards {
                let last = database.acknowledged().last().copied();
                state.shards.entry(*shard).or_default().acknowledged_before = last;
            }
        }
    }

    /// Records the terms that the controllers have reported.
    pub fn observe_terms(&self, terms: &[(u32, u64)]) {
        let mut state = self.state.lock();
        for (number, term) in terms {
            let shard = state.shards.entry(*number).or_default();
            // Any other shard can start again.
            shard.term = if *number == 0 {
                shard.term.max(*term)
            } else {
                *term
            };
        }
    }

    /// Returns the running members that consider themselves primary.
    pub fn primaries(&self) -> Vec<u64> {
        let state = self.state.lock();
        let running = state.running().into_iter().map(|member| member.id);
        running
            .filter(|id| matches!(state.role(*id), Some(Role::Primary(_))))
            .collect()
    }

    fn pick(&self, members: &[Member]) -> Option<Member> {
        let index = self.env.rng.between(0, members.len().max(1) as u64);
        members.get(index as usize).copied()
    }

    /// Picks a running member, and prefers a primary.
    pub fn pick_member(&self) -> Option<Member> {
        let primaries = self.primaries();
        let mut running = self.state.lock().running();
        if !primaries.is_empty() && self.once_in(3) {
            running.retain(|member| primaries.contains(&member.id));
        }
        self.pick(&running)
    }

    /// If a failover is blocked, returns the member that a well-informed operator would promote, and accepts
    /// that the promotion may lose writes. The member could crash before the request arrives.
    pub fn forced_candidate(&self) -> Option<Member> {
        let mut state = self.state.lock();
        let mut candidates = state.running();
        candidates.retain(|member| {
            let is_blocked = |shard: &Shard| {
                shard.term != 0 && shard.active_at.is_none_or(|at| at.elapsed() >= BLOCKED_AFTER)
            };
            state.shards.get(&member.shard).is_some_and(is_blocked)
                && (state.may_lose || state.ledger.shards[&member.shard].is_complete(member.id))
        });
        let candidate = self.pick(&candidates)?;
        let term = state.shards[&candidate.shard].term;
        state.ledger.shard(&candidate.shard).force(term);
        Some(candidate)
    }

    /// Describes each loss of acknowledged writes.
    pub fn violations(&self) -> Vec<String> {
        self.state.lock().ledger.violations()
    }

    /// Describes why a shard is not yet serving with this primary, or returns `None` if it is.
    pub fn convergence_gap(&self, shard: u32, primary: u64) -> Option<String> {
        let state = &mut *self.state.lock();
        let before = state.shards.entry(shard).or_default().acknowledged_before;
        let database = state.ledger.shard(&shard);
        if database.acknowledged().last().copied() <= before || !database.is_complete(primary) {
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
            let output = self.state.lock().probe(instance, environment);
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
    fn running(&self) -> Vec<Member> {
        let shards = self.ledger.shards.iter();
        let members = shards.flat_map(|(&shard, database)| {
            database.running().into_iter().map(move |id| Member { shard, id })
        });
        members.collect()
    }

    fn database(&self, id: u64) -> Option<&Database> {
        self.ledger.shards.get(self.members.get(&id)?)
    }

    fn role(&self, id: u64) -> Option<Role> {
        Some(self.database(id)?.status(id)?.role)
    }

    fn start(&mut self, Member { shard, id }: Member) {
        self.members.insert(id, shard);
        let database = self.ledger.shard(&shard);
        database.start(id);
        database.configure(id, self.acks);
        database.excuse(id, self.may_lose);
    }

    /// Ends a shard that has had a primary, because another of its number is being bootstrapped. The new members stay.
    fn start_again(&mut self, shard: u32) {
        let database = self.ledger.shard(&shard);
        let mut new = BTreeSet::from_iter(database.running());
        new.retain(|id| database.status(*id).is_some_and(|status| status.empty));
        self.ledger.give_up(&shard, self.may_lose);
        self.ledger.end_shards(|other| *other != shard);
        self.shards.remove(&shard);
        new.into_iter().for_each(|id| self.start(Member { shard, id }));
    }

    /// Whether a hook is `shard_remove`, and the first shard has yet to acknowledge the rows.
    fn is_handing_off(&mut self, hook: &RunningHook) -> bool {
        let is_removal = hook.environment["HOLDFAST_HOOK"] == "shard_remove";
        is_removal
            && self.role(hook.instance).is_some()
            && !hook.result.is_closed()
            && !self.ledger.hand_off(&self.members[&hook.instance], &0)
    }

    fn probe(&mut self, id: u64, environment: &Environment) -> Option<String> {
        let status = self.database(id)?.status(id)?;
        let shard = self.members[&id];
        let is_wanted = shard < environment.get("HOLDFAST_SHARDS")?.parse().ok()?;
        // Its removal may have been taken back.
        if is_wanted && !self.shards.entry(shard).or_default().is_emptied {
            self.ledger.open(&shard);
        }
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
        let is_empty = self.database(id)?.status(id)?.empty;
        let shard = self.members[&id];
        let name = environment.get("HOLDFAST_HOOK")?.as_str();
        if name == "bootstrap" && is_empty && shard != 0 && self.shards.get(&shard)?.active_at.is_some() {
            self.start_again(shard);
        }
        let member = |prefix: &str| {
            let host = environment.get(&format!("{prefix}_HOST"))?;
            let port = environment.get(&format!("{prefix}_PORT"))?;
            self.addresses.get(&format!("{host}:{port}")).copied()
        };
        let database = self.ledger.shard(&shard);
        match (name, member("MEMBER")) {
            ("bootstrap", _) => database.bootstrap(id),
            ("fence", _) => database.fence(id),
            ("promote", _) => database.promote(id, environment.get("HOLDFAST_TERM")?.parse().ok()?),
            ("follow", _) => database.follow(id, member("PRIMARY")?),
            ("member_leave", Some(leaver)) => database.exclude(id, leaver),
            ("shard_add", _) => self.shards.entry(shard).or_default().is_emptied = false,
            ("shard_remove", _) => {
                self.ledger.hand_off(&shard, &0).then_some(())?;
                self.shards.entry(shard).or_default().is_emptied = true;
            }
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
        let shard = request.environment["HOLDFAST_SHARD"].parse().expect("a number");
        state.start(Member { shard, id });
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
        if let Some(shard) = state.members.get(&instance).copied() {
            state.ledger.shard(&shard).crash(instance, loss);
        }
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
