//! Applies service commands. Each command is validated first and then written atomically, as one revision of
//! the service's key space.
//!
//! Do not reword the event texts or the refusal messages here or in the submodules. The key space stores the
//! former and sessions cache the latter, so both are replicated state (see [`mod@machine::apply`]).

mod backup;
mod change;
mod desired_state;
mod drill;
mod group;
mod guard;
mod job;
mod operation;
mod safety;
mod step;
mod task;
mod version;
mod volume;

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use types::limits;

use crate::change::{ChangePlan, PlanKind, PlanState};
use crate::guard::Initiator;
use crate::managed::Requester;
use crate::record::SERVICE;
use crate::safety::SafetyCheck;
use crate::{Change, Event, Family, Service, ServiceCommand, ServiceRecords, Spec, read, truncate_text};
use guard::GuardEdit;
use machine::apply::kv_write::Write;
use machine::apply::{CommandError, Context, refusal, refusal_with_detail};
use machine::command::{DeleteRangeRequest, PutRequest};
use machine::outcome::{Allocated, CommandResult, Effect, Refusal, RefusalKind};
use machine::record::{Space, encode};
use machine::replay::ROLLOUTS_FORMAT;
use machine::view::ViewError;

/// Applies one command.
pub(crate) fn apply(
    context: &mut Context<'_>,
    space: Space,
    command: &ServiceCommand,
) -> Result<CommandResult, CommandError> {
    let change = command
        .change
        .as_ref()
        .expect("unknown commands fail before dispatch");
    let stored = read::service(&context.overlay, space)?;
    let service = match (change, &stored) {
        (Change::Apply(_), None) => {
            check_unused(context, space)?;
            Service {
                created_wall_ms: context.state.wall_ms,
                ..Service::default()
            }
        }
        (_, Some(service)) => service.clone(),
        (_, None) => return Err(refusal(RefusalKind::NotFound, "service not found").into()),
    };
    let mut edit = Edit {
        guard: GuardEdit::new(read::guard(&context.overlay, space)?),
        initiator: command.initiator.clone(),
        context,
        space,
        stored,
        service,
        records: BTreeMap::new(),
        force: command.force,
        check: command.check.clone(),
        specs: BTreeMap::new(),
        bumps_generation: !is_job_change(change),
    };
    let result = dispatch(&mut edit, change, command.requester())?;
    // A step has been checked group by group.
    if !matches!(change, Change::Step(_) | Change::Reconcile(_)) {
        edit.check_command()?;
    }
    if let Some(policies) = command.policies.as_ref().filter(|_| edit.stored.is_none()) {
        edit.set_policies(policies)?;
    }
    edit.enforce_guard(change)?;
    edit.track_plans(change)?;
    edit.write()?;
    Ok(result)
}

/// Runs the handler of a change.
fn dispatch(
    edit: &mut Edit<'_, '_>,
    change: &Change,
    requester: Requester<'_>,
) -> Result<CommandResult, CommandError> {
    match change {
        Change::Apply(request) => edit.apply_as(requester, request),
        Change::SetDesired(request) => edit.set_desired(requester, request),
        Change::Scale(request) => edit.scale(request),
        Change::Rollback(request) => edit.rollback(request),
        Change::Restart(request) => edit.restart(request),
        Change::Instance(request) => edit.set_instance_intent(request),
        Change::Remove(request) => edit.remove_and_scale_down(request),
        Change::Claim(request) => edit.claim(request),
        Change::Step(request) => edit.step(request),
        Change::Begin(request) => edit.begin(request),
        Change::Advance(request) => edit.advance(request),
        Change::Cancel(request) => edit.cancel(request),
        Change::Report(report) => edit.report(report),
        Change::PutState(request) => edit.put_state(request),
        Change::SubmitJob(request) => edit.submit_job(request),
        Change::ClaimJob(request) => edit.claim_job(request),
        Change::ReportJob(request) => edit.report_job(request),
        Change::CancelJob(request) => edit.cancel_job(request),
        Change::Expire(request) => edit.expire(request),
        Change::Reconcile(request) => edit.reconcile(request),
        Change::AttachVolume(request) => edit.attach_volume(request),
        Change::DeleteVolume(id) => edit.delete_volume(*id),
        Change::Promote(_) => edit.promote(),
        Change::Switchover(request) => edit.switchover(request),
        Change::SkipHook(id) => edit.skip_hook(id),
        Change::SetMaintenance(enabled) => edit.set_maintenance(*enabled),
        Change::StartBackup(request) => edit.start_backup(*request),
        Change::StartRestore(request) => edit.start_restore(request),
        Change::StartDrill(_) => edit.start_drill(),
        Change::StartRun(request) => edit.start_run(request),
        Change::SetPrerequisite(request) => edit.set_prerequisite(request),
        Change::SetPolicies(request) => edit.set_policies(request),
        Change::CheckRequest(request) => edit.check_external_request(request),
        Change::Admit(request) => edit.admit(request),
        Change::Reset(_) => edit.reset_guard(),
        Change::RequestOverride(request) => edit.request_override(request),
        Change::ApproveOverride(id) => edit.approve_override(*id),
        Change::RevokeOverride(id) => edit.revoke_override(*id),
        Change::BeginRebalance(request) => edit.begin_rebalance(request),
        Change::ControlPlan(request) => edit.control_plan_if_allowed(request),
    }
}

