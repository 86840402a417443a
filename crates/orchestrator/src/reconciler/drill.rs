//! Carries out restore drills. See [`service_machine::drill`].
//!
//! The leader of the drilled service creates the temporary one, watches it and records the result. The leader of the temporary
//! service deletes it once the drill has ended, for whatever reason. Both read other partitions, so they are
//! [errands](super::errands).

use std::sync::Arc;

use auth::secrets::SecretId;
use futures::future::BoxFuture;
use machine::command::Body;
use machine::outcome::{Empty, RefusalKind};
use machine::record::meta::service_space;
use node::{Core, KeySpace, ServerError, command};
use service_machine::command::{Advance, Apply, SetDesired};
use service_machine::drill::{DRILL_OPERATION, Drill};
use service_machine::workload::{END_OF_ARCHIVE, hook};
use service_machine::{
    Change, Desired, Family, Health, Operation, OperationState, ServiceRecords, Spec, instance_name,
};

use super::ReconcilerState;
use super::wire::transcode;
use crate::service::{create_key_space, view};
use crate::service_name;

/// Failures of one hook or instance after which the drill has failed.
const ATTEMPTS: u32 = 3;

/// What a drill has come to, and the text of its operation.
type Outcome = (OperationState, String);

/// Returns the work that is due for a service's drills, if there is any.
pub(super) fn next_step(
    core: &Arc<Core>,
    state: &Arc<ReconcilerState>,
    space: &KeySpace,
    records: &ServiceRecords,
) -> Option<BoxFuture<'static, Result<(), ServerError>>> {
    let spec = records
        .spec()
        .filter(|_| records.service.desired() != Desired::Deleted)?;
    let mut operations = records.operations.iter();
    let open = operations.find(|operation| operation.is_open(DRILL_OPERATION));
    let backups = records
        .service
        .drills
        .as_ref()
        .map_or(0, |history| history.backups);
    let is_due = (1..=backups).contains(&spec.drill_every());
    if spec.drill.is_none() && open.is_none() && !is_due {
        return None;
    }
    let driller = Driller {
        core: core.clone(),
        state: state.clone(),
        space: space.clone(),
    };
    let epoch = records.service.owner.as_ref()?.epoch;
    let drill = spec.drill.clone();
    let open = open.cloned();
    Some(Box::pin(async move {
        match (drill, open) {
            (Some(drill), _) => driller.delete_if_ended(&drill).await,
            (None, Some(operation)) => driller.advance(operation, epoch).await,
            (None, None) => driller.write(&driller.space, Change::StartDrill(Empty {})).await,
        }
    }))
}

struct Driller {
    core: Arc<Core>,
    state: Arc<ReconcilerState>,
    /// The service that this node leads.
    space: KeySpace,
}

impl Driller {
    async fn write(&self, space: &KeySpace, change: Change) -> Result<(), ServerError> {
        let command = command(space, Body::from(change));
        self.core.propose(space.partition, command).await.map(drop)
    }

