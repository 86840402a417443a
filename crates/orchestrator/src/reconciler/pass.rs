//! One reconcile pass over one service.
//!
//! A pass reads the service's records from the local replica. If the service has terminated, it deletes the
//! key space, and if an operation has timed out or a cluster policy has changed, it records that. Otherwise, for a
//! managed service, it:
//!
//! 1. Claims the service, unless this leader has done so in the current term. The pass ends there.
//! 2. Applies a new version if a secret has changed or a recipe has a fix. The pass ends there too.
//! 3. Sends each host its assignment, built from the committed records.
//! 4. Plans one step and proposes it. Applying the step triggers the next pass.
//!
//! # Fencing
//!
//! A deposed leader may keep running passes, and its messages may arrive late. Each claim therefore raises
//! the service's *owner epoch*:
//!
//! - The state machine rejects a step with an old owner epoch or generation.
//! - Every assignment carries a fencing token (restore epoch, owner epoch, generation), and an agent rejects
//!   tokens older than the newest it has seen.
//! - A leader acts only after it has read its own claim, which proves that its replica has applied every
//!   write of earlier owners. The local read therefore needs no ReadIndex.

mod renewal;

use std::sync::Arc;
use std::time::Duration;

use machine::command::Body;
use machine::outcome::{CommandResult, Refusal, RefusalKind};
use machine::record::Space;
use machine::record::meta::{Change as MetaChange, DeleteNamespace};
use machine::record::ownership::{self, Tenure};
use machine::{Command, ViewError};
use node::{Core, KeySpace, ServerError, meta_command};
use planner::components::ComponentInput;
use planner::services::{ServiceInput, ServiceLimits, ServicePlan, is_managed, plan_service};
use service_machine::backup::STREAMS_BACKUPS;
use service_machine::command::{Change, Claim, Expire, StartBackup};
use service_machine::{Phase, ServiceCommand, ServiceRecords, Step, Version};
use tokio::task::JoinHandle;
use types::PartitionId;
use types::id::journal_namespace;
use types::injected_bug::{self, InjectedBug};

use super::cache::ServiceCache;
use super::hosts::RECONNECT_GRACE;
use super::residents::Residents;
use super::{RESYNC_INTERVAL, ReconcilerState, assignments, backup, guard};
use crate::service_name;
use renewal::{ROTATION_INTERVAL, Renewal};

