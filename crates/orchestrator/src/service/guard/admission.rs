//! `Guard.Admit` and `Guard.Check`. Both read at most one group, whatever the size of the service.

use bytes::Bytes;
use futures::future::try_join_all;
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::audit::AuditOutcome;
use node::{Core, KeySpace, ServerError};
use proto::v1;
use service_machine::command::Admit;
use service_machine::guard::{Decision, Initiator, Target, action, class};
use service_machine::record::SERVICE;
use service_machine::{Change, Family, Group, Instance, Service as ServiceRecord, Version};
use tonic::Status;
use types::epoch::ClusterVersion;
use types::limits::SERVICE_TEXT_BYTES;

use crate::reconciler::wire::transcode;
use crate::service::write::is_not_found;
use crate::service::{Service, refused, view};

const KUBERNETES_PREFIX: &str = "kubernetes:";
/// The first version at which all controllers know `Admit::marks_switchover` and `Admit::protects_data`.
const PROTECTS_DATA: ClusterVersion = ClusterVersion(16);

fn invalid(text: String) -> ServerError {
    ServerError::Invalid { text }
}

/// The class that a subject has unless its credential says otherwise.
fn usual_class(subject: &str) -> &'static str {
    match subject.split_once(':') {
        Some(("token", _)) => class::PIPELINE,
        Some(("kubernetes", user)) if user.starts_with("system:") => class::INFRASTRUCTURE,
        None if subject == class::AUTOSCALER => class::AUTOSCALER,
        _ => class::PERSON,
    }
}

async fn read_target(core: &Core, space: &KeySpace, id: u64) -> Result<Option<Target>, ServerError> {
    let read_instance = |id| view::read_record::<Instance>(core, space, Family::Instance.key(id));
    let Some(instance) = read_instance(id).await? else {
        return Ok(None);
    };
    let Some(group) = view::read_record::<Group>(core, space, instance.group_id().key()).await? else {
        return Ok(Some(Target::new(instance, None, Vec::new(), None)));
    };
    let (members, version) = tokio::try_join!(
        try_join_all(group.instances.iter().copied().map(read_instance)),
        view::read_record::<Version>(core, space, Family::Version.key(group.version)),
    )?;
    let members = members.into_iter().flatten().collect();
    let spec = version.as_ref().map(|version| &version.spec);
    Ok(Some(Target::new(instance, Some(group), members, spec)))
}

/// The initiator that a check is about.
fn checked_initiator(service: &Service, request: &v1::GuardCheckRequest) -> Result<Initiator, ServerError> {
    if request.subject.is_empty() {
        return if request.groups.is_empty() && request.class.is_empty() {
            Ok(service.initiator())
        } else {
            Err(invalid("`groups` and `class` require `subject`".to_owned()))
        };
    }
    let class = match request.class.as_str() {
        "" => usual_class(&request.subject),
        known if class::ALL.contains(&known) => known,
        unknown => {
            let expected = class::ALL.join(", ");
            return Err(invalid(format!(
                "unknown class {unknown:?}; expected one of {expected}"
            )));
        }
    };
    Ok(Initiator {
        subject: request.subject.clone(),
        groups: request.groups.clone(),
        class: class.to_owned(),
    })
}

/// See `Guard.Check`.
pub(super) async fn check(
    service: &Service,
    request: v1::GuardCheckRequest,
) -> Result<v1::GuardDecision, ServerError> {
    let action = action::parse(&request.action).ok_or_else(|| {
        let expected = action::ALL.join(", ");
        invalid(format!(
            "unknown action {:?}; expected one of {expected}",
            request.action
        ))
    })?;
    let initiator = checked_initiator(service, &request)?;
    let space = service.space(&request.namespace, &request.name).await?;
    let (gate, target) = tokio::try_join!(
        service.read_gate(&space),
        read_target(&service.core, &space, request.instance)
    )?;
    if request.instance != 0 && target.is_none() {
        let text = format!("service {} has no instance {}", request.name, request.instance);
        return Err(refused(RefusalKind::NotFound, text));
    }
    let verdict = gate.check(action, &initiator, target.as_ref());
    Ok(transcode(&verdict.decision()))
}

/// The Kubernetes user on whose behalf an admission is requested. A bypass may have none, and is then attributed to
/// the agent that reports it.
fn kubernetes_initiator(request: &v1::AdmitRequest) -> Result<Option<Initiator>, ServerError> {
    if ![action::EVICT, action::DELETE].contains(&request.action.as_str()) {
        let text = format!("action must be `evict` or `delete`, got {:?}", request.action);
        return Err(invalid(text));
    }
    match request.user.len() {
        0 if request.bypassed => return Ok(None),
        1..=SERVICE_TEXT_BYTES => {}
        size => {
            return Err(invalid(format!(
                "user must be 1 to {SERVICE_TEXT_BYTES} bytes, got {size}"
            )));
        }
    }
    let prefixed = |name: &String| format!("{KUBERNETES_PREFIX}{name}");
    let subject = prefixed(&request.user);
    Ok(Some(Initiator {
        groups: request.groups.iter().map(prefixed).collect(),
        class: usual_class(&subject).to_owned(),
        subject,
    }))
}

