//! The `Scheduling` gRPC service. It runs the planner's pure functions on this node's view of the hosts.

use std::collections::BTreeMap;

use machine::outcome::RefusalKind;
use node::rpc::{RpcResult, into_rpc_result};
use node::{KeySpace, ServerError};
use planner::services::{Explanation, HostView, ObservedHost, PlacedService, propose_moves};
use proto::v1;
use proto::v1::scheduling_server::Scheduling;
use service_machine::change::BeginRebalance;
use service_machine::{Change, InstanceState, ServiceRecords, instance_name};
use tonic::Request;
use types::limits::REBALANCE_MOVES;

use super::{Service, allocated, namespace_or_default, refused, view};
use crate::service_name;

const DEFAULT_THRESHOLD_PERCENT: u32 = 80;
const DEFAULT_MAX_MOVES: usize = 16;

#[tonic::async_trait]
impl Scheduling for Service {
    async fn explain(&self, request: Request<v1::ExplainRequest>) -> RpcResult<v1::ExplainResponse> {
        into_rpc_result(self.explain_placement(request.into_inner()).await)
    }

    async fn rebalance(&self, request: Request<v1::RebalanceRequest>) -> RpcResult<v1::RebalanceResponse> {
        let request = request.into_inner();
        let (spaces, mut response) = self.propose_rebalance(&request).await?;
        if !request.dry_run {
            self.begin_rebalance(&spaces, &mut response).await?;
        }
        into_rpc_result(Ok(response))
    }

    async fn capacity(&self, _: Request<v1::CapacityRequest>) -> RpcResult<v1::CapacityResponse> {
        into_rpc_result(self.read_capacity().await)
    }
}

/// A service, and the destination of each instance that is to move.
type ServiceMoves = (KeySpace, BTreeMap<u64, u64>);

impl Service {
    fn placed(&self, space: &KeySpace, records: ServiceRecords) -> PlacedService {
        PlacedService {
            hosts: self
                .services
                .hosts
                .observe_service(&self.core, space, records.spec()),
            now_ms: view::now_ms(&self.core, space),
            records,
        }
    }