fn is_job_change(change: &Change) -> bool {
    use Change::{CancelJob, ClaimJob, ReportJob, SubmitJob};
    matches!(change, SubmitJob(_) | ClaimJob(_) | ReportJob(_) | CancelJob(_))
}

/// A service can be created only in a key space without keys.
fn check_unused(context: &mut Context<'_>, space: Space) -> Result<(), CommandError> {
    let metadata = context.metadata(space)?;
    if metadata.keys > 0 {
        let text = "cannot create the service: its key space already contains keys";
        return Err(refusal(RefusalKind::Invalid, text).into());
    }
    Ok(())
}

/// One change in progress. Nothing is written before [`Edit::write`].
struct Edit<'c, 'v> {
    context: &'c mut Context<'v>,
    space: Space,
    /// The stored service record; `None` if the service is being created.
    stored: Option<Service>,
    /// The updated service record.
    service: Service,
    /// The other changed records by key. `None` deletes the record.
    records: BTreeMap<Bytes, Option<Bytes>>,
    /// Whether the change increments the generation, which invalidates earlier plans.
    bumps_generation: bool,
    /// See [`ServiceCommand::force`].
    force: bool,
    /// See [`ServiceCommand::check`].
    check: Option<SafetyCheck>,
    /// The specs decoded so far, by version.
    specs: BTreeMap<u64, Option<Rc<Spec>>>,
    /// See [`ServiceCommand::initiator`].
    initiator: Option<Initiator>,
    guard: GuardEdit,
}

impl Edit<'_, '_> {
    /// The spec of a stored version.
    fn spec(&mut self, number: u64) -> Result<Option<Rc<Spec>>, ViewError> {
        if let Some(known) = self.specs.get(&number) {
            return Ok(known.clone());
        }
        let version = read::version(&self.context.overlay, self.space, number)?;
        let spec = version.map(|version| Rc::new(version.spec));
        self.specs.insert(number, spec.clone());
        Ok(spec)
    }

    /// All records as they were before this command.
    fn stored_records(&self) -> Result<ServiceRecords, ViewError> {
        Ok(read::service_records(&self.context.overlay, self.space)?.unwrap_or_default())
    }

    /// Whether the log has reached [`ROLLOUTS_FORMAT`].
    fn has_rollouts(&self) -> bool {
        self.context.state.format >= ROLLOUTS_FORMAT
    }

    /// Whether `spec` has the stable template.
    fn is_stable(&mut self, spec: &Spec) -> Result<bool, ViewError> {
        let stable = self.spec(self.service.status.last_good)?;
        Ok(stable.is_some_and(|stable| spec.has_template_of(&stable)))
    }

    /// Whether the service has a stable template, and `spec` has another. Never true before [`ROLLOUTS_FORMAT`].
    fn is_unproven(&mut self, spec: &Spec) -> Result<bool, ViewError> {
        Ok(self.has_rollouts() && self.service.status.last_good != 0 && !self.is_stable(spec)?)
    }

    /// Whether the command has made a version desired that is or was stable, and whose template was not desired before.
    fn is_rollback(&mut self) -> Result<bool, CommandError> {
        let from = self.stored.as_ref().map_or(0, |stored| stored.version);
        let old = require_found("version", from, self.spec(from))?;
        let new = self.desired_spec()?;
        Ok(!new.has_template_of(&old) && (self.is_stable(&new)? || self.was_stable(from)?))
    }

    /// Whether the desired version has been stable before, so that returning to it from version `from` needs no waves.
    fn was_stable(&self, from: u64) -> Result<bool, CommandError> {
        let version = self.service.version;
        // A later version may be new, or may have failed before `unproven` was recorded.
        let has_completed = |plan: &ChangePlan| {
            plan.to.version == version && plan.kind() == PlanKind::Update && plan.state() == PlanState::Done
        };
        Ok(!self.service.unproven.contains(&version)
            && (version < from || self.plans()?.iter().any(has_completed)))
    }