/// Timeout for committing a change. After it, the next pass plans again.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before checking leadership again after a proposal was rejected for lack of it.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Delay before a failed pass is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why a pass failed.
#[derive(Debug, thiserror::Error)]
enum ReconcileError {
    #[error(transparent)]
    Read(#[from] ViewError),
    #[error("the task that reads and plans the service failed: {0}")]
    Task(String),
    #[error(transparent)]
    Write(#[from] raft::ProposeError),
    #[error("the state machine rejected the change: {}", .0.text)]
    Refused(Refusal),
    #[error(transparent)]
    Meta(#[from] ServerError),
}

/// Runs one pass. Returns the delay until the next one, unless an event triggers it earlier, or `None` if
/// this node need not schedule one.
pub(super) async fn reconcile(
    core: &Arc<Core>,
    state: &Arc<ReconcilerState>,
    space: &KeySpace,
    cache: &mut ServiceCache,
) -> Option<Duration> {
    let replica = core.replica(space.partition).filter(raft::Replica::is_leader)?;
    let view = replica.view();
    let taken = match ownership::read(&*view).map(|record| record.serving(space.slot)) {
        Ok(Some(tenure)) => {
            let pass = ReconcilePass {
                core,
                state,
                space,
                replica,
                tenure,
            };
            pass.run(view, cache).await
        }
        // The service is moving. The next pass looks up its partition again.
        Ok(None) => Ok(Some(LEADER_RETRY_DELAY)),
        Err(error) => Err(error.into()),
    };
    tracing::debug!(service = %space.name, ?taken, "reconciled service");
    match taken {
        Ok(next) => next,
        // A newly elected leader can get this error too, and nothing else would trigger its next pass. A
        // deposed leader stops at the start of that pass.
        Err(ReconcileError::Write(raft::ProposeError::NotLeader { .. } | raft::ProposeError::Stopped)) => {
            Some(LEADER_RETRY_DELAY)
        }
        // The service was changed or moved concurrently.
        Err(ReconcileError::Refused(refusal))
            if matches!(
                refusal.kind(),
                RefusalKind::Stale | RefusalKind::StaleEpoch | RefusalKind::Moved
            ) =>
        {
            Some(RETRY_DELAY)
        }
        Err(fault) => {
            tracing::warn!(service = %space.name, %fault, "failed to reconcile service; retrying");
            Some(RETRY_DELAY)
        }
    }
}

type SharedView = Arc<dyn machine::View + Send + Sync>;

struct ReconcilePass<'a> {
    core: &'a Arc<Core>,
    state: &'a Arc<ReconcilerState>,
    space: &'a KeySpace,
    replica: raft::Replica,
    tenure: Tenure,
}

impl ReconcilePass<'_> {
    /// The clock of the service's records.
    fn clock_ms(&self) -> u64 {
        self.tenure.clock_ms(self.replica.clock_ms())
    }

    async fn run(
        &self,
        view: SharedView,
        cache: &mut ServiceCache,
    ) -> Result<Option<Duration>, ReconcileError> {
        let Some(current) = self.read(view, std::mem::take(cache)).await? else {
            return Ok(None);
        };
        *cache = current;
        let records = &cache.records;
        self.state
            .metrics
            .observe(self.space.id.0, records, &cache.residents);
        if records.service.status.phase() == Phase::Terminated {
            return self.remove(records).await;
        }
        let remaining = records.first_to_expire().map(|operation| {
            let left_ms = operation.deadline_ms.saturating_sub(self.clock_ms());
            (operation.id, Duration::from_millis(left_ms))
        });
        if let Some((operation, Duration::ZERO)) = remaining {
            self.write(Change::Expire(Expire { operation })).await?;
            return Ok(Some(RETRY_DELAY));
        }
        let copy = guard::policy_copy(&self.core.map(), self.space);
        let mut retry = None;
        if guard::is_outdated(records.guard.as_ref(), &copy) {
            // A failure must not hold up a failover.
            match self.write(Change::SetPolicies(copy)).await {
                Ok(()) => return Ok(Some(RETRY_DELAY)),
                Err(error) => {
                    tracing::warn!(service = %self.space.name, %error, "failed to copy policies; retrying")
                }
            }
            retry = Some(RETRY_DELAY);
        }
        let next = self.manage(cache).await?;
        if cache
            .errands
            .advance(self.core, self.state, self.space, &cache.records)
        {
            retry = Some(RETRY_DELAY);
        }
        Ok(next
            .into_iter()
            .chain(retry)
            .chain(remaining.map(|(_, remaining)| remaining))
            .min())
    }

    async fn manage(&self, cache: &mut ServiceCache) -> Result<Option<Duration>, ReconcileError> {
        if !is_managed(&cache.records) {
            return Ok(None);
        }
        if !self.is_claimed(&cache.records) {
            self.write(Change::Claim(self.claim())).await?;
            return Ok(Some(RESYNC_INTERVAL));
        }
        let limit = match self.renew(cache).await {
            Renewal::Committed => return Ok(Some(RESYNC_INTERVAL)),
            Renewal::Waiting => ROTATION_INTERVAL,
            Renewal::None => Duration::MAX,
        };
        // Send only after reading our own claim, which proves that all earlier writes have been applied.
        let delay = if cache.has_components() {
            self.step_groups(cache).await?
        } else {
            self.step(cache).await?
        };
        Ok(Some(delay.min(limit)))
    }

    async fn read(
        &self,
        view: SharedView,
        cache: ServiceCache,
    ) -> Result<Option<ServiceCache>, ReconcileError> {
        let space = Space {
            slot: self.space.slot,
            namespace: self.space.id,
        };
        let reading = self.core.env().blocking.run(move || cache.refresh(&*view, space));
        Ok(reading
            .await
            .map_err(|error| ReconcileError::Task(error.to_string()))??)
    }

    /// Returns this leader's claim. It is unique per term, which fences off the steps and assignments of
    /// earlier leaders.
    fn claim(&self) -> Claim {
        let map = self.core.map();
        let mut owner = format!(
            "controller {} of term {}",
            self.core.node_id(),
            self.replica.status().term
        );
        if self.tenure.epoch != 0 {
            // Another partition has had the same terms.
            owner = format!("{owner} in partition {}", self.space.partition);
        }
        Claim {
            owner,
            ttl_ms: 0,
            restore_epoch: map.restore_epoch_of(self.space.slot),
        }
    }

    fn is_claimed(&self, records: &ServiceRecords) -> bool {
        let claim = self.claim();
        let owner = records.service.owner.as_ref().map(|owner| owner.name.as_str());
        owner == Some(&claim.owner) && records.service.restore_epoch >= claim.restore_epoch
    }

    /// Sends the assignments and proposes one step of a service without components.
    async fn step(&self, cache: &mut ServiceCache) -> Result<Duration, ReconcileError> {
        let records = &cache.records;
        let hosts = &self.state.hosts;
        let service = self.space.id.0;
        let send = |records: &ServiceRecords, residents: &Residents| {
            let targets = assignments::all_hosts(hosts, self.space, records);
            assignments::send(hosts, self.space, records, residents, targets);
        };
        send(records, &cache.residents);
        let now_ms = self.clock_ms();
        let input = ServiceInput {
            records,
            hosts: &hosts.observe_service(self.core, self.space, records.spec()),
            reports: &hosts.instances(service, &records.instances),
            now_ms,
            wall_ms: self.core.env().clock.wall_ms(),
        };
        let mut plan = plan_service(input, &self.limits());
        if injected_bug::is_enabled(InjectedBug::OrdersBeforeStep)
            && let Some(step) = &plan.step
        {
            let next = with_step_applied(records, step);
            send(&next, &Residents::of(&next));
        }
        if let Some(change) = plan.take_change() {
            // Applying the step triggers the next pass.
            self.write(change).await?;
            return Ok(RESYNC_INTERVAL);
        }
        self.advance_backup(cache, &plan, true).await?;
        Ok(self.next_pass(cache, &plan, now_ms))
    }

    fn limits(&self) -> ServiceLimits {
        ServiceLimits {
            backs_up_by_default: self.state.backs_up_by_default(self.core),
            ..ServiceLimits::default()
        }
    }

    /// Completes a backup that has all its parts. If the pass `is_idle`, starts one that is due.
    async fn advance_backup(
        &self,
        cache: &mut ServiceCache,
        plan: &ServicePlan,
        is_idle: bool,
    ) -> Result<(), ReconcileError> {
        if let Some(id) = plan.finished_backup
            && cache.manifest.as_ref().is_none_or(JoinHandle::is_finished)
        {
            cache.manifest =
                backup::finish(self.core, self.state, self.space, &cache.records, id).map(tokio::spawn);
        }
        if plan.starts_backup && is_idle {
            let is_scheduled = self.core.map().version() >= STREAMS_BACKUPS;
            self.write(Change::StartBackup(StartBackup { is_scheduled }))
                .await?;
        }
        Ok(())
    }

    /// Like [`ReconcilePass::step`], for a service with components, which can be too large for the runtime's thread.
    async fn step_groups(&self, slot: &mut ServiceCache) -> Result<Duration, ReconcileError> {
        let mut cache = std::mem::take(slot);
        let state = self.state.clone();
        let space = self.space.clone();
        let now_ms = self.clock_ms();
        let wall_ms = self.core.env().clock.wall_ms();
        let changes = state.hosts.take_changes(space.id.0);
        let hosts = state
            .hosts
            .observe_service(self.core, &space, cache.records.spec());
        let limits = self.limits();
        let planning = self.core.env().blocking.run(move || {
            let targets = cache.take_targets(&state.hosts, &space, changes.arrived);
            let records = &cache.records;
            assignments::send(&state.hosts, &space, records, &cache.residents, targets);
            let input = ComponentInput {
                records,
                hosts,
                reported: changes.reported,
                now_ms,
                wall_ms,
            };
            (cache.planner.plan(input, &limits), cache)
        });
        let (mut plan, cache) = planning
            .await
            .map_err(|error| ReconcileError::Task(error.to_string()))?;
        *slot = cache;
        self.advance_backup(slot, &plan, plan.step.is_none()).await?;
        if let Some(step) = plan.take_reconcile() {
            self.write(Change::Reconcile(Box::new(step.clone()))).await?;
            self.state.metrics.record(&slot.records, &step);
            self.state
                .failovers
                .record(self.core, self.space, &slot.records, &step);
            slot.committed = Some(step);
        }
        Ok(self.next_pass(slot, &plan, now_ms))
    }

    /// The delay until the planner's wake-up time, or until a disconnected host becomes unreachable.
    fn next_pass(&self, cache: &ServiceCache, plan: &ServicePlan, now_ms: u64) -> Duration {
        let mut reconnecting = self.state.hosts.reconnecting().into_iter();
        let max_delay = if plan.finished_backup.is_some() {
            RETRY_DELAY
        } else if reconnecting.any(|host| cache.residents.uses(&cache.records, host)) {
            RECONNECT_GRACE
        } else {
            RESYNC_INTERVAL
        };
        let planned = plan
            .wake_ms
            .map(|at_ms| Duration::from_millis(at_ms.saturating_sub(now_ms).max(1)));
        planned.map_or(max_delay, |planned| planned.min(max_delay))
    }

    async fn write(&self, change: impl Into<ServiceCommand>) -> Result<(), ReconcileError> {
        let command = Command {
            principal: "root".to_owned(),
            slot: u32::from(self.space.slot.0),
            namespace: self.space.id.0,
            body: Some(Body::from(ServiceCommand {
                check: crate::service::safety_check(self.core),
                ..change.into()
            })),
            ..Command::default()
        };
        match self.replica.propose(command, PROPOSE_TIMEOUT).await?.reply.result {
            Some(CommandResult::Refused(refusal)) => Err(ReconcileError::Refused(refusal)),
            _ => Ok(()),
        }
    }

    /// Deletes a terminated service's request journal namespace and then its key space. Hosts discard their
    /// remaining state when they are notified of the deletion.
    async fn remove(&self, records: &ServiceRecords) -> Result<Option<Duration>, ReconcileError> {
        let (namespace, service) = service_name(self.space);
        // Check every version: an earlier one may have had a journal even if the latest has none.
        let has_journal = |version: &Version| version.spec.traffic.journal.is_some();
        let writes = records.versions.iter().any(has_journal);
        let requests = writes.then(|| journal_namespace(namespace, service));
        for name in requests.into_iter().chain([self.space.name.to_string()]) {
            let command = meta_command(MetaChange::DeleteNamespace(DeleteNamespace { name }));
            match self.core.propose(PartitionId::META, command).await {
                Ok(_) => {}
                Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.core.refresh_map()?;
        let hosts = &self.state.hosts;
        for connection in hosts
            .hosts_with(self.space.id.0)
            .into_iter()
            .filter_map(|host| hosts.connection(host))
        {
            connection.send_deleted(self.space.id.0);
        }
        self.core.cleanup_requested().notify_one();
        Ok(None)
    }
}

/// Returns the records as they would be after `step`. Only for the injected bug that sends uncommitted state.
fn with_step_applied(records: &ServiceRecords, step: &Step) -> ServiceRecords {
    let mut records = records.clone();
    for instance in &mut records.instances {
        if let Some(next) = step.instances.iter().find(|next| next.id == instance.id) {
            *instance = next.clone();
        }
    }
    records
}
