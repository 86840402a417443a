//! How to read change plans and the reasons of services.
//!
//! A controller reports kinds, states and reasons as enums, and their names in the string fields beside them. The methods
//! here read the enums, so that no client code has to look at a text.

use super::{
    ChangeKind, ChangePlan, ChangeState, ChangeStep, Instance, ReasonKind, ServiceView, StepAction,
    StepState, StopReason,
};

/// The text of an instance that an operator has put offline.
const OFFLINE_TEXT: &str = "put offline";

/// Gives an enum the names that its values have in the string field beside it.
macro_rules! names {
    ($kind:ident: $($value:ident $name:literal),+) => {
        impl $kind {
            /// The name of the value in the API's string fields. Empty if it is unspecified.
            pub fn name(self) -> &'static str {
                match self {
                    $kind::Unspecified => "",
                    $($kind::$value => $name,)+
                }
            }

            /// The value with this name, or `Unspecified` if there is none.
            pub fn from_name(name: &str) -> $kind {
                match name {
                    $($name => $kind::$value,)+
                    _ => $kind::Unspecified,
                }
            }
        }
    };
}

names!(ChangeKind: Update "update", Restart "restart", Scale "scale", Reshard "reshard", Drain "drain",
    Rebalance "rebalance");
names!(ChangeState: Preview "preview", Running "running", Paused "paused", Blocked "blocked", Done "done",
    Aborted "aborted", Failed "failed", Superseded "superseded");
names!(StepAction: Restart "restart", Switchover "switchover", Add "add", Remove "remove", Move "move",
    AddShard "add-shard", RemoveShard "remove-shard", HealthGate "health-gate", Approval "approval",
    Reload "reload");
names!(StepState: Waiting "waiting", Running "running", Done "done");

impl ChangePlan {
    /// What it changes.
    pub fn kind(&self) -> ChangeKind {
        self.change_kind()
    }

    /// Whether it is open, or else how it ended.
    pub fn state(&self) -> ChangeState {
        self.change_state()
    }

    /// Whether it has begun and has not ended.
    pub fn is_open(&self) -> bool {
        matches!(
            self.state(),
            ChangeState::Running | ChangeState::Paused | ChangeState::Blocked
        )
    }

    /// What an open plan is waiting for. `Unspecified` if it is making progress, or the cause is not known.
    pub fn waits_for(&self) -> ReasonKind {
        self.reason_kind()
    }

    /// The command that lets a waiting plan continue, or that explains why it cannot.
    pub fn next_command(&self) -> Option<String> {
        (!self.remedy.is_empty()).then(|| self.remedy.clone())
    }
}

impl ChangeStep {
    /// What it does.
    pub fn action(&self) -> StepAction {
        self.step_action()
    }

    /// How far it has got.
    pub fn state(&self) -> StepState {
        self.step_state()
    }

    /// Whether it only lets later steps wait, and does nothing to an instance.
    pub fn is_gate(&self) -> bool {
        matches!(self.action(), StepAction::HealthGate | StepAction::Approval)
    }

    /// Whether it is an approval that can be given now.
    pub fn awaits_approval(&self) -> bool {
        self.action() == StepAction::Approval && self.state() == StepState::Running
    }
}

impl ServiceView {
    /// Why the service is not converging. `Unspecified` if it is, or the cause is not known.
    pub fn waits_for(&self) -> ReasonKind {
        let Some(status) = self.service.as_ref().and_then(|service| service.status.as_ref()) else {
            return ReasonKind::Unspecified;
        };
        match status.reason_kind() {
            ReasonKind::Unspecified if self.has_waiting_canary() => ReasonKind::Approval,
            kind => kind,
        }
    }

    /// The command that helps with [`ServiceView::waits_for`].
    pub fn next_command(&self) -> Option<String> {
        if self.remedy.is_empty() {
            // The planner gives its reason one pass after the canary has become ready.
            return self.has_waiting_canary().then(|| self.approval_command());
        }
        Some(self.remedy.clone())
    }

    /// Whether the canary of the desired version is ready, and continues only after an approval.
    pub fn has_waiting_canary(&self) -> bool {
        let Some(service) = &self.service else {
            return false;
        };
        let rollout = service.status.as_ref().and_then(|status| status.rollout);
        let rollout = rollout.unwrap_or_default();
        let canary = self.spec.as_ref().and_then(|spec| spec.update?.canary);
        let is_manual = canary.is_some_and(|canary| canary.promote_after_ms == 0);
        let is_current = rollout.to == service.version && rollout.restarts == service.restarts;
        let is_ready = rollout.canary && rollout.ready_ms != 0;
        is_manual && is_current && is_ready && service.promoted != rollout.operation
    }

    /// The command that lets a waiting canary continue.
    pub fn approval_command(&self) -> String {
        match self.namespace.as_str() {
            "" | "default" => format!("holdfast change approve {}", self.name),
            namespace => format!("holdfast change approve {namespace}/{}", self.name),
        }
    }
}

impl Instance {
    /// Whether its text says no more than that an operator has put it offline.
    pub fn text_says_offline(&self) -> bool {
        // `stop_reason` alone does not decide this, because it outlasts the text, which later events replace.
        self.text == OFFLINE_TEXT && self.stop_reason() != StopReason::Rollout
    }
}

impl ReasonKind {
    /// Whether the remedy is a decision that lets the change continue, as opposed to a command that shows more.
    pub fn needs_decision(self) -> bool {
        matches!(
            self,
            ReasonKind::Approval
                | ReasonKind::ChangePaused
                | ReasonKind::InstanceFailed
                | ReasonKind::RollbackHeld
                | ReasonKind::NoInstances
                | ReasonKind::ServicePaused
        )
    }
}
