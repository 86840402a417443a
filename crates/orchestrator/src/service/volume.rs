//! The `Volumes` gRPC service, and the check that a host drain abandons no data.

use machine::outcome::RefusalKind;
use node::rpc::RpcResult;
use node::{KeySpace, ServerError};
use proto::v1;
use proto::v1::volumes_server::Volumes;
use service_machine::command::{AttachVolume, SetInstanceIntent};
use service_machine::{Change, GroupId, Instance, InstanceIntent, ServiceRecords, VolumeId, instance_name};
use tonic::{Request, Response};

use super::listing::{self, Completeness};
use super::{Service, refused, view};
use crate::service_name;

/// The instances on these hosts that have the only copy of their data.
pub(super) fn only_copies<'a>(
    records: &'a ServiceRecords,
    hosts: &'a [u64],
) -> impl Iterator<Item = &'a Instance> {
    records.instances.iter().filter(|instance| {
        let spec = records.part(records.service.version, &instance.component);
        hosts.contains(&instance.host)
            && instance.holds_ordinal()
            && spec.is_some_and(|spec| instance.has_only_copy(spec, &records.instances))
    })
}

#[tonic::async_trait]
impl Volumes for Service {
    async fn list(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ListVolumesResponse> {
        let (spaces, completeness) = self.select_services(&request).await?;
        let read = |space: KeySpace| async move {
            let records = view::read_records(&self.core, &space).await?;
            Ok(self.volumes(&space, &records))
        };
        let listing = listing::list(&self.core, spaces, completeness, read).await?;
        Ok(Response::new(v1::ListVolumesResponse {
            volumes: listing.items,
            unavailable: listing.unavailable,
        }))
    }

    async fn attach(&self, request: Request<v1::VolumeRequest>) -> RpcResult<v1::ServiceResponse> {
        let service = self.for_request(&request);
        let request = request.into_inner();
        let volume = parse_id(&request.volume)?;
        let mut instance = request.instance;
        let space = self.space(&request.namespace, &request.name).await?;
        let records = view::read_records(&self.core, &space).await?;
        let holders = records.instances.iter().filter(|other| other.holds_ordinal());
        // A drain or a surge changes the ordinal of a single instance, which is still the obvious target.
        if let (0, [only]) = (instance, &holders.take(2).collect::<Vec<_>>()[..]) {
            instance = only.id;
        }
        service.check_overwrite(&records, volume, instance)?;
        let change = Change::AttachVolume(AttachVolume { volume, instance });
        self.change(&request.namespace, &request.name, change).await
    }

    async fn delete(&self, request: Request<v1::VolumeRequest>) -> RpcResult<v1::ServiceResponse> {
        let request = request.into_inner();
        let change = Change::DeleteVolume(parse_id(&request.volume)?);
        self.change(&request.namespace, &request.name, change).await
    }
}

fn parse_id(text: &str) -> Result<VolumeId, ServerError> {
    VolumeId::parse(text).ok_or_else(|| ServerError::Invalid {
        text: format!(
            "invalid volume id {text:?}: expected HOST-INSTANCE, as `holdfast volume list` shows it"
        ),
    })
}

impl Service {
    /// Reads each service and concatenates what `select` finds in it. Fails if one is unavailable.
    pub(super) async fn collect<T: Send>(
        &self,
        spaces: Vec<KeySpace>,
        select: impl Fn(&KeySpace, &ServiceRecords) -> Vec<T> + Sync,
    ) -> Result<Vec<T>, ServerError> {
        let select = &select;
        let read = |space: KeySpace| async move {
            let records = view::read_records(&self.core, &space).await?;
            Ok(select(&space, &records))
        };
        let listing = listing::list(&self.core, spaces, Completeness::Complete, read).await?;
        Ok(listing.items)
    }

