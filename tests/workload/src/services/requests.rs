//! The requests and responses of the `services` workload, and their gRPC calls.

use std::collections::BTreeMap;

use checker::history::{KeyedRequest, Outcome};
use proto::v1;
use proto::v1::services_client::ServicesClient;
use proto::v1::volumes_client::VolumesClient;
use serde::{Deserialize, Serialize};
use service_machine::MISSING_ON_HOST;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};
use xxhash_rust::xxh3::xxh3_64;

use super::NAMESPACE;
use crate::client::Client;
use crate::hosts::driver::{EXITS, FAULT, NO_START};
use crate::hosts::{self, DRIVER};
use crate::record::classify_status;

/// How long a failure counts against an instance's restart budget, in milliseconds.
pub const RESTART_WINDOW_MS: u64 = 5000;

/// A request on one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Reads the service's status.
    #[serde(rename = "look")]
    GetStatus,
    /// Applies a new version.
    Apply(Version),
    /// Overrides the version's instance count. 0 removes the override.
    Scale(u32),
    /// Restarts all instances. The value is the target restart count since creation; 0 means one more.
    Restart(u64),
    /// Rolls back to the last good version.
    RollBack,
    /// Stops all instances.
    Pause,
    /// Starts the instances of a paused service.
    Resume,
    /// Deletes the service.
    Delete,
    /// Lists the service's volumes.
    ListVolumes,
    /// Replaces an instance by one that uses the volume.
    AttachVolume(Volume),
    /// Erases the volume.
    DeleteVolume(Volume),
}

/// Identifies a volume of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The id, as `HOST-DIRECTORY`.
    pub id: String,
    /// The name of its host.
    pub host: String,
}

impl Volume {
    /// Returns the id of the data directory.
    pub fn directory(&self) -> Option<u64> {
        self.id.split_once('-')?.1.parse().ok()
    }
}

/// How a service treats its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storage {
    /// Whether instances are pinned to their volumes.
    pub stateful: bool,
    /// How long unused data is retained, in milliseconds. The default is longer than any run.
    pub retain_ms: Option<u64>,
}

impl Storage {
    /// Returns the settings of all versions of a service. Half of the services are stateful, and a third retain
    /// data only briefly.
    pub fn of(service: &str) -> Storage {
        let hash = xxh3_64(service.as_bytes());
        Storage {
            stateful: hash.is_multiple_of(2),
            retain_ms: hash.is_multiple_of(3).then_some(4000),
        }
    }
}

/// The parts of a service spec that vary between versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Distinguishes this version from all others.
    pub number: u64,
    /// The number of instances.
    pub instances: u32,
    /// Whether the update is blue-green instead of rolling.
    pub blue_green: bool,
    /// How many instances may be unavailable during the update.
    pub unavailable: u32,
    /// How many extra instances may run during the update.
    pub surge: u32,
    /// The failure that the driver injects into the instances, or empty for none.
    pub fault: String,
    /// The time limit of a drain, in milliseconds. The default is longer than any run.
    pub drain_ms: Option<u64>,
    /// What happens to the instances' data.
    pub storage: Storage,
}

impl Version {
    /// Generates a random version with the given number. One in five is faulty.
    pub fn random(client: &Client, number: u64, storage: Storage) -> Version {
        let fault = match client.below(10) {
            0 => NO_START,
            1 => EXITS,
            _ => "",
        };
        Version {
            number,
            instances: client.below(4) as u32 + 1,
            blue_green: client.once_in(3),
            unavailable: client.below(3) as u32,
            surge: client.below(3) as u32,
            fault: fault.to_owned(),
            drain_ms: client.once_in(2).then_some(200),
            storage,
        }
    }

    /// Returns a healthy version with the given number of instances.
    pub fn good(instances: u32, storage: Storage) -> Version {
        Version {
            number: u64::MAX,
            instances,
            blue_green: false,
            unavailable: 1,
            surge: u32::from(!storage.stateful),
            fault: String::new(),
            drain_ms: None,
            storage,
        }
    }

    fn spec(&self) -> v1::Spec {
        let settings = [("version", self.number.to_string()), (FAULT, self.fault.clone())];
        let settings = settings.map(|(name, value)| (name.to_owned(), value));
        let mode = if self.blue_green {
            v1::Mode::BlueGreen
        } else {
            v1::Mode::Rolling
        };
        v1::Spec {
            launch: Some(v1::Launch {
                driver: DRIVER.to_owned(),
                // Nothing listens on this port, but a service without ports has no endpoints.
                ports: vec![v1::Port {
                    name: "http".to_owned(),
                    port: 0,
                }],
                settings: BTreeMap::from(settings),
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
                host_grace_ms: 8000,
                ..v1::Placement::default()
            }),
            restarts: Some(v1::Restarts {
                max: Some(5),
                window_ms: RESTART_WINDOW_MS,
                backoff_min_ms: 100,
                backoff_max_ms: 1000,
                ..v1::Restarts::default()
            }),
            update: Some(v1::Update {
                mode: mode.into(),
                max_unavailable: self.unavailable,
                max_surge: self.surge,
                max_failures: Some(3),
                bake_ms: Some(500),
                rollback_data: self.storage.stateful,
                ..v1::Update::default()
            }),
            traffic: Some(v1::Traffic {
                drain_ms: self.drain_ms,
                ..v1::Traffic::default()
            }),
            volume: self.storage.stateful.then_some(v1::VolumePolicy {
                retain_ms: self.storage.retain_ms,
                replace_after_ms: if self.number.is_multiple_of(2) { 8000 } else { 0 },
            }),
            retain_data_ms: self.storage.retain_ms.filter(|_| !self.storage.stateful),
            ..v1::Spec::default()
        }
    }
}

