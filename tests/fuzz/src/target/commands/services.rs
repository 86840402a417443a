//! A state with a guarded service that is being restarted, and seeds for the commands of sites, plans and the guard.

use std::sync::OnceLock;

use machine::command::Body;
use machine::outcome::{CommandResult, Empty};
use machine::record::meta::{self, DeleteGuardPolicy, RemoveSite, SetSiteDraining, Site};
use machine::{Command, MemView};
use service_machine::change::{BeginRebalance, ControlPlan, PlanControl, PlanUpdate, Progress};
use service_machine::command::{
    Admit, Apply, CheckRequest, Claim, OverrideId, RequestOverride, Restart, SetPolicies,
};
use service_machine::guard::{Initiator, action, class};
use service_machine::policy::{
    Budgets, Freeze, GuardPolicy, PlanRules, Quantity, SiteShare, Wave, WindowLimit,
};
use service_machine::{Change, Instance, InstanceState, Reconcile, ServiceCommand, Spec, Step, read};

use crate::input::seed;
use crate::target::fixture::{self, SPACE, batch};

/// The first byte of an input that starts from [`view`].
pub const SELECTOR: u8 = 7;

fn policy(name: &str) -> GuardPolicy {
    let quantity = |value, percent| Some(Quantity { value, percent });
    let per_minute = |instances| {
        Some(WindowLimit {
            instances,
            window_ms: 60_000,
        })
    };
    GuardPolicy {
        name: name.to_owned(),
        allow: vec!["user:*".to_owned()],
        max_unavailable: Some(Budgets {
            site: quantity(2, false),
            total: quantity(50, true),
            ..Budgets::default()
        }),
        rate: per_minute(quantity(2, false)),
        blast_radius: per_minute(quantity(50, true)),
        freezes: vec![Freeze {
            from_wall_ms: 1000,
            until_wall_ms: 2000,
            ..Freeze::default()
        }],
        ..GuardPolicy::default()
    }
}

fn apply(program: &str) -> Change {
    let mut spec = Spec {
        sites: vec![SiteShare {
            name: "east".to_owned(),
            ..SiteShare::default()
        }],
        plan: Some(PlanRules {
            waves: vec![Wave {
                kind: "rest".to_owned(),
                needs_approval: true,
                ..Wave::default()
            }],
            ..PlanRules::default()
        }),
        guard: Some(policy("")),
        ..Spec::default()
    };
    spec.launch.command = vec![program.to_owned()];
    spec.scaling.min = 4;
    spec.scaling.max = 4;
    let spec = spec.with_defaults();
    Change::Apply(Box::new(Apply {
        spec,
        ..Apply::default()
    }))
}

fn command(user: &str, change: Change) -> Command {
    let initiator = Initiator {
        subject: format!("user:{user}"),
        groups: vec!["ops".to_owned()],
        class: class::PERSON.to_owned(),
    };
    fixture::command(Body::from(ServiceCommand {
        initiator: Some(initiator),
        ..change.into()
    }))
}

/// The owner's next step, which puts the instances with these ids into `state`. The id 0 adds one.
fn reconcile(view: &MemView, ids: &[u64], state: InstanceState, plans: Vec<PlanUpdate>) -> Change {
    let service = read::service(view, SPACE).expect("decode our own encoding");
    let instance = |(ordinal, id): (u32, &u64)| Instance {
        id: *id,
        ordinal,
        incarnation: u64::from(*id != 0),
        state: state.into(),
        version: 1,
        host: 1,
        site: "east".to_owned(),
        ..Instance::default()
    };
    let step = Step {
        epoch: 1,
        generation: service.map_or(0, |service| service.generation),
        instances: (0..).zip(ids).map(instance).collect(),
        ..Step::default()
    };
    Change::Reconcile(Box::new(Reconcile {
        step,
        plans,
        ..Reconcile::default()
    }))
}

fn must_apply(view: &mut MemView, command: Command) {
    let outcome =
        fixture::apply(view, fixture::INDEX, &batch(vec![command.clone()])).expect("a known command");
    let result = &outcome.replies[0].result;
    assert!(
        !matches!(result, Some(CommandResult::Refused(_))),
        "{command:?}: {result:?}"
    );
}

