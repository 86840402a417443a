//! Why a service is not converging. The stages return these values, and only the driver turns them into text.

use service_machine::guard::NO_PERMIT;
use service_machine::{ReasonKind, Status, truncate_text};

/// One obstacle. Instances and waves are given by the names that users see.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum Reason {
    #[error("{wave} is waiting for an approval{}", if *.needs_second_principal { " by a second principal" } else { "" })]
    Approval {
        wave: String,
        needs_second_principal: bool,
    },
    #[error("change {0} is paused")]
    ChangePaused(u64),
    #[error(
        "{wave} cannot pass, because its instances are missing or offline; bring them back, or apply the file without \
         that wave"
    )]
    NoEvidence { wave: String },
    #[error(
        "{wave} is waiting for {instance}, which has failed and gets the new version only in a later wave; apply the file \
         with waves that begin with it"
    )]
    FailedOutsideWave { wave: String, instance: String },
    #[error("`update.gate` is waiting for {needed} requests through a load balancer")]
    TooFewRequests { needed: u32 },
    #[error("no instance is wanted, so the new version is tried when one starts")]
    NoInstances,
    #[error("not scaling down, because {0} has stopped reporting its load")]
    LoadUnknown(String),
    #[error("waiting for task {task}{}{progress}", if .progress.is_empty() { "" } else { ": " })]
    Prerequisite { task: String, progress: String },
    #[error("the service is paused")]
    ServicePaused,
    /// With the likely cause.
    #[error("no progress: {}", .0.as_deref().unwrap_or("see `holdfast service describe`"))]
    Stalled(Option<String>),
    /// With the text of the operation that has failed.
    #[error("{0}")]
    RollingBack(String),
    #[error(
        "version {version} failed and is not rolled back, because {cause}; apply a fix, or run `holdfast service \
         rollback` ({failure})"
    )]
    RollbackHeld {
        version: u64,
        failure: String,
        cause: HoldCause,
    },
    #[error(
        "some entities of type {kind} have schema {stored}, but the running code reads only schema {readable}; apply a \
         version that reads them"
    )]
    UnreadableEntities {
        kind: String,
        stored: u32,
        readable: u32,
    },
    #[error("{subject}: {NO_PERMIT}; {rule}")]
    Permit { subject: String, rule: String },
    #[error("site {0} is cut off; its instances are replaced only if you run `holdfast site drain {0}`")]
    SiteCutOff(String),
    /// With the name of one of them.
    #[error(
        "most hosts are unreachable, so their instances are not replaced; for a host that is gone, run `holdfast host drain {0}`"
    )]
    HostsCutOff(String),
    #[error("no instance can be added: every site has reached its maximum or the end of its ordinals")]
    SitesFull,
    /// With the text of its record.
    #[error("{name}: {text}")]
    Instance {
        name: String,
        kind: ReasonKind,
        text: String,
    },
    #[error(
        "{instance} is not stopped, because {needed} must stay ready; bring another back with `holdfast instance online`, \
         or add one"
    )]
    Indispensable { instance: String, needed: usize },
    #[error("{instance} stays on its {}, because it has the only copy of its data", host(*.is_draining))]
    OnlyCopy { instance: String, is_draining: bool },
    #[error("{instance} stays on its {} until its group has a primary", host(*.is_draining))]
    MoveNeedsPrimary { instance: String, is_draining: bool },
    #[error("{instance} stays on its draining host, because no other host is suitable")]
    NoHostForDrain { instance: String },
    #[error("{instance} stays on its host, because host {destination} is no longer suitable")]
    UnsuitableDestination { instance: String, destination: String },
    #[error("hook {hook} is failing on {runner}: {output}")]
    TaskFailing {
        hook: String,
        runner: String,
        output: String,
    },
    #[error(
        "no primary: {cause}, and {fenced} of the {required} required replicas are fenced and up to date; if the others \
         cannot return, choose one with `holdfast service switchover --to INSTANCE --force`{doubts}"
    )]
    NoPrimary {
        cause: String,
        fenced: usize,
        required: usize,
        /// A clause for each fenced replica that does not count.
        doubts: String,
    },
    #[error("no primary: {0}, and it has no replica; it resumes once it runs again")]
    OnlyMemberDown(String),
    #[error("no primary: {0} was the last one, and is offline; start it with `holdfast instance online`")]
    PrimaryOffline(String),
    #[error(
        "no primary: the last one, {primary}, has returned with less data than {ahead}; choose one with `holdfast service \
         switchover --to INSTANCE --force`"
    )]
    StalePrimary { primary: String, ahead: String },
    #[error(
        "no primary: a restart has reset the position of the last one, {primary}, so it may lack writes of {ahead}; choose \
         one with `holdfast service switchover --to INSTANCE --force`"
    )]
    PrimaryWithoutPosition { primary: String, ahead: String },
    #[error(
        "no primary: only instances with the priority `never` are left; wait for another, or change `roles.priorities`"
    )]
    NoEligiblePrimary,
    #[error(
        "the primary {0} is down, and too few replicas are available for a failover; bring a host back, or force a \
         promotion once its host counts as lost"
    )]
    PrimaryDown(String),
    #[error(
        "commits may wait, because {primary} needs acknowledgements from {required} of its replicas, and {reachable} can be \
         reached; bring a host back, or run `holdfast instance replace` on a lost instance"
    )]
    MissingAcks {
        primary: String,
        required: u32,
        reachable: usize,
    },
    #[error(
        "no primary: {0} has restarted without its data, and has no replica; bring its volume back, or restore the service \
         with `holdfast service backup restore`"
    )]
    DataLost(String),
    #[error("{0} has the priority `never`, and hands over as soon as another instance has caught up")]
    IneligiblePrimary(String),
    #[error("no primary: {0}, and failover is suspended for maintenance")]
    FailoverSuspended(String),
    #[error("{0} is not stopped during maintenance")]
    Maintenance(String),
    #[error("upgrade to data version {to}: {step}")]
    Upgrade { to: u32, step: String },
    #[error(
        "the cluster was restored; waiting for all instances to report their roles; if one is gone, choose a primary with \
         `holdfast service switchover --to INSTANCE --force`"
    )]
    AwaitingRoles,
    #[error(
        "the replaced {instance} may still acknowledge writes, which can block a failover; once host {host} is down \
         permanently, run `holdfast host remove`"
    )]
    ReplacedMember { instance: String, host: String },
    /// With the reason that the change of primary has recorded.
    #[error("{0}; retrying")]
    SwitchoverFailed(String),
    #[error("a change is held back, because {0}")]
    Hazard(String),
    /// A reason that an earlier pass has stored, for the service or for a group.
    #[error("{text}")]
    Stored { kind: ReasonKind, text: String },
}

