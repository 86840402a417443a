//! The requests and responses of the `sites` workload, and their gRPC calls.

use proto::v1;
use proto::v1::agents_client::AgentsClient;
use proto::v1::changes_client::ChangesClient;
use proto::v1::groups_client::GroupsClient;
use proto::v1::guard_client::GuardClient;
use proto::v1::services_client::ServicesClient;
use proto::v1::sites_client::SitesClient;
use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::transport::Channel;

use super::rules::{DATABASE, Rules};
use super::{NAMESPACE, SITES};

/// A request on the service. Plans are identified by their id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Lists the plans.
    Plans,
    /// Applies the specification with this number.
    Apply(u64),
    /// Restarts all instances.
    Restart,
    /// Drains the host or the site with this name, and stops draining all others.
    Drain(Option<String>),
    /// Asks for permission to kill one incarnation.
    Admit {
        instance: u64,
        incarnation: u64,
    },
    Pause(u64),
    Resume(u64),
    Approve(u64),
    Abort(u64),
    /// Makes an instance the primary of a shard whose failover is blocked.
    ForceSwitchover {
        shard: u32,
        to: u64,
    },
}

/// A response in the `sites` workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The change was accepted.
    Done,
    /// The plans that have not ended.
    Open(Vec<OpenPlan>),
    /// The eviction was allowed, at or before this revision.
    Admitted(i64),
    /// The eviction was denied by this rule.
    Denied(String),
}

/// What an operator sees of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPlan {
    pub id: u64,
    pub kind: String,
    pub state: String,
    pub needs_approval: bool,
    pub lacks_evidence: bool,
    pub reason: String,
}

fn service() -> v1::ServiceRequest {
    v1::ServiceRequest {
        namespace: NAMESPACE.to_owned(),
        name: DATABASE.to_owned(),
    }
}

/// Reads the service, linearizably.
pub async fn view(channel: Channel) -> Result<v1::ServiceView, Status> {
    Ok(ServicesClient::new(channel).get(service()).await?.into_inner())
}

/// Lists the plans that have not ended.
pub async fn open_plans(channel: Channel) -> Result<Vec<OpenPlan>, Status> {
    let plans = ChangesClient::new(channel)
        .list(service())
        .await?
        .into_inner()
        .plans;
    let open = plans.into_iter().filter(v1::ChangePlan::is_open);
    let convert = |plan: v1::ChangePlan| OpenPlan {
        id: plan.id,
        needs_approval: plan.waits_for() == v1::ReasonKind::Approval,
        lacks_evidence: plan.waits_for() == v1::ReasonKind::NoEvidence,
        kind: plan.kind,
        state: plan.state,
        reason: plan.reason,
    };
    Ok(open.map(convert).collect())
}

/// Registers the sites and the cluster policy, and creates the service.
pub async fn create(channel: Channel, rules: &Rules) -> Result<(), Status> {
    for name in SITES {
        let site = v1::PutSiteRequest {
            name: (*name).to_owned(),
            ..v1::PutSiteRequest::default()
        };
        SitesClient::new(channel.clone()).put(site).await?;
    }
    GuardClient::new(channel.clone())
        .put_policy(rules.policy())
        .await?;
    perform(channel, rules, &Request::Apply(0)).await.map(drop)
}

/// Executes a request.
pub async fn perform(channel: Channel, rules: &Rules, request: &Request) -> Result<Response, Status> {
    let v1::ServiceRequest { namespace, name } = service();
    let mut changes = ChangesClient::new(channel.clone());
    let plan = |id: u64| v1::ChangeRequest {
        namespace: NAMESPACE.to_owned(),
        name: DATABASE.to_owned(),
        id,
    };
    match *request {
        Request::Plans => return open_plans(channel).await.map(Response::Open),
        Request::Apply(number) => {
            let request = v1::ApplyServiceRequest {
                namespace,
                name,
                spec: Some(rules.spec(number)),
                ..v1::ApplyServiceRequest::default()
            };
            ServicesClient::new(channel).apply(request).await?;
        }
        Request::Restart => {
            let restarts = view(channel.clone()).await?.service.unwrap_or_default().restarts + 1;
            let request = v1::RestartServiceRequest {
                namespace,
                name,
                restarts,
            };
            ServicesClient::new(channel).restart(request).await?;
        }
        Request::Drain(ref target) => drain(channel, target.as_ref()).await?,
        Request::Admit {
            instance,
            incarnation,
        } => return admit(channel, instance, incarnation).await,
        Request::Pause(id) => drop(changes.pause(plan(id)).await?),
        Request::Resume(id) => drop(changes.resume(plan(id)).await?),
        Request::Approve(id) => drop(changes.approve(plan(id)).await?),
        Request::Abort(id) => drop(changes.abort(plan(id)).await?),
        Request::ForceSwitchover { shard, to } => {
            let component = DATABASE.to_owned();
            let group = Some(v1::GroupRequest {
                namespace,
                name,
                component,
                shard,
            });
            let request = v1::SwitchoverRequest {
                group,
                to,
                force: true,
            };
            GroupsClient::new(channel).switchover(request).await?;
        }
    }
    Ok(Response::Done)
}

async fn admit(channel: Channel, instance: u64, incarnation: u64) -> Result<Response, Status> {
    let v1::ServiceRequest { namespace, name } = service();
    let request = v1::AdmitRequest {
        namespace,
        name,
        instance,
        incarnation,
        action: "evict".to_owned(),
        user: "system:node-drainer".to_owned(),
        ..v1::AdmitRequest::default()
    };
    let decision = GuardClient::new(channel.clone())
        .admit(request)
        .await?
        .into_inner();
    if decision.allowed {
        // The admission has taken effect, so a failure of the read must not look like a rejection.
        match view(channel).await {
            Ok(view) => Ok(Response::Admitted(view.revision)),
            Err(status) => Err(Status::unknown(status.to_string())),
        }
    } else {
        Ok(Response::Denied(decision.rule))
    }
}

async fn drain(channel: Channel, target: Option<&String>) -> Result<(), Status> {
    let mut sites = SitesClient::new(channel.clone());
    for site in sites.list(v1::ListSitesRequest {}).await?.into_inner().sites {
        let draining = Some(&site.name) == target;
        if site.draining != draining {
            let name = site.name;
            sites
                .set_draining(v1::SetSiteDrainingRequest { name, draining })
                .await?;
        }
    }
    let mut agents = AgentsClient::new(channel);
    for host in agents.list(v1::ListHostsRequest {}).await?.into_inner().hosts {
        let leaving = Some(&host.name) == target;
        if host.leaving != leaving && host.name.starts_with(NAMESPACE) {
            let host = host.id;
            let session = None;
            agents
                .set_leaving(v1::SetHostLeavingRequest {
                    host,
                    leaving,
                    session,
                })
                .await?;
        }
    }
    Ok(())
}
