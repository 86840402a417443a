//! The `Changes` gRPC service. Plans are read from the records, and their steps are derived for each request.

use bytes::Bytes;
use machine::outcome::RefusalKind;
use node::rpc::{RpcResult, into_rpc_result};
use node::{KeySpace, ServerError};
use planner::change::{Dag, PlanStep, Proposal, StepAction, StepState};
use proto::v1;
use proto::v1::changes_server::Changes;
use service_machine::change::{ChangePlan, ControlPlan, PLANS, PlanControl, PlanKind, PlanState};
use service_machine::guard::{Verdict, action};
use service_machine::safety::Target;
use service_machine::{Change, ReasonKind, ServiceRecords, instance_name};
use tonic::{Request, Response};
use types::limits::SERVICE_INSTANCES;

use super::{Service, apply, listing, namespace_or_default, refused, view, volume};
use crate::reconciler::wire::transcode;
use crate::service_name;

fn describe_step(step: PlanStep) -> v1::ChangeStep {
    let action = match step.action {
        StepAction::Restart => v1::StepAction::Restart,
        StepAction::Reload => v1::StepAction::Reload,
        StepAction::Switchover => v1::StepAction::Switchover,
        StepAction::Add => v1::StepAction::Add,
        StepAction::Remove => v1::StepAction::Remove,
        StepAction::Move => v1::StepAction::Move,
        StepAction::AddShard => v1::StepAction::AddShard,
        StepAction::RemoveShard => v1::StepAction::RemoveShard,
        StepAction::HealthGate => v1::StepAction::HealthGate,
        StepAction::Approval => v1::StepAction::Approval,
    };
    let state = match step.state {
        StepState::Waiting => v1::StepState::Waiting,
        StepState::Running => v1::StepState::Running,
        StepState::Done => v1::StepState::Done,
    };
    v1::ChangeStep {
        id: step.id,
        action: step.action.name().to_owned(),
        step_action: action.into(),
        target: step.target,
        component: step.component,
        shard: step.shard,
        instance: step.instance,
        site: step.site,
        wave: step.wave,
        after: step.after,
        state: step.state.name().to_owned(),
        step_state: state.into(),
    }
}

fn change_kind(plan: &ChangePlan) -> v1::ChangeKind {
    match plan.kind() {
        PlanKind::Update => v1::ChangeKind::Update,
        PlanKind::Restart => v1::ChangeKind::Restart,
        PlanKind::Resize | PlanKind::Scale => v1::ChangeKind::Scale,
        PlanKind::Reshard => v1::ChangeKind::Reshard,
        PlanKind::Drain => v1::ChangeKind::Drain,
        PlanKind::Rebalance => v1::ChangeKind::Rebalance,
    }
}

fn change_state(plan: &ChangePlan) -> v1::ChangeState {
    match plan.state() {
        PlanState::Running if plan.progress.is_blocked => v1::ChangeState::Blocked,
        PlanState::Running => v1::ChangeState::Running,
        PlanState::Paused => v1::ChangeState::Paused,
        PlanState::Done => v1::ChangeState::Done,
        PlanState::Aborted => v1::ChangeState::Aborted,
        PlanState::Failed => v1::ChangeState::Failed,
        PlanState::Superseded => v1::ChangeState::Superseded,
    }
}

/// What a plan is waiting for. Its progress is the planner's last word, which a pause or its end may have overtaken.
fn reason_kind(plan: &ChangePlan) -> ReasonKind {
    match plan.state() {
        PlanState::Running => plan.progress.reason_kind(),
        PlanState::Paused => ReasonKind::ChangePaused,
        PlanState::Done | PlanState::Aborted | PlanState::Failed | PlanState::Superseded => {
            ReasonKind::Unspecified
        }
    }
}

/// The command that helps with the plan `id`.
fn remedy(space: &KeySpace, id: u64, kind: ReasonKind) -> String {
    match kind {
        // Without an ID, these commands select the newest open plan, which may be another one.
        ReasonKind::Approval | ReasonKind::ChangePaused | ReasonKind::RollbackHeld => {
            format!("{} {id}", view::remedy_for(space, kind))
        }
        // A service refers to its plan for these, so the plan refers to the instances.
        ReasonKind::NoEvidence | ReasonKind::Stalled => view::remedy_for(space, ReasonKind::Availability),
        _ => view::remedy_for(space, kind),
    }
}