    /// The spec of the desired version of an existing service.
    fn desired_spec(&mut self) -> Result<Rc<Spec>, CommandError> {
        let number = self.service.version;
        require_found("version", number, self.spec(number))
    }

    fn put<M: prost::Message>(&mut self, key: Bytes, record: &M) {
        self.records.insert(key, Some(encode(record)));
    }

    fn remove(&mut self, key: Bytes) {
        self.records.insert(key, None);
    }

    /// Records an event for an instance, or for the service if `instance` is 0, and evicts the oldest beyond
    /// the limit. All three strings are stored, so callers must not reword them.
    fn record_event(&mut self, instance: u64, from: &str, to: &str, text: &str) {
        self.service.last.event += 1;
        let number = self.service.last.event;
        let event = Event {
            number,
            wall_ms: self.context.state.wall_ms,
            instance,
            from: from.to_owned(),
            to: to.to_owned(),
            text: truncate_text(text),
        };
        self.put(Family::Event.key(number), &event);
        if let Some(old) = number.checked_sub(limits::SERVICE_EVENTS) {
            self.remove(Family::Event.key(old));
        }
    }

    /// Fencing: rejects a caller whose epoch is not the current owner's.
    fn check_epoch(&self, epoch: u64) -> Result<(), Refusal> {
        let current = self.service.owner.as_ref().map_or(0, |owner| owner.epoch);
        if epoch == current && epoch != 0 {
            return Ok(());
        }
        let text = match &self.service.owner {
            Some(owner) => format!(
                "stale owner epoch {epoch}: the service is owned by {} at epoch {current}",
                owner.name
            ),
            None => "service has no owner; claim it first".to_owned(),
        };
        Err(refusal_with_detail(RefusalKind::StaleEpoch, text, current as i64))
    }

    fn has_changes(&self) -> bool {
        self.stored.as_ref() != Some(&self.service) || !self.records.is_empty()
    }

    /// Writes everything as one revision, if anything changed.
    fn write(mut self) -> Result<(), CommandError> {
        self.write_guard()?;
        if !self.has_changes() {
            return Ok(());
        }
        if self.bumps_generation {
            self.service.generation += 1;
        }
        let namespace = self.space.namespace.0;
        self.context.push_effect(Effect::ServiceChanged { namespace });
        self.records
            .insert(Bytes::from_static(SERVICE), Some(encode(&self.service)));
        self.context.overlay.savepoint();
        let written = write(self.context, self.space, self.records);
        match &written {
            Ok(()) => self.context.overlay.release_savepoint(),
            Err(_) => self.context.overlay.rollback(),
        }
        let events = self.guard.events;
        if written.is_ok() && !events.is_empty() {
            // Equal events of two commands are not duplicates.
            self.context.effects.push(Effect::Guard { namespace, events });
        }
        written
    }
}

fn write(
    context: &mut Context<'_>,
    space: Space,
    records: BTreeMap<Bytes, Option<Bytes>>,
) -> Result<(), CommandError> {
    let mut write = Write::begin(context, space)?;
    write.metadata.service = true;
    for (key, value) in records {
        match value {
            Some(value) => {
                write.put(&PutRequest {
                    key,
                    value,
                    ..PutRequest::default()
                })?;
            }
            None => {
                write.delete_range(&DeleteRangeRequest {
                    key,
                    ..DeleteRangeRequest::default()
                })?;
            }
        }
    }
    write.finish();
    Ok(())
}

fn allocated(id: u64, generation: u64) -> CommandResult {
    CommandResult::Allocated(Allocated { id, generation })
}

/// Rejects a request whose `field` is `size` bytes long, if that is more than `limit`.
fn check_size(field: &str, size: usize, limit: usize) -> Result<(), Refusal> {
    if size > limit {
        let text = format!("{field} must be at most {limit} bytes, got {size}");
        return Err(refusal(RefusalKind::Invalid, text));
    }
    Ok(())
}

/// Unwraps a record that was looked up by number, or rejects the command with `NotFound`.
fn require_found<T>(
    what: &str,
    number: u64,
    record: Result<Option<T>, ViewError>,
) -> Result<T, CommandError> {
    record?.ok_or_else(|| refusal(RefusalKind::NotFound, format!("{what} {number} not found")).into())
}

#[cfg(test)]
mod tests;
