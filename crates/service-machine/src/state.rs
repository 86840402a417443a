//! The states of services and instances, and the allowed transitions. `apply` rejects any other transition,
//! regardless of the caller.
//!
//! Do not rename the variants of [`Desired`], [`Phase`] or [`InstanceState`]. `apply` formats them into
//! events, which are replicated state (see [`mod@machine::apply`]).

/// The desired state of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Desired {
    /// Its instances run.
    Running = 0,
    /// No instance runs, but ids, ordinals, hosts, ports, data and versions are kept.
    Paused = 1,
    /// The service and all its data are permanently deleted.
    Deleted = 2,
}

/// The lifecycle phase of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Phase {
    /// Not reconciled yet.
    Registered = 0,
    /// Its first instances are starting.
    Initializing = 1,
    /// Steady state: the owner maintains the desired instances.
    Running = 2,
    /// Instances are being replaced.
    Updating = 3,
    /// Instances are being replaced with the previous version.
    RollingBack = 4,
    /// Its instances are being stopped but kept.
    Stopping = 5,
    /// No instance runs.
    Stopped = 6,
    /// Its instances are being removed.
    Terminating = 7,
    /// No instances remain, and its records can be deleted.
    Terminated = 8,
}

impl Phase {
    /// Whether the transition to `next` is allowed.
    pub fn can_transition_to(self, next: Phase) -> bool {
        use Phase::*;
        let after: &[Phase] = match self {
            Registered => &[Initializing, Stopping, Stopped, Terminating, Terminated],
            Initializing => &[Running, Updating, RollingBack, Stopping, Terminating],
            Running => &[Updating, RollingBack, Stopping, Terminating],
            Updating => &[Running, RollingBack, Stopping, Terminating],
            RollingBack => &[Running, Updating, Stopping, Terminating],
            Stopping => &[Stopped, Initializing, Running, Terminating],
            Stopped => &[Initializing, Terminating, Terminated],
            Terminating => &[Terminated],
            Terminated => &[],
        };
        self == next || after.contains(&next)
    }
}

/// The health of a service from its clients' point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Health {
    /// Not determined yet.
    Unknown = 0,
    /// The desired number of instances is ready.
    Ready = 1,
    /// Some instances are ready, but fewer than desired.
    Degraded = 2,
    /// No instance is ready, and none is desired.
    Idle = 3,
    /// No instance is ready, although some are desired.
    NoneReady = 4,
}

/// The lifecycle state of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum InstanceState {
    /// Waiting for a host or for its next start.
    Pending = 0,
    /// Its host has been instructed to start it.
    Provisioning = 1,
    /// Running, but not ready yet.
    Starting = 2,
    /// Serving requests.
    Ready = 3,
    /// Was ready earlier, but is not now.
    NotReady = 4,
    /// Finishing in-flight requests without receiving new ones.
    Draining = 5,
    /// Its host has been instructed to stop it.
    Terminating = 6,
    /// Stopped, but keeps its ordinal, host, ports and data.
    Offline = 7,
    /// Failed and kept as it is for debugging, without traffic. It is stopped while the service is paused.
    Quarantined = 8,
    /// Stopped after too many failures.
    Failed = 9,
    /// Its host was unreachable for too long, and it is replaced by another instance.
    Lost = 10,
}

impl InstanceState {
    /// All states.
    pub const ALL: [InstanceState; 11] = [
        InstanceState::Pending,
        InstanceState::Provisioning,
        InstanceState::Starting,
        InstanceState::Ready,
        InstanceState::NotReady,
        InstanceState::Draining,
        InstanceState::Terminating,
        InstanceState::Offline,
        InstanceState::Quarantined,
        InstanceState::Failed,
        InstanceState::Lost,
    ];

    /// Whether the transition to `next` is allowed.
    pub fn can_transition_to(self, next: InstanceState) -> bool {
        use InstanceState::*;
        let after: &[InstanceState] = match self {
            Pending => &[Provisioning, Offline, Failed],
            // An instance that exits on its own returns to `Provisioning` if its agent restarts it, or else to `Pending`.
            Provisioning => &[Starting, Ready, Pending, Terminating, Quarantined, Failed, Lost],
            Starting => &[
                Ready,
                Pending,
                Provisioning,
                Draining,
                Terminating,
                Quarantined,
                Failed,
                Lost,
            ],
            Ready => &[
                NotReady,
                Pending,
                Provisioning,
                Draining,
                Terminating,
                Quarantined,
                Failed,
                Lost,
            ],
            NotReady => &[
                Ready,
                Pending,
                Provisioning,
                Draining,
                Terminating,
                Quarantined,
                Failed,
                Lost,
            ],
            Draining => &[Terminating, Pending, Failed, Lost],
            // It was stopped for a restart, to go offline, or after too many failures.
            Terminating => &[Pending, Offline, Failed, Lost],
            Offline => &[Pending],
            Quarantined => &[Terminating, Failed, Lost],
            Failed => &[Pending, Offline],
            // Its host has returned. The instance is kept unless it was already replaced.
            Lost => &[NotReady, Draining, Terminating],
        };
        self == next || after.contains(&next)
    }

    /// Whether the instance's record may be removed, because it is stopped or its host is lost.
    pub fn is_removable(self) -> bool {
        use InstanceState::*;
        match self {
            Pending | Terminating | Offline | Failed | Lost => true,
            Provisioning | Starting | Ready | NotReady | Draining | Quarantined => false,
        }
    }

    /// Whether the instance's host should be running it.
    pub fn should_run(self) -> bool {
        use InstanceState::*;
        match self {
            Provisioning | Starting | Ready | NotReady | Draining | Quarantined | Lost => true,
            Pending | Terminating | Offline | Failed => false,
        }
    }
}

/// Why an instance failed or was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Cause {
    /// It has neither failed nor been stopped.
    None = 0,
    /// It could not be started.
    Launch = 1,
    /// It exited on its own.
    Exited = 2,
    /// It did not become ready before the startup deadline.
    Deadline = 3,
    /// It was ready, and then failed its probe for too long.
    Probe = 4,
    /// Its host was unreachable.
    HostLost = 5,
    /// A user or the planner stopped it.
    Requested = 6,
}

/// The event text for an instance that should be running but has disappeared from its host.
///
/// Do not reword it: it is stored in instances and events, and readers of those records compare against it.
pub const MISSING_ON_HOST: &str = "its host does not have it any more";
/// The text of a primary that is known to be dead, but stays `Ready` because no failover can replace it.
pub const PRIMARY_DOWN: &str = "no replica's host can connect to it";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_instance_state_can_reach_removal() {
        for state in InstanceState::ALL {
            let has_exit = state.is_removable()
                || InstanceState::ALL
                    .iter()
                    .any(|next| *next != state && state.can_transition_to(*next) && next.is_removable());
            assert!(has_exit, "{state:?} has no way out");
        }
    }

    #[test]
    fn running_instances_must_be_stopped_before_removal() {
        use InstanceState::*;
        for state in [Provisioning, Starting, Ready, NotReady, Draining, Quarantined] {
            assert!(state.should_run() && !state.is_removable(), "{state:?}");
            assert!(
                !state.can_transition_to(Offline),
                "{state:?} must be stopped before it goes offline"
            );
        }
    }

    #[test]
    fn deleted_service_cannot_be_revived() {
        for next in [Phase::Running, Phase::Initializing, Phase::Stopped] {
            assert!(!Phase::Terminating.can_transition_to(next), "{next:?}");
            assert!(!Phase::Terminated.can_transition_to(next), "{next:?}");
        }
    }
}