/// Why a failed version is not rolled back.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum HoldCause {
    #[error("it may have changed the data")]
    Data,
    #[error("the stable version cannot read the entities that it migrates")]
    Entities,
    #[error("its settings do not fit the stable version")]
    Settings,
    #[error("{0}")]
    Hazard(String),
    #[error("`update.max_failures` is 0")]
    Disabled,
}

fn host(is_draining: bool) -> &'static str {
    if is_draining { "draining host" } else { "host" }
}

impl Reason {
    /// Of the obstacles that the stages of a group name, the user sees the one with the lowest rank.
    pub(crate) fn rank(&self) -> u8 {
        match self {
            Reason::AwaitingRoles
            | Reason::NoPrimary { .. }
            | Reason::OnlyMemberDown(_)
            | Reason::PrimaryOffline(_)
            | Reason::StalePrimary { .. }
            | Reason::PrimaryWithoutPosition { .. }
            | Reason::NoEligiblePrimary
            | Reason::FailoverSuspended(_) => 0,
            Reason::OnlyCopy { .. }
            | Reason::NoHostForDrain { .. }
            | Reason::UnsuitableDestination { .. } => 1,
            Reason::SwitchoverFailed(_) => 2,
            Reason::IneligiblePrimary(_) => 3,
            Reason::ReplacedMember { .. } => 4,
            Reason::Maintenance(_) => 5,
            Reason::SiteCutOff(_) | Reason::HostsCutOff(_) => 6,
            Reason::Indispensable { .. } => 7,
            Reason::Instance { .. } => 8,
            Reason::MoveNeedsPrimary { .. } => 9,
            Reason::SitesFull => 10,
            Reason::TaskFailing { .. } => 11,
            _ => 12,
        }
    }