    /// Runs a computation that can be too long for the runtime's thread.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServerError> {
        let done = self.core.env().blocking.run(work).await;
        done.map_err(|error| ServerError::Internal {
            text: format!("failed to evaluate the placement: {error}"),
        })
    }

    async fn explain_placement(
        &self,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, ServerError> {
        let space = self.space(&request.namespace, &request.name).await?;
        let records = view::read_records(&self.core, &space).await?;
        let only = Some(request.instance).filter(|id| *id != 0);
        if let Some(id) = only.filter(|id| records.instance(*id).is_none()) {
            let text = format!("service {} has no instance {id}", request.name);
            return Err(refused(RefusalKind::NotFound, text));
        }
        let service = self.placed(&space, records);
        let explain = move || {
            let explained = service.explain(only).into_iter();
            explained
                .map(|instance| explanation(instance, &service.hosts))
                .collect()
        };
        let instances = self.compute(explain).await?;
        Ok(v1::ExplainResponse { instances })
    }

    async fn propose_rebalance(
        &self,
        request: &v1::RebalanceRequest,
    ) -> Result<(Vec<ServiceMoves>, v1::RebalanceResponse), ServerError> {
        let (threshold, max_moves) = rebalance_limits(request)?;
        let namespace = namespace_or_default(&request.namespace);
        let spaces = match request.name.as_str() {
            "" => {
                self.core.find_key_space(namespace).await?;
                view::service_spaces(&self.core, namespace).await?
            }
            name => vec![self.space(namespace, name).await?],
        };
        let hosts = self.services.hosts.observe(&self.core.map(), 0).into_map();
        let is_overloaded = |id| hosts.get(&id).and_then(ObservedHost::peak_utilization) >= Some(threshold);
        let select = |space: &KeySpace, records: &ServiceRecords| {
            let is_affected = records
                .instances
                .iter()
                .any(|instance| is_overloaded(instance.host));
            Vec::from_iter(is_affected.then(|| (space.clone(), self.placed(space, records.clone()))))
        };
        let (spaces, services): (Vec<KeySpace>, _) = self.collect(spaces, select).await?.into_iter().unzip();
        let propose = move || (propose_moves(&hosts, services, threshold, max_moves), hosts);
        let (proposal, hosts) = self.compute(propose).await?;
        let mut by_service: Vec<ServiceMoves> =
            spaces.into_iter().map(|space| (space, BTreeMap::new())).collect();
        let mut moves = Vec::new();
        for proposed in proposal.moves {
            let (space, destinations) = &mut by_service[proposed.service];
            destinations.insert(proposed.instance, proposed.to);
            moves.push(v1::ProposedMove {
                service: service_name(space).1.to_owned(),
                instance: proposed.instance,
                name: proposed.name,
                from: hosts[&proposed.from].name.clone(),
                to: hosts[&proposed.to].name.clone(),
                reason: proposed.reason,
                plan: 0,
            });
        }
        by_service.retain(|(_, destinations)| !destinations.is_empty());
        let notes = proposal.notes;
        Ok((by_service, v1::RebalanceResponse { moves, notes }))
    }

    /// Opens a plan in each service. A refusal becomes a note, unless every service refuses.
    async fn begin_rebalance(
        &self,
        services: &[ServiceMoves],
        response: &mut v1::RebalanceResponse,
    ) -> Result<(), ServerError> {
        let mut first_refusal = None;
        for (space, moves) in services {
            let name = service_name(space).1;
            let moves = moves.clone();
            match self
                .write(space, Change::BeginRebalance(BeginRebalance { moves }))
                .await
            {
                Ok(proposed) => {
                    let own = response
                        .moves
                        .iter_mut()
                        .filter(|relocation| relocation.service == name);
                    own.for_each(|relocation| relocation.plan = allocated(&proposed));
                }
                Err(ServerError::Refused(refusal)) => {
                    response.moves.retain(|relocation| relocation.service != name);
                    response
                        .notes
                        .push(format!("service {name} is left alone: {}", refusal.text));
                    first_refusal.get_or_insert(refusal);
                }
                Err(error) if response.moves.iter().any(|relocation| relocation.plan != 0) => {
                    return Err(error.after_write());
                }
                Err(error) => return Err(error),
            }
        }
        let refusal = first_refusal.filter(|_| response.moves.is_empty());
        refusal.map_or(Ok(()), |refusal| Err(ServerError::Refused(refusal)))
    }
}

/// The threshold and the maximum number of moves.
fn rebalance_limits(request: &v1::RebalanceRequest) -> Result<(u32, usize), ServerError> {
    let invalid = |text| Err(ServerError::Invalid { text });
    let threshold = match request.threshold_percent {
        0 => DEFAULT_THRESHOLD_PERCENT,
        percent @ ..=100 => percent,
        percent => return invalid(format!("the threshold must be 1 to 100 percent, got {percent}")),
    };
    match request.max_moves as usize {
        0 => Ok((threshold, DEFAULT_MAX_MOVES)),
        moves @ ..=REBALANCE_MOVES => Ok((threshold, moves)),
        moves => invalid(format!(
            "a rebalance has at most {REBALANCE_MOVES} moves, got {moves}"
        )),
    }
}

fn explanation(explained: Explanation<'_>, hosts: &HostView) -> v1::Explanation {
    let instance = explained.instance;
    let host = hosts.get(&instance.host);
    let verdicts = explained.hosts.into_iter().map(|verdict| v1::HostVerdict {
        host: hosts[&verdict.host].name.clone(),
        site: hosts[&verdict.host].site_name().to_owned(),
        eligible: verdict.eligible,
        reason: verdict.reason,
    });
    v1::Explanation {
        instance: instance.id,
        name: instance_name(instance),
        host: host.map(|host| host.name.clone()).unwrap_or_default(),
        site: host
            .map_or(instance.site.as_str(), ObservedHost::site_name)
            .to_owned(),
        pending: instance.state() == InstanceState::Pending,
        reason: explained.reason,
        hosts: verdicts.collect(),
    }
}
