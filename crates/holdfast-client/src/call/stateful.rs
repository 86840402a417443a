//! The methods for `holdfast.v1.Volumes`, `holdfast.v1.Rollouts` and `holdfast.v1.Groups`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::stream::ResponseStream;
use crate::stream::services::EndpointsWatch;
use crate::{Client, EndpointStream, ServiceName, v1};
use holdfast_api::v1::groups_client::GroupsClient;
use holdfast_api::v1::rollouts_client::RolloutsClient;
use holdfast_api::v1::volumes_client::VolumesClient;

/// Selects endpoints for [`Client::watch_group_endpoints`]. The default matches all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointFilter {
    /// The name of a component. Empty matches all.
    pub component: String,
    /// The number of a shard. `None` matches all.
    pub shard: Option<u32>,
    /// `primary` or `replica`. Empty matches all.
    pub role: String,
}

fn volume_request(service: &ServiceName, volume: &str, instance: Option<u64>) -> v1::VolumeRequest {
    v1::VolumeRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        volume: volume.to_owned(),
        instance: instance.unwrap_or(0),
    }
}

fn group_request(service: &ServiceName, component: &str, shard: u32) -> v1::GroupRequest {
    v1::GroupRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        component: component.to_owned(),
        shard,
    }
}

impl Client {
    /// Lists the volumes of a service, or of all services if `service` is `None`. Read-only.
    pub async fn volumes(&self, service: Option<&ServiceName>) -> Result<Vec<v1::Volume>, Error> {
        type Stub = VolumesClient<PinnedChannel>;
        let message = service.map(ServiceName::to_request).unwrap_or_default();
        Ok(read!(self, "Volumes.List", list, message)?.volumes)
    }

    /// Like [`Client::volumes`], but a listing of several services names those that are unavailable instead of failing.
    pub async fn available_volumes(
        &self,
        service: Option<&ServiceName>,
    ) -> Result<v1::ListVolumesResponse, Error> {
        type Stub = VolumesClient<PinnedChannel>;
        let message = service.map(ServiceName::to_request).unwrap_or_default();
        list_available!(self, "Volumes.List", message)
    }

    /// Replaces an instance by one that uses a retained volume, on that volume's host. `None` selects the
    /// instance with the volume's ordinal. The response's `id` is the new instance, and the replaced
    /// instance's volume is retained. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` unless the volume is retained; `Refused` if there is no instance to replace, or if the
    /// group's primary would overwrite the volume and the client is not [`Client::forced`].
    pub async fn attach_volume(
        &self,
        service: &ServiceName,
        volume: &str,
        instance: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        type Stub = VolumesClient<PinnedChannel>;
        let message = volume_request(service, volume, instance);
        write_with_metadata!(self, "Volumes.Attach", attach, message)
    }

    /// Permanently erases a retained volume, as soon as its host is reachable. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such volume; `Refused` if an instance uses it.
    pub async fn delete_volume(
        &self,
        service: &ServiceName,
        volume: &str,
    ) -> Result<v1::ServiceResponse, Error> {
        type Stub = VolumesClient<PinnedChannel>;
        let message = volume_request(service, volume, None);
        write_with_metadata!(self, "Volumes.Delete", delete, message)
    }

    /// Lets a canary update continue with the remaining instances. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Refused` if no update is waiting for a promotion.
    pub async fn promote_service(&self, service: &ServiceName) -> Result<v1::ServiceResponse, Error> {
        type Stub = RolloutsClient<PinnedChannel>;
        write_with_metadata!(self, "Rollouts.Promote", promote, service.to_request())
    }

    /// Returns the groups of a service with their roles, hooks and recent changes of primary. A group is one
    /// shard of one component, so the list is empty for a service without components. Read-only.
    pub async fn topology(&self, service: &ServiceName) -> Result<Vec<v1::GroupInfo>, Error> {
        type Stub = GroupsClient<PinnedChannel>;
        Ok(read!(self, "Groups.Topology", topology, service.to_request())?.groups)
    }

    /// Requests that the instance `to`, or else the most advanced replica, becomes a group's primary. The
    /// response's `id` is the group's current term; the outcome appears in [`Client::topology`] as a change
    /// with a later one. Deduplicated.
    ///
    /// On a client from [`Client::forced`], it promotes `to` in a group whose failover is blocked, although
    /// acknowledged writes may be lost. That change has the current term.
    ///
    /// # Errors
    ///
    /// `NotFound` for an unknown group or instance; `Refused` if the group has no roles or no suitable
    /// replica, or is already changing its primary.
    pub async fn switchover(
        &self,
        service: &ServiceName,
        component: &str,
        shard: u32,
        to: Option<u64>,
    ) -> Result<v1::ServiceResponse, Error> {
        type Stub = GroupsClient<PinnedChannel>;
        let message = v1::SwitchoverRequest {
            group: Some(group_request(service, component, shard)),
            to: to.unwrap_or(0),
            force: self.force.as_deref() == Some(crate::FORCE_EVERYTHING),
        };
        write_with_metadata!(self, "Groups.Switchover", switchover, message)
    }

    /// Treats a group's pending lifecycle hook as successful. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` for an unknown group; `Refused` if no hook is pending, or if it is a `dump`.
    pub async fn skip_hook(
        &self,
        service: &ServiceName,
        component: &str,
        shard: u32,
    ) -> Result<v1::ServiceResponse, Error> {
        type Stub = GroupsClient<PinnedChannel>;
        let message = group_request(service, component, shard);
        write_with_metadata!(self, "Groups.SkipHook", skip_hook, message)
    }

    /// Starts or ends maintenance mode, which suspends a service's failovers. Idempotent.
    ///
    /// # Errors
    ///
    /// `Refused` if Holdfast elects no primary in the service.
    pub async fn set_maintenance(
        &self,
        service: &ServiceName,
        enabled: bool,
    ) -> Result<v1::ServiceResponse, Error> {
        type Stub = GroupsClient<PinnedChannel>;
        let message = v1::MaintenanceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            enabled,
        };
        write_with_metadata!(self, "Groups.SetMaintenance", set_maintenance, message)
    }

    /// Like [`Client::watch_endpoints`], for the endpoints that match `filter`. An endpoint that stops
    /// matching is listed as removed. Read-only.
    pub async fn watch_group_endpoints(
        &self,
        service: &ServiceName,
        filter: EndpointFilter,
    ) -> Result<EndpointStream, Error> {
        ResponseStream::start(self.clone(), EndpointsWatch::new(service, Some(filter))).await
    }
}