/// A state in which the fixture's key space holds a service with four ready instances, an open plan and an override
/// that awaits approval.
pub fn view() -> &'static MemView {
    static VIEW: OnceLock<MemView> = OnceLock::new();
    VIEW.get_or_init(|| {
        let mut view = MemView::default();
        let claim = Claim {
            owner: "a".to_owned(),
            ..Claim::default()
        };
        must_apply(&mut view, command("ann", apply("old")));
        must_apply(&mut view, command("ann", Change::Claim(claim)));
        for (ids, state) in [
            ([0; 4], InstanceState::Pending),
            ([1, 2, 3, 4], InstanceState::Provisioning),
            ([1, 2, 3, 4], InstanceState::Ready),
        ] {
            let step = reconcile(&view, &ids, state, Vec::new());
            must_apply(&mut view, command("ann", step));
        }
        must_apply(
            &mut view,
            command("ann", Change::Restart(Restart { restarts: 1 })),
        );
        must_apply(&mut view, command("ann", request_override()));
        fixture::assert_invariants(&view);
        view
    })
}

fn request_override() -> Change {
    Change::RequestOverride(RequestOverride {
        subject: "user:cy".to_owned(),
        reason: "r".to_owned(),
        ttl_ms: 60_000,
        lifts_budgets: true,
    })
}

/// The changes of sites and cluster policies.
pub fn site_changes() -> [meta::Change; 5] {
    let name = || "east".to_owned();
    let labels = [("region".to_owned(), "us".to_owned())].into();
    [
        meta::Change::PutSite(Site {
            name: name(),
            labels,
            weight: 2,
            capacity: 9,
            draining: false,
        }),
        meta::Change::SetSiteDraining(SetSiteDraining {
            name: name(),
            draining: true,
        }),
        meta::Change::RemoveSite(RemoveSite { name: name() }),
        meta::Change::PutGuardPolicy(Box::new(policy("east"))),
        meta::Change::DeleteGuardPolicy(DeleteGuardPolicy { name: name() }),
    ]
}

/// Commands that [`view`] accepts one after the other.
fn commands() -> Vec<Command> {
    let admit = |instance| {
        Change::Admit(Admit {
            instance,
            incarnation: 1,
            action: action::EVICT.to_owned(),
            bypassed: false,
            marks_switchover: true,
            protects_data: true,
        })
    };
    let control = |control: PlanControl| {
        Change::ControlPlan(ControlPlan {
            id: 0,
            control: control.into(),
        })
    };
    let progress = Progress {
        unapproved: vec![String::new()],
        reason: "r".to_owned(),
        is_blocked: true,
        ..Progress::default()
    };
    let plans = read::plans(view(), SPACE).expect("decode our own encoding");
    let update = PlanUpdate {
        id: plans.last().expect("the restart has a plan").id,
        progress,
        is_done: false,
    };
    let changes = [
        reconcile(view(), &[1], InstanceState::Terminating, vec![update]),
        control(PlanControl::Approve),
        control(PlanControl::Pause),
        control(PlanControl::Resume),
        Change::SetPolicies(SetPolicies {
            map_revision: 3,
            policies: vec![policy("p")],
            ..SetPolicies::default()
        }),
        Change::CheckRequest(CheckRequest {
            action: action::DRAIN.to_owned(),
        }),
        admit(2),
        admit(3),
        Change::Reset(Empty {}),
        request_override(),
        Change::ApproveOverride(OverrideId { id: 1 }),
        Change::RevokeOverride(OverrideId { id: 1 }),
        apply("new"),
        control(PlanControl::Abort),
        Change::BeginRebalance(BeginRebalance {
            moves: [(4, 2)].into(),
        }),
    ];
    changes.map(|change| command("bob", change)).into()
}

/// Each command alone, and all of them in one entry.
pub fn seeds() -> Vec<Vec<u8>> {
    let batches = commands()
        .into_iter()
        .map(|command| vec![command])
        .chain([commands()]);
    batches.map(|commands| seed(SELECTOR, &batch(commands))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A seed that is refused would leave the code behind its validation to chance.
    #[test]
    fn seeds_are_accepted() {
        let mut service = view().clone();
        let mut cluster = fixture::view().clone();
        for command in commands() {
            must_apply(&mut service, command);
        }
        for change in site_changes() {
            must_apply(&mut cluster, fixture::change(change));
        }
    }
}