    /// Finds another service of the namespace.
    async fn find(&self, name: &str) -> Result<Option<KeySpace>, ServerError> {
        let name = service_space(service_name(&self.space).0, name);
        match self.core.find_key_space(&name).await {
            Err(ServerError::UnknownNamespace { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    async fn delete_if_ended(&self, drill: &Drill) -> Result<(), ServerError> {
        if let Some(drilled) = self.find(&drill.service).await? {
            let key = Family::Operation.key(drill.operation);
            let operation: Option<Operation> = view::read_record(&self.core, &drilled, key).await?;
            if operation.is_some_and(|operation| operation.is_open(DRILL_OPERATION)) {
                return Ok(());
            }
        }
        let desired = Desired::Deleted.into();
        self.write(&self.space, Change::SetDesired(SetDesired { desired }))
            .await
    }

    async fn advance(&self, operation: Operation, epoch: u64) -> Result<(), ServerError> {
        let drill = Drill {
            service: service_name(&self.space).1.to_owned(),
            operation: operation.id,
        };
        let (state, text) = if operation.state() == OperationState::Cancelling {
            (OperationState::Cancelled, "cancelled".to_owned())
        } else {
            self.inspect(drill).await?
        };
        if state == operation.state() && service_machine::truncate_text(&text) == operation.text {
            return Ok(());
        }
        let advance = Advance {
            epoch,
            operation: operation.id,
            step: operation.step,
            state: state.into(),
            text,
            ..Advance::default()
        };
        self.write(&self.space, Change::Advance(advance)).await
    }

    /// Creates the temporary service, or says how far it has got.
    async fn inspect(&self, drill: Drill) -> Result<Outcome, ServerError> {
        let name = drill.temporary_name();
        let records = match self.find(&name).await? {
            Some(space) => view::read_records(&self.core, &space).await?,
            None => ServiceRecords::default(),
        };
        Ok(match records.spec() {
            None => return self.create(drill).await,
            Some(spec) if spec.drill.as_ref() != Some(&drill) => failed(format!("the name {name} is taken")),
            Some(_) if records.service.desired() == Desired::Deleted => failed(format!("{name} was deleted")),
            Some(spec) => progress(&name, spec, &records),
        })
    }

    async fn create(&self, drill: Drill) -> Result<Outcome, ServerError> {
        let (namespace, service) = service_name(&self.space);
        let Some(catalog) = self.state.catalog.get() else {
            return Ok((OperationState::Running, "the controller is starting".to_owned()));
        };
        let (backup, to_wall_ms) = match catalog.closest(namespace, service, END_OF_ARCHIVE).await {
            Ok(Some(backup)) => backup,
            Ok(None) => return Ok(failed("the service has no backup".to_owned())),
            Err(error) => return Ok(failed(format!("cannot read the latest backup: {error}"))),
        };
        let name = drill.temporary_name();
        let mut spec = transcode::<_, Spec>(&backup.spec.unwrap_or_default()).for_drill(drill);
        spec.restore_from.clone_from(&backup.name);
        spec.restore_to_wall_ms = to_wall_ms;
        if let Some(missing) = self.pin_secrets(&mut spec)? {
            return Ok(failed(format!(
                "backup {} needs the secret {missing}",
                backup.name
            )));
        }
        let space = create_key_space(&self.core, &service_space(namespace, &name)).await?;
        let apply = Apply {
            spec,
            create_only: true,
            ..Apply::default()
        };
        match self.write(&space, Change::Apply(Box::new(apply))).await {
            Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Invalid => {
                Ok(failed(format!("cannot create {name}: {}", refusal.text)))
            }
            created => created.map(|()| {
                (
                    OperationState::Running,
                    format!("restoring {} as {name}", backup.name),
                )
            }),
        }
    }

    /// Gives each reference the secret's current version, as a restore by hand would. Returns the name of one that is missing.
    fn pin_secrets(&self, spec: &mut Spec) -> Result<Option<String>, ServerError> {
        let namespace = self.core.key_space(service_name(&self.space).0)?.id.0;
        let store = self.state.store.get().and_then(std::sync::Weak::upgrade);
        let Some(policy) = store.map(|store| store.policy()) else {
            return Ok(None);
        };
        for secret in spec.secrets_mut() {
            match SecretId(namespace, &secret.name).versions(&policy).last() {
                Some(current) => secret.version = current.version,
                None => return Ok(Some(secret.name.clone())),
            }
        }
        Ok(None)
    }
}

fn failed(text: String) -> Outcome {
    (OperationState::Failed, text)
}

/// Judges the temporary service `name`.
fn progress(name: &str, spec: &Spec, records: &ServiceRecords) -> Outcome {
    let backup = &spec.restore_from;
    let status = &records.service.status;
    let mut results = Vec::new();
    let mut is_done = status.health() == Health::Ready;
    for group in records.groups.values() {
        if let Some(task) = group.task.as_ref().filter(|task| task.failures >= ATTEMPTS) {
            return failed(format!("{backup}: {}: {}", group.id, task.output));
        }
        let part = spec.part(&group.id.component);
        let check = group.finished_tasks.iter().find(|task| task.hook == hook::CHECK);
        is_done &= check.is_some() || part.is_some_and(|part| !part.hooks.contains_key(hook::CHECK));
        results.extend(check.map(|task| task.output.as_str()));
    }
    let mut instances = records.instances.iter();
    if let Some(instance) = instances.find(|instance| instance.failures_ms.len() >= ATTEMPTS as usize) {
        let instance = instance_name(instance);
        return failed(format!("{backup}: {instance} keeps failing: {}", status.reason));
    }
    let (state, start, details) = if is_done {
        (
            OperationState::Done,
            format!("restored {backup}"),
            results.join("; "),
        )
    } else {
        (
            OperationState::Running,
            format!("restoring {backup} as {name}"),
            status.reason.clone(),
        )
    };
    if details.is_empty() {
        (state, start)
    } else {
        (state, format!("{start}: {details}"))
    }
}