fn describe(space: &KeySpace, plan: &ChangePlan, dag: Dag) -> v1::ChangePlan {
    let (namespace, service) = service_name(space);
    let reason_kind = reason_kind(plan);
    v1::ChangePlan {
        namespace: namespace.to_owned(),
        service: service.to_owned(),
        id: plan.id,
        kind: plan.kind().name().to_owned(),
        state: plan.state_name().to_owned(),
        reason: plan.progress.reason.clone(),
        initiator: plan.initiator.subject.clone(),
        target: plan.target.clone(),
        started_wall_ms: plan.started_wall_ms,
        ended_wall_ms: plan.ended_wall_ms,
        steps_done: dag.steps_done(),
        steps: dag.steps.into_iter().map(describe_step).collect(),
        limits: dag.limits,
        order: dag.order,
        rollback: plan.is_rollback,
        change_kind: change_kind(plan).into(),
        change_state: change_state(plan).into(),
        reason_kind: reason_kind.into(),
        remedy: remedy(space, plan.id, reason_kind),
        version: if plan.kind().is_rollout() {
            plan.to.version
        } else {
            0
        },
    }
}

impl Service {
    /// Derives steps off the runtime's threads, because a service can have thousands.
    async fn derive(
        &self,
        work: impl FnOnce() -> v1::ChangePlan + Send + 'static,
    ) -> Result<v1::ChangePlan, ServerError> {
        let derived = self.core.env().blocking.run(work).await;
        derived.map_err(|error| ServerError::Unavailable {
            text: format!("the task that derives the plan failed: {error}"),
        })
    }

    /// The hosts that a preview drains.
    async fn drained_hosts(&self, request: &v1::PreviewChangeRequest) -> Result<Vec<u64>, ServerError> {
        self.core.read_map().await?;
        let map = self.core.map();
        let site = request.drain_site.as_str();
        let hosts = map.hosts.iter().filter(|host| match site {
            "" => host.id == request.drain_host,
            site => host.site() == site,
        });
        let hosts: Vec<u64> = hosts.map(|host| host.id).collect();
        let missing = match site {
            "" if hosts.is_empty() => format!("host {}", request.drain_host),
            site if !site.is_empty() && map.site(site).is_none() => format!("site {site}"),
            _ => return Ok(hosts),
        };
        Err(refused(RefusalKind::NotFound, format!("{missing} not found")))
    }

    /// Validates the change that a preview describes, and checks it with the guard.
    async fn proposal(
        &self,
        request: v1::PreviewChangeRequest,
        space: &KeySpace,
        records: &ServiceRecords,
    ) -> Result<(Proposal, Verdict), ServerError> {
        let gate = self.gate(space, records);
        let initiator = self.initiator();
        let old = records.spec().ok_or_else(|| view::not_found(space))?;
        let target = Target::new(&records.service, old);
        if let Some(spec) = request.spec {
            let mut new = apply::validated_spec(spec)?;
            let namespace = namespace_or_default(&request.namespace);
            self.pin_secrets(namespace, &mut new, Some(&transcode(old)))
                .await?;
            self.check_spec(records, &new)?;
            let verdict = gate.request_spec(old, &new, &initiator);
            Ok((Proposal::Apply(Box::new(new)), verdict))
        } else if let Some(requested) = request.rollback {
            let version = self.check_rollback(records, requested)?;
            let verdict = if records
                .stable_spec()
                .is_some_and(|stable| stable.has_template_of(&version.spec))
            {
                gate.request_rollback(old, &version.spec, &initiator)
            } else {
                gate.request_spec(old, &version.spec, &initiator)
            };
            Ok((Proposal::Return(version.number), verdict))
        } else if request.restart {
            let restarts = target.restarts + 1;
            self.check_target(records, Target { restarts, ..target })?;
            Ok((Proposal::Restart, gate.request(action::RESTART, &initiator)))
        } else if let Some(instances) = request.instances {
            if instances > SERVICE_INSTANCES || !old.components.is_empty() {
                let text = format!(
                    "`instances` must be at most {SERVICE_INSTANCES}, and requires a service without components; \
                     to resize a component, preview its changed specification"
                );
                return Err(ServerError::Invalid { text });
            }
            let scaled = Some(instances);
            self.check_target(records, Target { scaled, ..target })?;
            Ok((
                Proposal::Scale(instances),
                gate.request(action::SCALE, &initiator),
            ))
        } else {
            let hosts = self.drained_hosts(&request).await?;
            Ok((Proposal::Drain(hosts), gate.request(action::DRAIN, &initiator)))
        }
    }

    async fn read_plans(&self, space: &KeySpace) -> Result<Vec<v1::ChangePlan>, ServerError> {
        let range = (Bytes::from_static(PLANS.0), Bytes::from_static(PLANS.1));
        let plans = view::read_range::<ChangePlan>(&self.core, space, range).await?;
        Ok(plans
            .iter()
            .map(|plan| describe(space, plan, Dag::default()))
            .collect())
    }

