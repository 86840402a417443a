//! The `Guard` gRPC service, and the guard's part in other requests.
//!
//! The decisions are made by the state machine, or for a dry run by the same [`Gate`] from the records. This module
//! tells them who is asking, and audits their denials.

mod admission;
mod policies;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use machine::outcome::{Empty, RefusalKind};
use machine::record::audit::AuditOutcome;
use node::rpc::{RpcResult, into_rpc_result};
use node::{KeySpace, ServerError};
use proto::v1;
use proto::v1::guard_server::Guard;
use service_machine::command::{CheckRequest, OverrideId, RequestOverride};
use service_machine::guard::{DENIED, GUARD, Gate, GuardState, Initiator, Tally, Verdict, action};
use service_machine::policy::{Budgets, Quantity};
use service_machine::{Change, ServiceRecords};
use tonic::{Request, Response};
use types::id::check_subject;

use super::{Service, refused, view};
use crate::reconciler::wire::transcode;

/// Fails as a request would whose check has this result.
pub(super) fn enforce(verdict: &Verdict) -> Result<(), ServerError> {
    let denial = verdict.denial.as_ref();
    denial.map_or(Ok(()), |denial| {
        Err(refused(RefusalKind::Stale, denial.message()))
    })
}

/// Names the service in a denial of a request that concerns several.
fn in_service(mut error: ServerError, space: &KeySpace) -> ServerError {
    if let ServerError::Refused(refusal) = &mut error {
        refusal.text = format!("{} (service {})", refusal.text, space.name);
    }
    error
}

impl Service {
    /// The initiator of the current request.
    pub(super) fn initiator(&self) -> Initiator {
        let caller = || auth::current().map_or_else(|_| Initiator::anonymous(), |call| call.initiator());
        self.initiator.clone().unwrap_or_else(caller)
    }

    /// The guard of a service, as of now.
    pub(super) fn gate(&self, space: &KeySpace, records: &ServiceRecords) -> Gate {
        let wall_ms = self.core.env().clock.wall_ms();
        Gate::of(records, view::now_ms(&self.core, space), wall_ms)
    }

    /// Counts and audits an error if it is a denial by the guard.
    pub(super) fn audit_denial(&self, error: &ServerError) {
        if let ServerError::Refused(refusal) = error
            && refusal.text.starts_with(DENIED)
        {
            self.services.metrics.guard_denials.inc();
            if let Ok(call) = auth::current() {
                call.audit(AuditOutcome::Denied, &refusal.text);
            }
        }
    }

    /// Fails unless the guard of every service with an instance on `hosts` lets the caller drain them.
    pub(crate) async fn check_drain(&self, hosts: &[u64]) -> Result<(), ServerError> {
        let initiator = self.initiator();
        let select = |space: &KeySpace, records: &ServiceRecords| {
            let gate = self.gate(space, records);
            let mut instances = records.instances.iter();
            let is_affected = !gate.policies().is_empty()
                && instances.any(|instance| instance.holds_ordinal() && hosts.contains(&instance.host));
            Vec::from_iter(is_affected.then(|| (space.clone(), gate.request(action::DRAIN, &initiator))))
        };
        let spaces = view::service_spaces(&self.core, "").await?;
        let affected = self.collect(spaces, select).await?;
        // No service may record a drain that another one denies.
        for (space, verdict) in &affected {
            let checked = enforce(verdict).map_err(|error| in_service(error, space));
            checked.inspect_err(|error| self.audit_denial(error))?;
        }
        let checks = futures::stream::iter(affected).map(|(space, _)| async move {
            let action = action::DRAIN.to_owned();
            let change = Change::CheckRequest(CheckRequest { action });
            match self.write_in(&space, change, None).await {
                Err(error) if !self.core.is_key_space_deleted(space.id.0) => Err(in_service(error, &space)),
                _ => Ok(()),
            }
        });
        checks.buffered(view::LIST_CONCURRENCY).try_collect().await
    }

    /// Reads a service's gate without reading its instances.
    async fn read_gate(&self, space: &KeySpace) -> Result<Gate, ServerError> {
        let state = view::read_record::<GuardState>(&self.core, space, Bytes::from_static(GUARD));
        let (desired, state) = tokio::try_join!(view::read_desired(&self.core, space), state)?;
        let (service, spec) = desired.ok_or_else(|| view::not_found(space))?;
        let now_ms = view::now_ms(&self.core, space);
        let wall_ms = self.core.env().clock.wall_ms();
        let service = transcode(&service);
        let spec = transcode(&spec);
        Ok(Gate::new(&service, &spec, state.as_ref(), now_ms, wall_ms))
    }
}

