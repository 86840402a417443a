//! The actions on a plan: approve, pause, resume and abort.

use axum::extract::Path;
use axum::response::Response;
use maud::html;
use proto::v1;
use tonic::Status;

use super::{command, plan_link, plan_request, service_name};
use crate::action::Action;
use crate::context::Context;
use crate::link::Link;
use crate::page::PageResult;

/// The query parameter that names the waves which an approval is meant for.
const WAVES: &str = "waves";

/// What an operator can do to a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    Approve,
    Pause,
    Resume,
    Abort,
}

impl Control {
    const ALL: [Control; 4] = [Control::Approve, Control::Pause, Control::Resume, Control::Abort];

    /// The actions that apply to a plan now.
    pub(super) fn offered(plan: &v1::ChangePlan) -> impl Iterator<Item = Control> {
        let is_paused = plan.state() == v1::ChangeState::Paused;
        Control::ALL.into_iter().filter(move |control| match control {
            _ if !plan.is_open() => false,
            Control::Approve => !is_paused && awaiting_approval(plan).next().is_some(),
            Control::Pause => !is_paused,
            Control::Resume => is_paused,
            Control::Abort => !plan.rollback,
        })
    }

    pub(super) fn label(self) -> &'static str {
        ["Approve", "Pause", "Resume", "Abort"][self as usize]
    }

    fn verb(self) -> &'static str {
        ["approve", "pause", "resume", "abort"][self as usize]
    }

    /// The link to the confirmation.
    pub(super) fn link(self, plan: &v1::ChangePlan) -> Link {
        let link = plan_link(plan).join(self.verb());
        match self {
            Control::Approve => link.with(WAVES, unapproved_waves(plan)),
            _ => link,
        }
    }

    fn effect(self, plan: &v1::ChangePlan, waves: &str) -> String {
        let text = match (self, plan.kind()) {
            (Control::Approve, _) => return format!("The approval starts {waves}."),
            (Control::Pause, _) => {
                "The steps in progress finish, and no others start until the plan is resumed."
            }
            (Control::Resume, _) => "The plan continues with its next steps.",
            (Control::Abort, v1::ChangeKind::Update | v1::ChangeKind::Scale | v1::ChangeKind::Reshard) => {
                "The plan ends, and the service returns to its previous version and size. This can restart or \
                 remove instances."
            }
            (Control::Abort, _) => "The plan ends, and leaves the remaining instances as they are.",
        };
        text.to_owned()
    }
}

/// What is waiting for an approval: waves, or else a canary, which need not have a step of its own.
fn awaiting_approval(plan: &v1::ChangePlan) -> impl Iterator<Item = &str> {
    let waves = plan.steps.iter().filter(|step| step.awaits_approval());
    let is_canary = plan.reason_kind() == v1::ReasonKind::Approval && waves.clone().next().is_none();
    let waves = waves.map(|step| step.target.as_str());
    waves.chain(is_canary.then_some("the instances after the canary"))
}

fn unapproved_waves(plan: &v1::ChangePlan) -> String {
    awaiting_approval(plan).collect::<Vec<_>>().join(" and ")
}

/// The API approves whichever wave is waiting, so a late or repeated submission could otherwise start a later one.
fn check_approval(plan: &v1::ChangePlan, confirmed: &str) -> Result<(), Status> {
    let problem = match unapproved_waves(plan) {
        waves if waves.is_empty() => "is not waiting for an approval".to_owned(),
        waves if waves != confirmed => format!("is now waiting for the approval of {waves}"),
        _ => return Ok(()),
    };
    let text = format!(
        "Plan {} {problem}. Open the plan again to see its progress.",
        plan.id
    );
    Err(Status::failed_precondition(text))
}

pub(super) async fn serve(
    context: Context,
    Path((namespace, name, id, verb)): Path<(String, String, String, String)>,
) -> PageResult<Response> {
    let control = Control::ALL.into_iter().find(|control| control.verb() == verb);
    let control = control.ok_or_else(|| Status::not_found("A plan has no such action."))?;
    let request = plan_request(&namespace, &name, &id)?;
    let mut changes = context.api.changes();
    let plan = changes.get(request.clone()).await?.into_inner();
    let service = service_name(&namespace, &name);
    let waves = context.param(WAVES);
    if control == Control::Approve {
        check_approval(&plan, waves)?;
    }
    let action = Action {
        title: format!("{} plan {} of {service}?", control.label(), plan.id),
        label: control.label(),
        effect: html! { p { "The plan is " (plan.state) ": " (plan.kind) ", " (plan.target) "." } p { (control.effect(&plan, waves)) } },
        command: command(&["change", control.verb()], &[&service, &plan.id.to_string()]),
        is_disruptive: control == Control::Abort,
        back: plan_link(&plan),
    };
    let call = async {
        match control {
            Control::Approve => changes.approve(request).await?,
            Control::Pause => changes.pause(request).await?,
            Control::Resume => changes.resume(request).await?,
            Control::Abort => changes.abort(request).await?,
        };
        Ok(plan_link(&plan))
    };
    Ok(action.serve(&context, call).await)
}

#[cfg(test)]
mod tests {
    use super::Control::{Abort, Approve, Pause, Resume};
    use super::*;

    fn plan(state: &str, approvals: &[&str]) -> v1::ChangePlan {
        let steps = approvals.iter().zip(1..).map(|(&state, wave)| v1::ChangeStep {
            step_action: v1::StepAction::Approval.into(),
            target: format!("wave {wave}"),
            step_state: v1::StepState::from_name(state).into(),
            ..Default::default()
        });
        v1::ChangePlan {
            change_state: v1::ChangeState::from_name(state).into(),
            steps: steps.collect(),
            ..Default::default()
        }
    }

    #[test]
    fn only_the_actions_that_apply_are_offered() {
        let offered = |plan: v1::ChangePlan| Control::offered(&plan).collect::<Vec<_>>();
        assert_eq!(offered(plan("running", &["waiting"])), [Pause, Abort]);
        assert_eq!(offered(plan("blocked", &["running"])), [Approve, Pause, Abort]);
        assert_eq!(offered(plan("paused", &["running"])), [Resume, Abort]);
        assert!(offered(plan("done", &[])).is_empty());
        let mut rollback = plan("running", &[]);
        rollback.rollback = true;
        assert_eq!(offered(rollback), [Pause]);
    }

    #[test]
    fn a_canary_can_be_approved() {
        let mut canary = plan("blocked", &[]);
        canary.set_reason_kind(v1::ReasonKind::Approval);
        assert_eq!(Control::offered(&canary).next(), Some(Approve));
        assert!(check_approval(&canary, Approve.link(&canary).param(WAVES)).is_ok());
    }

    #[test]
    fn an_approval_does_not_carry_over_to_the_next_wave() {
        let first = plan("blocked", &["running", "waiting"]);
        let link = Approve.link(&first);
        assert!(check_approval(&first, link.param(WAVES)).is_ok());
        assert!(check_approval(&plan("running", &["done", "waiting"]), link.param(WAVES)).is_err());
        assert!(check_approval(&plan("blocked", &["done", "running"]), link.param(WAVES)).is_err());
    }
}
