//! `Services.Apply`: creates a service or a new version of one.

use machine::outcome::RefusalKind;
use machine::record::meta::{Change as MetaChange, Namespace, service_space};
use node::{KeySpace, ServerError, meta_command};
use proto::v1;
use service_machine::command::Apply;
use service_machine::managed::{Requester, Verdict};
use service_machine::{Change, ServiceCommand, Spec};
use types::PartitionId;

use super::secret::recorded_principal;
use super::write::{FirstAttempt, deleted_since};
use super::{Service, allocated, guard, namespace_or_default, routing, view};
use crate::reconciler::guard::policy_copy;
use crate::reconciler::wire::transcode;

/// See `Services.Apply`.
pub(super) async fn apply(
    service: &Service,
    request: v1::ApplyServiceRequest,
    session: Option<v1::Session>,
) -> Result<v1::ApplyServiceResponse, ServerError> {
    let written: Spec = request.spec.as_ref().map(transcode).unwrap_or_default();
    let mut spec = validated_spec(request.spec.unwrap_or_default())?;
    let namespace = namespace_or_default(&request.namespace);
    let name = service_space(namespace, &request.name);
    let space = match service.core.find_key_space(&name).await {
        Ok(space) => Some(space),
        Err(ServerError::UnknownNamespace { .. }) => None,
        Err(error) => return Err(error),
    };
    let current = match &space {
        Some(space) => view::read_desired(&service.core, space).await?,
        None => None,
    };
    let before = current.as_ref().map(|(_, before)| before);
    service.pin_secrets(namespace, &mut spec, before).await?;
    service.check_routes(namespace, &request.name, &spec).await?;
    service.check_allowances(namespace, &spec).await?;
    let desired: Option<Spec> = before.map(transcode);
    let mut warnings = Vec::from_iter(service.decide_tls(&mut spec, desired.as_ref())?);
    warnings.extend(
        service
            .resolve_images(namespace, &mut spec, desired.as_ref())
            .await,
    );
    warnings.extend(service.decide_backups(&mut spec, &written, desired.as_ref())?);
    spec.protect_members(&written, desired.as_ref());
    if service.force.addresses && !request.dry_run {
        service.release_addresses(&name, &spec).await?;
    }
    warnings.extend(routing::address_conflicts(&service.core.map(), &name, &spec));
    let api_spec: v1::Spec = transcode(&spec);
    let order = desired.map_or(Vec::new(), |old| planner::change::order(&old, &spec, false));
    let apply = Apply {
        spec,
        version: request.version,
        create_only: request.create_only,
        principal: recorded_principal(),
        rotation: String::new(),
    };
    let mut response = predicted_response(current.as_ref(), api_spec);
    response.warnings = warnings;
    response.order = order;
    if request.dry_run {
        // Reapplying the current specification always succeeds, whatever the preconditions.
        if response.before != response.spec {
            let desired = current.map(|(now, _)| now.version);
            check_dry_run(service, space.as_ref(), &apply, desired).await?;
        }
        return Ok(response);
    }
    let space = match (space, session) {
        (Some(space), _) => space,
        (None, Some(session)) if service.meta().has_reply(session)? => {
            return Err(deleted_since(&request.name));
        }
        (None, _) => create_key_space(&service.core, &name).await?,
    };
    let found = FirstAttempt {
        space: space.id.0,
        version: current.map_or(0, |(now, _)| now.version as u32),
    };
    let first = service.first_attempt(session, found).await?;
    if first.space != found.space {
        return Err(deleted_since(&request.name));
    }
    if first.version != found.version {
        // A retry reports the change relative to the version that its first attempt replaced.
        response.before = view::read_spec(&service.core, &space, first.version.into()).await?;
        response.replaces = replaces(response.before.as_ref(), response.spec.as_ref());
    }
    response.version = commit(service, &space, apply, first.version == 0, session).await?;
    Ok(response)
}

/// What an apply has changed, for the audit log. It names fields but not their values, which may be confidential.
pub(super) fn describe(response: &v1::ApplyServiceResponse) -> String {
    let version = response.version;
    if response.before.is_none() {
        return format!("created version {version}");
    }
    let [before, after] =
        [&response.before, &response.spec].map(|spec| serde_json::to_value(spec).unwrap_or_default());
    let mut fields = Vec::new();
    changed_fields("", &before, &after, &mut fields);
    if fields.is_empty() {
        format!("version {version} is unchanged")
    } else {
        format!("version {version} changes {}", fields.join(", "))
    }
}