/// A response in the `services` workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The change was accepted.
    Done,
    /// The service does not exist.
    None,
    /// The service's current status.
    #[serde(rename = "seen")]
    Status(ObservedService),
    /// The service's volumes.
    Volumes(Vec<Volume>),
}

/// The observed state of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedService {
    /// The wall-clock creation time. It distinguishes services that had the same name.
    pub created_wall_ms: u64,
    /// Increases with every change to the desired state.
    pub generation: u64,
    /// The epoch of the controller that owns the service.
    pub epoch: u64,
    /// The lifecycle phase.
    pub phase: i32,
    /// Instances that should have been running but were missing from their host.
    pub missed: Vec<u64>,
    /// The instances, by id.
    pub instances: BTreeMap<u64, Instance>,
}

/// The observed state of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// The lifecycle state.
    pub state: i32,
    /// The number of the latest start.
    pub incarnation: u64,
    /// The service version and restart count that the instance runs or will run.
    #[serde(rename = "of")]
    pub version_and_restarts: (u64, u64),
    /// The times of the failures that count against the restart budget, by the partition's clock.
    pub failures_ms: Vec<u64>,
}

impl ObservedService {
    fn from_view(view: v1::ServiceView) -> ObservedService {
        let service = view.service.unwrap_or_default();
        let instances = view.instances.into_iter().map(|instance| {
            let observed = Instance {
                state: instance.state,
                incarnation: instance.incarnation,
                version_and_restarts: (instance.version, instance.restarts),
                failures_ms: instance.failures_ms,
            };
            (instance.id, observed)
        });
        let missed = view.events.iter().filter(|event| event.text == MISSING_ON_HOST);
        ObservedService {
            missed: missed.map(|event| event.instance).collect(),
            created_wall_ms: service.created_wall_ms,
            generation: service.generation,
            epoch: service.owner.map_or(0, |owner| owner.epoch),
            phase: service.status.map_or(0, |status| status.phase),
            instances: instances.collect(),
        }
    }
}

/// Addresses a request to a service.
pub fn keyed_request(service: &str, keyed: Request) -> KeyedRequest<Request> {
    KeyedRequest {
        key: service.to_owned(),
        request: keyed,
    }
}

/// Executes a request and classifies any error.
pub async fn perform(channel: Channel, keyed: &KeyedRequest<Request>) -> Result<Response, Outcome<()>> {
    let result = call(channel, keyed).await;
    match result {
        Err(status) if keyed.request == Request::GetStatus && status.code() == Code::NotFound => {
            Ok(Response::None)
        }
        result => result.map_err(|status| classify_status(&status)),
    }
}

/// Allows a change to abandon the only copy of some data. That data must still be retained.
fn forced<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert(proto::metadata::FORCE, MetadataValue::from_static("true"));
    request
}

async fn list_volumes(channel: Channel, request: v1::ServiceRequest) -> Result<Response, Status> {
    let listed = VolumesClient::new(channel).list(request).await?.into_inner();
    let volumes = listed.volumes.into_iter().map(|volume| Volume {
        id: volume.id,
        host: volume.host_name,
    });
    Ok(Response::Volumes(volumes.collect()))
}

fn volume_request(name: String, volume: &Volume) -> v1::VolumeRequest {
    v1::VolumeRequest {
        namespace: NAMESPACE.to_owned(),
        name,
        volume: volume.id.clone(),
        instance: 0,
    }
}

async fn call(channel: Channel, keyed: &KeyedRequest<Request>) -> Result<Response, Status> {
    let mut services = ServicesClient::new(channel.clone());
    let mut volumes = VolumesClient::new(channel.clone());
    let namespace = NAMESPACE.to_owned();
    let name = keyed.key.clone();
    let set_desired = |desired: v1::Desired| v1::WantServiceRequest {
        namespace: namespace.clone(),
        name: name.clone(),
        desired: desired.into(),
        ..v1::WantServiceRequest::default()
    };
    match &keyed.request {
        Request::GetStatus => {
            let view = services.get(v1::ServiceRequest { namespace, name }).await?;
            return Ok(Response::Status(ObservedService::from_view(view.into_inner())));
        }
        Request::Apply(version) => {
            let request = v1::ApplyServiceRequest {
                namespace,
                name,
                spec: Some(version.spec()),
                ..v1::ApplyServiceRequest::default()
            };
            services.apply(forced(request)).await.map(drop)?;
        }
        Request::Scale(instances) => {
            let request = v1::ScaleServiceRequest {
                namespace,
                name,
                instances: Some(*instances).filter(|instances| *instances > 0),
                session: None,
            };
            services.scale(forced(request)).await.map(drop)?;
        }
        Request::Restart(restarts) => {
            let request = v1::RestartServiceRequest {
                namespace,
                name,
                restarts: *restarts,
            };
            services.restart(forced(request)).await.map(drop)?;
        }
        Request::RollBack => {
            let request = v1::RollbackServiceRequest {
                namespace,
                name,
                version: 0,
                session: None,
            };
            services.rollback(forced(request)).await.map(drop)?;
        }
        Request::ListVolumes => return list_volumes(channel, v1::ServiceRequest { namespace, name }).await,
        Request::AttachVolume(volume) => volumes.attach(volume_request(name, volume)).await.map(drop)?,
        Request::DeleteVolume(volume) => volumes.delete(volume_request(name, volume)).await.map(drop)?,
        Request::Pause => services.want(set_desired(v1::Desired::Paused)).await.map(drop)?,
        Request::Resume => services.want(set_desired(v1::Desired::Running)).await.map(drop)?,
        Request::Delete => services.want(set_desired(v1::Desired::Deleted)).await.map(drop)?,
    }
    Ok(Response::Done)
}