    /// Rejects an attachment after which a primary would overwrite the volume, unless it is forced.
    fn check_overwrite(
        &self,
        records: &ServiceRecords,
        id: VolumeId,
        instance: u64,
    ) -> Result<(), ServerError> {
        let mut volumes = records.volumes.iter();
        let Some(volume) = volumes.find(|volume| volume.id == id && !volume.released && !self.force) else {
            return Ok(());
        };
        let own = GroupId {
            component: volume.component.clone(),
            shard: volume.shard,
        };
        let group = records.instance(instance).map_or(own, Instance::group_id);
        // A primary that has failed counts too, because it may return until its host is removed.
        let has_primary = records
            .groups
            .get(&group)
            .and_then(|group| records.instance(group.replication.primary))
            .is_some_and(|primary| self.core.map().host(primary.host).is_some());
        if !has_primary {
            return Ok(());
        }
        let text = format!(
            "an instance with volume {id} would join {group} as a replica, and the primary's data would overwrite \
             the volume; copy what you need from its directory, then pass --force"
        );
        Err(refused(RefusalKind::Stale, text))
    }

    fn volumes(&self, space: &KeySpace, records: &ServiceRecords) -> Vec<v1::Volume> {
        let map = self.core.map();
        let (namespace, service) = service_name(space);
        let volume = |id: VolumeId, state: &str| {
            let report = self.services.hosts.report(id.host, space.id.0);
            let host = map.host(id.host);
            v1::Volume {
                id: id.to_string(),
                namespace: namespace.to_owned(),
                service: service.to_owned(),
                host: id.host,
                host_name: host.map(|host| host.name.clone()).unwrap_or_default(),
                bytes: report
                    .and_then(|report| Some(report.directories.get(&id.directory)?.bytes))
                    .unwrap_or(0),
                state: state.to_owned(),
                ..v1::Volume::default()
            }
        };
        let attached = records.instances.iter().filter_map(|instance| {
            Some(v1::Volume {
                component: instance.component.clone(),
                shard: instance.shard,
                ordinal: instance.ordinal,
                instance: instance.id,
                ..volume(instance.volume_id()?, "attached")
            })
        });
        let now_ms = view::now_ms(&self.core, space);
        let wall_ms = self.core.env().clock.wall_ms();
        let unattached = records.volumes.iter().map(|record| {
            let expires_ms = records
                .spec()
                .and_then(|spec| record.expires_ms(spec))
                .filter(|_| !record.released);
            v1::Volume {
                component: record.component.clone(),
                shard: record.shard,
                ordinal: record.ordinal,
                expires_wall_ms: expires_ms.map_or(0, |at_ms| {
                    wall_ms.saturating_add(at_ms.saturating_sub(now_ms.max(record.written_ms)))
                }),
                ..volume(record.id, if record.released { "released" } else { "retained" })
            }
        });
        attached.chain(unattached).collect()
    }

    /// Returns the instances on these hosts that have the only copy of their data. Fails if there are any, unless the
    /// request is forced.
    pub(crate) async fn abandoned_by_drain(
        &self,
        hosts: &[u64],
    ) -> Result<Vec<(KeySpace, Instance)>, ServerError> {
        let select = |space: &KeySpace, records: &ServiceRecords| {
            only_copies(records, hosts)
                .map(|instance| (space.clone(), instance.clone()))
                .collect()
        };
        let found = self
            .collect(view::service_spaces(&self.core, "").await?, select)
            .await?;
        match found.first().filter(|_| !self.force) {
            Some((space, instance)) => {
                let text = format!(
                    "{} of service {} has the only copy of its data on {}; pass --force to replace it with \
                     an empty instance and leave the data behind as a retained volume (instances affected: {})",
                    instance_name(instance),
                    space.name,
                    if hosts.len() == 1 {
                        "this host"
                    } else {
                        "these hosts"
                    },
                    found.len()
                );
                Err(refused(RefusalKind::Stale, text))
            }
            None => Ok(found),
        }
    }

    /// Marks instances for replacement.
    pub(crate) async fn replace_instances(
        &self,
        instances: Vec<(KeySpace, Instance)>,
    ) -> Result<(), ServerError> {
        for (space, instance) in instances {
            let change = Change::Instance(SetInstanceIntent {
                instance: instance.id,
                intent: InstanceIntent::Gone.into(),
            });
            self.write_in(&space, change, None).await?;
        }
        Ok(())
    }
}