/// Checks that the caller may act as the instance's host. Returns false if there is no host to check, although the
/// instance exists or may yet be created. Such a request must change nothing.
async fn authorize(call: &auth::Call, core: &Core, space: &KeySpace, id: u64) -> Result<bool, Status> {
    if call.has(auth::Permission::everywhere(
        auth::Verb::Write,
        auth::Resource::Hosts,
    )) {
        return Ok(true);
    }
    let Some(instance) = view::read_record::<Instance>(core, space, Family::Instance.key(id)).await? else {
        let service = view::read_record::<ServiceRecord>(core, space, Bytes::from_static(SERVICE)).await?;
        return Ok(service.is_some_and(|service| id <= service.last.instance));
    };
    let host = || {
        let map = core.map();
        let host = map.host(instance.host);
        host.map(|host| host.name.clone())
    };
    if host().is_none() {
        core.read_map().await?;
    }
    match host() {
        Some(name) => call.require(auth::Requirement::Host(name)).await.map(|()| true),
        None => Ok(false),
    }
}

async fn decide(
    service: &Service,
    space: &KeySpace,
    admit: Admit,
    commits: bool,
) -> Result<Decision, ServerError> {
    if !commits {
        let target = read_target(&service.core, space, admit.instance);
        let (gate, target) = tokio::try_join!(service.read_gate(space), target)?;
        return Ok(gate
            .admit(&admit, &service.initiator(), target.as_ref())
            .decision());
    }
    match service
        .write_in(space, Change::Admit(admit), None)
        .await?
        .reply
        .result
    {
        Some(CommandResult::Decision(decision)) => Ok(decision),
        other => Err(ServerError::Internal {
            text: format!("unexpected reply to an admission: {other:?}"),
        }),
    }
}

/// See `Guard.Admit`.
pub(super) async fn admit(service: &Service, request: v1::AdmitRequest) -> Result<Decision, Status> {
    let service = Service {
        initiator: kubernetes_initiator(&request)?,
        ..service.clone()
    };
    let is_current = service.core.map().version() >= PROTECTS_DATA;
    let admit = Admit {
        instance: request.instance,
        incarnation: request.incarnation,
        action: request.action,
        bypassed: request.bypassed,
        marks_switchover: is_current,
        protects_data: is_current,
    };
    let call = auth::current()?;
    let decided = match service.space(&request.namespace, &request.name).await {
        Ok(space) => {
            let has_host = authorize(&call, &service.core, &space, admit.instance).await?;
            decide(&service, &space, admit, has_host && !request.dry_run).await
        }
        Err(error) => Err(error),
    };
    let decision = match decided {
        // What a deleted service has left behind needs no protection.
        Err(error) if is_not_found(&error) => Decision {
            allowed: true,
            ..Decision::default()
        },
        decided => decided?,
    };
    // The leader audits a bypass, because only the state machine knows whether it was one.
    if !request.dry_run && !request.bypassed {
        let metrics = &service.services.metrics;
        metrics.guard_denials.inc_by((!decision.allowed).into());
        if decision.allowed {
            call.audit(AuditOutcome::Ok, &decision.message)
        } else {
            call.audit(AuditOutcome::Denied, &decision.message)
        }
    }
    Ok(decision)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initiator(action: &str, user: &str, bypassed: bool) -> Result<Option<Initiator>, ServerError> {
        kubernetes_initiator(&v1::AdmitRequest {
            action: action.into(),
            user: user.into(),
            groups: vec!["holdfast:admins".into()],
            bypassed,
            ..Default::default()
        })
    }

    #[test]
    fn kubernetes_user_cannot_pose_as_a_holdfast_principal() {
        let found = initiator("evict", "user:admin", false).ok().flatten();
        let expected = Initiator {
            subject: "kubernetes:user:admin".into(),
            groups: vec!["kubernetes:holdfast:admins".into()],
            class: class::PERSON.into(),
        };
        assert_eq!(found, Some(expected));
        let kubelet = initiator("delete", "system:node:a", false).ok().flatten();
        assert_eq!(kubelet.expect("an initiator").class, class::INFRASTRUCTURE);
    }

    #[test]
    fn admission_needs_a_known_action_and_a_user() {
        assert!(initiator("restart", "ann", false).is_err());
        assert!(initiator("evict", "", false).is_err());
        assert!(initiator("evict", &"a".repeat(SERVICE_TEXT_BYTES + 1), false).is_err());
        assert_eq!(initiator("evict", "", true), Ok(None));
    }
}