    pub(crate) fn kind(&self) -> ReasonKind {
        match self {
            Reason::Approval { .. } => ReasonKind::Approval,
            Reason::ChangePaused(_) => ReasonKind::ChangePaused,
            Reason::NoEvidence { .. } | Reason::FailedOutsideWave { .. } => ReasonKind::NoEvidence,
            Reason::TooFewRequests { .. } => ReasonKind::TooFewRequests,
            Reason::Prerequisite { .. } => ReasonKind::Prerequisite,
            Reason::NoInstances => ReasonKind::NoInstances,
            Reason::ServicePaused => ReasonKind::ServicePaused,
            Reason::LoadUnknown(_) => ReasonKind::LoadUnknown,
            Reason::Stalled(_) => ReasonKind::Stalled,
            Reason::RollingBack(_) => ReasonKind::RollingBack,
            Reason::RollbackHeld { .. } => ReasonKind::RollbackHeld,
            Reason::UnreadableEntities { .. } => ReasonKind::UnreadableData,
            Reason::Permit { .. } => ReasonKind::Permit,
            Reason::SiteCutOff(_) => ReasonKind::SiteCutOff,
            Reason::SitesFull | Reason::NoHostForDrain { .. } | Reason::UnsuitableDestination { .. } => {
                ReasonKind::NoCapacity
            }
            Reason::Indispensable { .. } => ReasonKind::Availability,
            Reason::Upgrade { .. } => ReasonKind::Upgrade,
            Reason::OnlyCopy { .. } | Reason::Hazard(_) => ReasonKind::OnlyCopy,
            Reason::TaskFailing { .. } => ReasonKind::HookFailing,
            Reason::FailoverSuspended(_) | Reason::Maintenance(_) => ReasonKind::Maintenance,
            Reason::MoveNeedsPrimary { .. }
            | Reason::NoPrimary { .. }
            | Reason::OnlyMemberDown(_)
            | Reason::PrimaryOffline(_)
            | Reason::StalePrimary { .. }
            | Reason::PrimaryWithoutPosition { .. }
            | Reason::NoEligiblePrimary
            | Reason::PrimaryDown(_)
            | Reason::DataLost(_)
            | Reason::IneligiblePrimary(_)
            | Reason::AwaitingRoles
            | Reason::SwitchoverFailed(_) => ReasonKind::NoPrimary,
            Reason::ReplacedMember { .. } | Reason::MissingAcks { .. } | Reason::HostsCutOff(_) => {
                ReasonKind::HostUnreachable
            }

            Reason::Instance { kind, .. } | Reason::Stored { kind, .. } => *kind,
        }
    }
}

/// The text of some reasons, and the kind of the first.
pub(crate) fn render(reasons: &[Reason]) -> (String, ReasonKind) {
    let texts: Vec<String> = reasons.iter().map(Reason::to_string).collect();
    (
        truncate_text(&texts.join("; ")),
        reasons.first().map_or(ReasonKind::Unspecified, Reason::kind),
    )
}

/// Replaces the reason of a service or a group.
pub(crate) fn explain(status: &mut Status, reasons: &[Reason]) {
    let (text, kind) = render(reasons);
    status.reason = text;
    status.set_reason_kind(kind);
}
