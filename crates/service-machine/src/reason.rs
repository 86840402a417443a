//! Why a service is not converging, and why an instance was stopped. Code decides on these types; the texts that are
//! stored beside them are for people.

use crate::Instance;

/// Why a service or a change is not converging.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ReasonKind {
    /// There is no reason, or the record is of format 8 or 13.
    Unspecified = 0,
    /// A wave or a canary is waiting for an approval.
    Approval = 1,
    /// An operator has paused the change.
    ChangePaused = 2,
    /// A wave cannot pass its gate, because it has no ready instance or some are missing.
    NoEvidence = 3,
    /// A gate on traffic has seen too few requests.
    TooFewRequests = 4,
    /// The guard has denied a permit.
    Permit = 5,
    /// A site with instances of the service is cut off.
    SiteCutOff = 6,
    /// No host can take an instance.
    NoCapacity = 7,
    /// The host of an instance is unreachable.
    HostUnreachable = 8,
    /// An instance is not ready, or keeps failing.
    InstanceUnready = 9,
    /// An instance has used up its restarts.
    InstanceFailed = 10,
    /// A hook, a role probe or a file template is failing.
    HookFailing = 11,
    /// A shard has no primary, or cannot change it.
    NoPrimary = 12,
    /// The next step would stop an instance that the service needs to serve.
    Availability = 13,
    /// An instance cannot move, because it has the only copy of its data.
    OnlyCopy = 14,
    /// The service is returning to its stable version.
    RollingBack = 15,
    /// The new version has failed, and the stable one may be unable to read the data.
    RollbackHeld = 16,
    /// The running code cannot read some entities.
    UnreadableData = 17,
    /// No instance is wanted, so none can try the new version.
    NoInstances = 18,
    /// The service is paused, or in a downtime window.
    ServicePaused = 19,
    /// A change makes no progress, for an unknown cause.
    Stalled = 20,
    /// A load balancer has stopped reporting, so the autoscaler does not scale down.
    LoadUnknown = 21,
    /// The service is in maintenance mode.
    Maintenance = 22,
    /// A group's data is being upgraded, or that has failed.
    Upgrade = 23,
    /// A new version waits for its task, or that has failed.
    Prerequisite = 24,
    /// The last run of a task has not succeeded.
    RunFailed = 25,
    /// An attempt may still be running on an unreachable host, which keeps other runs from starting.
    RunBlocked = 26,
}

impl ReasonKind {
    /// The command that helps, for the service that the command line calls `service`.
    pub fn remedy(self, service: &str) -> Option<String> {
        let command = match self {
            ReasonKind::Unspecified => return None,
            ReasonKind::Approval => format!("change approve {service}"),
            ReasonKind::ChangePaused => format!("change resume {service}"),
            ReasonKind::NoEvidence => format!("change show {service}"),
            ReasonKind::TooFewRequests => format!("change show {service}"),
            ReasonKind::Permit => format!("guard status {service}"),
            ReasonKind::SiteCutOff => "site list".to_owned(),
            ReasonKind::NoCapacity => format!("service explain {service}"),
            ReasonKind::HostUnreachable => "host list".to_owned(),
            ReasonKind::InstanceUnready => format!("service logs {service}"),
            ReasonKind::InstanceFailed => format!("service restart {service}"),
            ReasonKind::HookFailing => format!("service topology {service}"),
            ReasonKind::NoPrimary => format!("service topology {service}"),
            ReasonKind::Availability => format!("instance list {service}"),
            ReasonKind::OnlyCopy => format!("volume list {service}"),
            ReasonKind::RollingBack => format!("service history {service}"),
            ReasonKind::RollbackHeld => format!("change abort {service}"),
            ReasonKind::UnreadableData => format!("service history {service}"),
            ReasonKind::NoInstances => format!("service scale {service} 1"),
            ReasonKind::ServicePaused => format!("service resume {service}"),
            ReasonKind::Stalled => format!("change show {service}"),
            ReasonKind::LoadUnknown => format!("service describe {service}"),
            ReasonKind::Maintenance => format!("service maintenance {service} off"),
            ReasonKind::Upgrade => format!("service topology {service}"),
            ReasonKind::Prerequisite => "task list".to_owned(),
            ReasonKind::RunFailed => format!("task logs {service}"),
            ReasonKind::RunBlocked => format!("task history {service}"),
        };
        Some(format!("holdfast {command}"))
    }
}

/// Why the planner has stopped an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum StopReason {
    /// It has not been stopped, or for another reason.
    Unspecified = 0,
    /// An update or a restart replaces it.
    Rollout = 1,
    /// An operator has put it offline.
    Offline = 2,
}

impl StopReason {
    /// The text of an instance that is stopped for this reason. Do not reword it: before cluster version 14, the text
    /// is all that is stored.
    pub fn text(self) -> &'static str {
        match self {
            StopReason::Unspecified => "",
            StopReason::Rollout => "being replaced by a rollout",
            StopReason::Offline => "put offline",
        }
    }

    /// The reason of a record with these two fields, whichever cluster version has written it.
    pub fn decode(stored: i32, text: &str) -> StopReason {
        match StopReason::try_from(stored).unwrap_or_default() {
            StopReason::Unspecified => {
                let mut known = [StopReason::Rollout, StopReason::Offline].into_iter();
                known.find(|reason| reason.text() == text).unwrap_or_default()
            }
            reason => reason,
        }
    }
}

impl Instance {
    /// Why the instance is being stopped, or was stopped last.
    pub fn stopped_for(&self) -> StopReason {
        StopReason::decode(self.stop_reason, &self.text)
    }
}