    async fn control(
        &self,
        request: Request<v1::ChangeRequest>,
        control: PlanControl,
    ) -> RpcResult<v1::ServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let change = Change::ControlPlan(ControlPlan {
            id: request.id,
            control: control.into(),
        });
        service.change(&request.namespace, &request.name, change).await
    }
}

#[tonic::async_trait]
impl Changes for Service {
    async fn preview(&self, request: Request<v1::PreviewChangeRequest>) -> RpcResult<v1::ChangePlan> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let given = [
            request.spec.is_some(),
            request.rollback.is_some(),
            request.restart,
            request.instances.is_some(),
            request.drain_host != 0,
            !request.drain_site.is_empty(),
        ];
        if given.into_iter().filter(|is_given| *is_given).count() != 1 {
            let text = "set exactly one of `spec`, `rollback`, `restart`, `instances`, `drain_host` and `drain_site`";
            return Err(tonic::Status::invalid_argument(text));
        }
        let space = self.space(&request.namespace, &request.name).await?;
        let records = view::read_records(&self.core, &space).await?;
        let (proposal, verdict) = service.proposal(request, &space, &records).await?;
        let denial_remedy = view::remedy_for(&space, ReasonKind::Permit);
        let only_copy_remedy = view::remedy_for(&space, ReasonKind::OnlyCopy);
        let only_copy = match &proposal {
            Proposal::Drain(hosts) if !service.force.everything => {
                volume::only_copies(&records, hosts).next().map(instance_name)
            }
            _ => None,
        };
        let derived = self.derive(move || {
            let (plan, dag) = planner::change::preview(&records, proposal);
            describe(&space, &plan, dag)
        });
        let mut plan = derived.await?;
        plan.state = v1::ChangeState::Preview.name().to_owned();
        plan.set_change_state(v1::ChangeState::Preview);
        plan.initiator = self.initiator().subject;
        if verdict != Verdict::default() {
            plan.reason = verdict.decision().message;
        }
        if verdict.denial.is_some() {
            plan.set_reason_kind(v1::ReasonKind::Permit);
            plan.remedy = denial_remedy;
        } else if let Some(instance) = only_copy {
            plan.reason = format!("{instance} has the only copy of its data, so the drain needs --force");
            plan.set_reason_kind(v1::ReasonKind::OnlyCopy);
            plan.remedy = only_copy_remedy;
        }
        Ok(Response::new(plan))
    }

    async fn list(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ListChangesResponse> {
        let (spaces, completeness) = self.select_services(&request).await?;
        let read = |space: KeySpace| async move { self.read_plans(&space).await };
        let listing = listing::list(&self.core, spaces, completeness, read).await?;
        Ok(Response::new(v1::ListChangesResponse {
            plans: listing.items,
            unavailable: listing.unavailable,
        }))
    }

    async fn get(&self, request: Request<v1::ChangeRequest>) -> RpcResult<v1::ChangePlan> {
        let v1::ChangeRequest { namespace, name, id } = request.into_inner();
        let space = self.space(&namespace, &name).await?;
        let records = view::read_records(&self.core, &space).await?;
        let plans = records.plans.iter().filter(|plan| id == 0 || id == plan.id);
        let plan = plans.max_by_key(|plan| (plan.is_open(), plan.id)).cloned();
        let plan = plan.ok_or_else(|| {
            let text = match id {
                0 => format!("service {name} has no change plans"),
                id => format!("service {name} has no change plan {id}; it may have been garbage-collected"),
            };
            refused(RefusalKind::NotFound, text)
        })?;
        let map = self.core.map();
        let derived = self.derive(move || {
            let host_name = |id: u64| map.host(id).map_or(id.to_string(), |host| host.name.clone());
            let dag = planner::change::dag_with_hosts(&records, &plan, &host_name);
            describe(&space, &plan, dag)
        });
        into_rpc_result(derived.await)
    }

    async fn pause(&self, request: Request<v1::ChangeRequest>) -> RpcResult<v1::ServiceResponse> {
        self.control(request, PlanControl::Pause).await
    }

    async fn resume(&self, request: Request<v1::ChangeRequest>) -> RpcResult<v1::ServiceResponse> {
        self.control(request, PlanControl::Resume).await
    }

    async fn approve(&self, request: Request<v1::ChangeRequest>) -> RpcResult<v1::ServiceResponse> {
        self.control(request, PlanControl::Approve).await
    }

    async fn abort(&self, request: Request<v1::ChangeRequest>) -> RpcResult<v1::ServiceResponse> {
        self.control(request, PlanControl::Abort).await
    }
}