fn changed_fields(
    path: &str,
    before: &serde_json::Value,
    after: &serde_json::Value,
    fields: &mut Vec<String>,
) {
    use serde_json::Value::{Array, Object};
    let below = |name: &str| {
        if path.is_empty() {
            name.to_owned()
        } else {
            format!("{path}.{name}")
        }
    };
    match (before, after) {
        _ if before == after => {}
        (Object(old), Object(new)) => {
            for name in old
                .keys()
                .chain(new.keys().filter(|name| !old.contains_key(*name)))
            {
                changed_fields(&below(name), &before[name], &after[name], fields);
            }
        }
        (Array(old), Array(new)) if path == "components" && old.len() == new.len() => {
            for (old, new) in old.iter().zip(new) {
                changed_fields(&below(new["name"].as_str().unwrap_or_default()), old, new, fields);
            }
        }
        _ => fields.push(path.to_owned()),
    }
}

/// Commits the change and returns its version. A new service is guarded from its first revision on.
async fn commit(
    service: &Service,
    space: &KeySpace,
    apply: Apply,
    is_new: bool,
    session: Option<v1::Session>,
) -> Result<u64, ServerError> {
    let copy = is_new.then(|| policy_copy(&service.core.map(), space));
    let command = ServiceCommand {
        policies: copy.clone(),
        ..Change::Apply(Box::new(apply)).into()
    };
    let applied = service.propose(space, command, session).await?;
    if let Some(copy) = copy {
        let confirmed = service.confirm_policies(space, &copy).await;
        confirmed.map_err(ServerError::after_write)?;
    }
    Ok(allocated(&applied))
}

/// The response if `spec` replaces the `current` one.
fn predicted_response(current: Option<&(v1::Service, v1::Spec)>, spec: v1::Spec) -> v1::ApplyServiceResponse {
    let before = current.map(|(_, before)| before.clone());
    v1::ApplyServiceResponse {
        replaces: replaces(before.as_ref(), Some(&spec)),
        version: match current {
            Some((now, before)) if *before == spec => now.version,
            Some((now, _)) => now.last.map_or(0, |last| last.version) + 1,
            None => 1,
        },
        spec: Some(spec),
        before,
        ..v1::ApplyServiceResponse::default()
    }
}

/// Fails if the state machine would reject the change for its preconditions, its guard or abandoning data.
async fn check_dry_run(
    service: &Service,
    space: Option<&KeySpace>,
    apply: &Apply,
    desired: Option<u64>,
) -> Result<(), ServerError> {
    if let Some(refusal) = apply.check_preconditions(desired) {
        return Err(ServerError::Refused(refusal));
    }
    let Some(space) = space else { return Ok(()) };
    let records = view::read_records(&service.core, space).await?;
    if let Some(old) = records.spec() {
        let requester = Requester {
            resource: service.managed_by.as_ref(),
            takes_over: service.take_over,
        };
        let verdict = requester.apply(records.service.managed_by.as_ref(), old, &apply.spec);
        if verdict.map_err(ServerError::Refused)? != Verdict::Apply {
            return Ok(());
        }
        let gate = service.gate(space, &records);
        let checked = guard::enforce(&gate.request_spec(old, &apply.spec, &service.initiator()));
        // The CLI begins every apply with a dry run, so this is the only trace of a denied one.
        checked.inspect_err(|error| service.audit_denial(error))?;
    }
    service.check_spec(&records, &apply.spec)
}

/// Whether the change from `before` to `after` replaces the instances.
fn replaces(before: Option<&v1::Spec>, after: Option<&v1::Spec>) -> bool {
    before
        .zip(after)
        .is_some_and(|(before, after)| transcode::<_, Spec>(after).restarts_any(&transcode(before)))
}

/// Fills in the defaults and validates the specification.
pub(super) fn validated_spec(api_spec: v1::Spec) -> Result<Spec, ServerError> {
    let mut spec = transcode::<v1::Spec, Spec>(&api_spec).with_defaults();
    // With it, a service would escape the guard and delete itself.
    spec.drill = None;
    let mut errors = spec.validate();
    errors.extend(spec.task.as_ref().and_then(|task| task.schedule().err()));
    if errors.is_empty() {
        return Ok(spec);
    }
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    Err(ServerError::Invalid {
        text: errors.join("; "),
    })
}

/// Creates the key space of a new service. It is not an error if a concurrent request created it first.
pub(crate) async fn create_key_space(core: &node::Core, name: &str) -> Result<KeySpace, ServerError> {
    let namespace = Namespace {
        name: name.to_owned(),
        ..Namespace::default()
    };
    let created = core.propose(
        PartitionId::META,
        meta_command(MetaChange::PutNamespace(namespace)),
    );
    match created.await {
        Ok(_) => {}
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    core.refresh_map()?;
    core.find_key_space(name).await
}
