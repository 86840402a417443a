//! The requests and responses of the `groups` workload, and their gRPC calls.

use std::collections::BTreeMap;

use proto::v1;
use proto::v1::agents_client::AgentsClient;
use proto::v1::groups_client::GroupsClient;
use proto::v1::instances_client::InstancesClient;
use proto::v1::services_client::ServicesClient;
use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::transport::Channel;

use super::NAMESPACE;
use crate::hosts::{self, DRIVER};

/// The name of the service, of its only component, and of that component's port.
pub const DATABASE: &str = "db";
/// The hooks that the database has.
const HOOKS: [&str; 8] = [
    "shard_add",
    "shard_remove",
    "bootstrap",
    "member_join",
    "member_leave",
    "fence",
    "promote",
    "follow",
];

/// A request on the service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Reads the state of the groups.
    Topology,
    /// Applies a version.
    Apply(Version),
    /// Makes an instance the primary, or with the id 0 the most advanced replica.
    Switchover(Member),
    /// Makes an instance the primary of a group whose failover is blocked.
    ForceSwitchover(Member),
    /// Replaces an instance by a new one with an empty volume.
    Replace(u64),
    /// Drains the host with this number, and stops draining all others.
    Drain(Option<u64>),
}

/// An instance, with its shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub shard: u32,
    pub id: u64,
}

/// A response in the `groups` workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The change was accepted.
    Done,
    /// The term of each shard, by its number.
    Topology { terms: Vec<(u32, u64)> },
}

/// The parts of the service's spec that vary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// A change of this number restarts all instances.
    pub number: u64,
    /// The number of groups.
    pub shards: u32,
    /// The size of each group.
    pub instances: u32,
    /// The number of replicas that acknowledge each write.
    pub acks: u32,
}

impl Version {
    fn component(self) -> v1::Spec {
        let hook = |name: &str| {
            let command = vec![name.to_owned()];
            (
                name.to_owned(),
                v1::Hook {
                    command,
                    timeout_ms: 3000,
                    stream: false,
                },
            )
        };
        v1::Spec {
            launch: Some(v1::Launch {
                driver: DRIVER.to_owned(),
                ports: vec![v1::Port {
                    name: DATABASE.to_owned(),
                    port: 0,
                }],
                settings: BTreeMap::from([("version".to_owned(), self.number.to_string())]),
                stop_grace_ms: 100,
                ..v1::Launch::default()
            }),
            scaling: Some(v1::Scaling {
                min: self.instances,
                max: self.instances,
                ..v1::Scaling::default()
            }),
            placement: Some(v1::Placement {
                labels: hosts::labels(NAMESPACE),
                ..v1::Placement::default()
            }),
            restarts: Some(v1::Restarts {
                max: Some(10),
                window_ms: 5000,
                backoff_min_ms: 100,
                backoff_max_ms: 1000,
                ..v1::Restarts::default()
            }),
            update: Some(v1::Update {
                bake_ms: Some(500),
                ..v1::Update::default()
            }),
            volume: Some(v1::VolumePolicy {
                retain_ms: None,
                replace_after_ms: 10_000,
            }),
            roles: Some(v1::Roles {
                acks: self.acks,
                probe: vec!["role".to_owned()],
                period_ms: 500,
                failover_after_ms: 2000,
                ..v1::Roles::default()
            }),
            hooks: HOOKS.into_iter().map(hook).collect(),
            ..v1::Spec::default()
        }
    }

    /// Returns the request that applies this version.
    pub fn request(self) -> v1::ApplyServiceRequest {
        let component = v1::Component {
            name: DATABASE.to_owned(),
            spec: Some(self.component()),
            shards: self.shards,
            ..v1::Component::default()
        };
        v1::ApplyServiceRequest {
            namespace: NAMESPACE.to_owned(),
            name: DATABASE.to_owned(),
            spec: Some(v1::Spec {
                components: vec![component],
                ..v1::Spec::default()
            }),
            ..v1::ApplyServiceRequest::default()
        }
    }
}

/// Identifies the service.
pub fn service() -> v1::ServiceRequest {
    v1::ServiceRequest {
        namespace: NAMESPACE.to_owned(),
        name: DATABASE.to_owned(),
    }
}

/// Reads the state of the groups that exist.
pub async fn topology(channel: Channel) -> Result<Vec<v1::GroupInfo>, Status> {
    let topology = GroupsClient::new(channel).topology(service()).await?;
    Ok(topology.into_inner().groups)
}

/// Executes a request.
pub async fn perform(channel: Channel, request: &Request) -> Result<Response, Status> {
    let v1::ServiceRequest { namespace, name } = service();
    match request {
        Request::Topology => {
            let groups = topology(channel).await?;
            let terms = groups.iter().map(|group| (group.shard, group.term)).collect();
            return Ok(Response::Topology { terms });
        }
        Request::Apply(version) => drop(ServicesClient::new(channel).apply(version.request()).await?),
        Request::Switchover(to) | Request::ForceSwitchover(to) => {
            let group = v1::GroupRequest {
                namespace,
                name,
                component: DATABASE.to_owned(),
                shard: to.shard,
            };
            let request = v1::SwitchoverRequest {
                group: Some(group),
                to: to.id,
                force: matches!(request, Request::ForceSwitchover(_)),
            };
            GroupsClient::new(channel).switchover(request).await?;
        }
        Request::Replace(instance) => {
            let request = v1::WantInstanceRequest {
                namespace,
                name,
                instance: *instance,
                wish: v1::Wish::Gone.into(),
                session: None,
            };
            InstancesClient::new(channel).want(request).await?;
        }
        Request::Drain(number) => drain(channel, *number).await?,
    }
    Ok(Response::Done)
}

async fn drain(channel: Channel, number: Option<u64>) -> Result<(), Status> {
    let mut agents = AgentsClient::new(channel);
    let drained = number.map(|number| format!("{NAMESPACE}-{number}"));
    for host in agents.list(v1::ListHostsRequest {}).await?.into_inner().hosts {
        let leaving = Some(&host.name) == drained.as_ref();
        if host.leaving != leaving && host.name.starts_with(NAMESPACE) {
            agents
                .set_leaving(v1::SetHostLeavingRequest {
                    host: host.id,
                    leaving,
                    session: None,
                })
                .await?;
        }
    }
    Ok(())
}