fn budget_uses(gate: &Gate) -> Vec<v1::BudgetUse> {
    let state = gate.state();
    let describe = |scope, tally: &Tally, budget: fn(&Budgets) -> Option<Quantity>| v1::BudgetUse {
        scope,
        instances: tally.instances,
        disrupted: tally.disrupted,
        limit: gate.limit(budget, tally.instances),
    };
    let mut uses = vec![describe("total".to_owned(), &state.total, |budgets| {
        budgets.total
    })];
    for (name, tally) in &state.sites {
        uses.push(describe(format!("site:{name}"), tally, |budgets| budgets.site));
    }
    for (name, tally) in &state.zones {
        uses.push(describe(format!("zone:{name}"), tally, |budgets| budgets.zone));
    }
    for (rule, windows) in [
        ("rate", gate.window_uses(|policy| policy.rate)),
        ("blast_radius", gate.window_uses(|policy| policy.blast_radius)),
    ] {
        uses.extend(
            windows
                .into_iter()
                .map(|(window_ms, (permits, limit))| v1::BudgetUse {
                    scope: format!("{rule}:{:?}", std::time::Duration::from_millis(window_ms)),
                    instances: state.total.instances,
                    disrupted: permits,
                    limit,
                }),
        );
    }
    uses
}

#[tonic::async_trait]
impl Guard for Service {
    async fn put_policy(&self, request: Request<v1::GuardPolicy>) -> RpcResult<v1::GuardPolicyResponse> {
        into_rpc_result(policies::put(self, transcode(request.get_ref())).await)
    }

    async fn delete_policy(
        &self,
        request: Request<v1::DeleteGuardPolicyRequest>,
    ) -> RpcResult<v1::GuardPolicyResponse> {
        into_rpc_result(policies::delete(self, request.into_inner().name).await)
    }

    async fn list_policies(
        &self,
        _: Request<v1::ListGuardPoliciesRequest>,
    ) -> RpcResult<v1::ListGuardPoliciesResponse> {
        self.core.read_map().await?;
        let policies = self.core.map().guard_policies.iter().map(transcode).collect();
        Ok(Response::new(v1::ListGuardPoliciesResponse { policies }))
    }

    async fn status(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::GuardStatus> {
        let request = request.into_inner();
        let space = self.space(&request.namespace, &request.name).await?;
        let records = view::read_records(&self.core, &space).await?;
        let gate = self.gate(&space, &records);
        let wall_ms = self.core.env().clock.wall_ms();
        let instances = records.instances.iter();
        let permits =
            instances.filter_map(|instance| Some((instance.id, transcode(instance.permit.as_ref()?))));
        let overrides = gate.state().overrides.iter();
        let overrides = overrides.filter(|exemption| exemption.expires_wall_ms > wall_ms);
        Ok(Response::new(v1::GuardStatus {
            policies: gate.policies().iter().map(transcode).collect(),
            halted: gate.state().halted.clone(),
            budgets: match gate.policies() {
                [] => Vec::new(),
                _ => budget_uses(&gate),
            },
            permits: permits.collect(),
            overrides: overrides.map(transcode).collect(),
        }))
    }

    async fn check(&self, request: Request<v1::GuardCheckRequest>) -> RpcResult<v1::GuardDecision> {
        into_rpc_result(admission::check(self, request.into_inner()).await)
    }

    async fn admit(&self, request: Request<v1::AdmitRequest>) -> RpcResult<v1::GuardDecision> {
        let decision = admission::admit(self, request.into_inner()).await?;
        Ok(Response::new(transcode(&decision)))
    }

    async fn reset(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        self.change(&request.namespace, &request.name, Change::Reset(Empty {}))
            .await
    }

    async fn request_override(
        &self,
        request: Request<v1::RequestOverrideRequest>,
    ) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        if !request.subject.is_empty() {
            check_subject(&request.subject).map_err(|expected| ServerError::Invalid {
                text: format!("invalid subject: {expected}"),
            })?;
        }
        let change = Change::RequestOverride(RequestOverride {
            subject: request.subject,
            reason: request.reason,
            ttl_ms: request.ttl_ms,
            lifts_budgets: request.lifts_budgets,
        });
        self.change(&request.namespace, &request.name, change).await
    }

    async fn approve_override(
        &self,
        request: Request<v1::OverrideRequest>,
    ) -> RpcResult<v1::ServiceResponse> {
        let v1::OverrideRequest { namespace, name, id } = request.into_inner();
        let change = Change::ApproveOverride(OverrideId { id });
        self.change(&namespace, &name, change).await
    }

    async fn revoke_override(&self, request: Request<v1::OverrideRequest>) -> RpcResult<v1::ServiceResponse> {
        let v1::OverrideRequest { namespace, name, id } = request.into_inner();
        let change = Change::RevokeOverride(OverrideId { id });
        self.change(&namespace, &name, change).await
    }
}
