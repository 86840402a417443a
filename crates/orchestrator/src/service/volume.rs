//! The `Volumes` gRPC service, and the check that a host drain abandons no data.

use std::collections::BTreeSet;

use machine::outcome::RefusalKind;
use node::rpc::RpcResult;
use node::{KeySpace, ServerError};
use proto::v1;
use proto::v1::volumes_server::Volumes;
use service_machine::command::{AttachVolume, SetInstanceIntent};
use service_machine::safety::{SafetyCheck, last_copy};
use service_machine::{
    Change, Instance, InstanceIntent, ServiceCommand, ServiceRecords, VolumeId, instance_name,
};
use tonic::{Request, Response};

use super::listing::{self, Completeness};
use super::safety::Force;
use super::{Service, refused, safety_check, view};
use crate::service_name;

/// The instances on these hosts that have the only copy of their data.
pub(super) fn only_copies<'a>(
    records: &'a ServiceRecords,
    hosts: &'a [u64],
) -> impl Iterator<Item = &'a Instance> {
    records.instances.iter().filter(|instance| {
        let spec = records.part(records.service.version, &instance.component);
        // A drain waits for a primary by itself, so the group's record does not matter.
        let is_last_copy = |spec| last_copy(instance, spec, None, &records.instances).is_some();
        hosts.contains(&instance.host) && instance.holds_ordinal() && spec.is_some_and(is_last_copy)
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
        let command = ServiceCommand {
            check: service.attachment_check(&records)?,
            ..Change::AttachVolume(AttachVolume { volume, instance }).into()
        };
        service.change(&request.namespace, &request.name, command).await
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

    /// The check with which the state machine finds out whether a primary would overwrite an attached volume.
    fn attachment_check(&self, records: &ServiceRecords) -> Result<Option<SafetyCheck>, ServerError> {
        let Some(check) = safety_check(&self.core) else {
            if records.groups.is_empty() || self.force.everything {
                return Ok(None);
            }
            let text = "a primary may overwrite the volume, which cannot be checked until all controllers are upgraded; \
                        pass --force to proceed";
            return Err(refused(RefusalKind::Stale, text.to_owned()));
        };
        let map = self.core.map();
        let hosts = records.instances.iter().map(|instance| instance.host);
        let removed: BTreeSet<u64> = hosts
            .filter(|host| *host != 0 && map.host(*host).is_none())
            .collect();
        Ok(Some(SafetyCheck {
            removed_hosts: removed.into_iter().collect(),
            ..check
        }))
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
    /// request accepts that.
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
        let describe = |(space, instance): &(KeySpace, Instance)| {
            let name = instance_name(instance);
            format!(
                "{name} of service {} has the only copy of its data, and would be replaced by an empty instance",
                space.name
            )
        };
        let hazards: Vec<String> = found.iter().map(describe).collect();
        self.force.require(|check| check.refusal(&hazards, true))?;
        Ok(found)
    }

    /// Marks the instances that [`Service::abandoned_by_drain`] has returned for replacement.
    pub(crate) async fn replace_instances(
        &self,
        instances: Vec<(KeySpace, Instance)>,
    ) -> Result<(), ServerError> {
        let accepted = Service {
            force: Force::EVERYTHING,
            ..self.clone()
        };
        for (space, instance) in instances {
            let change = Change::Instance(SetInstanceIntent {
                instance: instance.id,
                intent: InstanceIntent::Gone.into(),
            });
            accepted.write_in(&space, change, None).await?;
        }
        Ok(())
    }
}
