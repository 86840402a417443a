//! The methods for `holdfast.v1.Instances`. `Services.Get` lists the instances.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};
use holdfast_api::v1::instances_client::InstancesClient;

type Stub = InstancesClient<PinnedChannel>;

impl Client {
    /// Sets the desired state of one instance. `Offline` stops it and keeps its data. `Same` brings an
    /// offline or failed instance back online. `Gone` removes it, so that a new one replaces it, and retains
    /// its volume. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Refused` if the instance is already being removed and the request would keep it.
    #[doc(alias("stop_instance", "start_instance", "replace_instance"))]
    pub async fn set_instance_state(
        &self,
        service: &ServiceName,
        instance: u64,
        desired: v1::Wish,
    ) -> Result<v1::ServiceResponse, Error> {
        write!(self, "Instances.Want", want, |session| v1::WantInstanceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            instance,
            wish: desired.into(),
            session,
        })
    }

    /// Removes an instance without replacing it, and retains its volume. The response's `id` is the new
    /// desired instance count. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Refused` if an autoscaled service is at its minimum, or if the instance is already being replaced.
    pub async fn remove_instance(
        &self,
        service: &ServiceName,
        instance: u64,
    ) -> Result<v1::ServiceResponse, Error> {
        write!(self, "Instances.Remove", remove, |session| {
            v1::RemoveInstanceRequest {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                instance,
                session,
            }
        })
    }

    /// Reads up to 256 KiB of an instance's log from its host, starting at the byte offset `from`. `None`
    /// reads the tail. To follow the log, continue at the response's `from` plus the length of its `text`.
    /// Read-only.
    ///
    /// # Errors
    ///
    /// `NotFound` if no host attached to the serving node has the instance.
    pub async fn read_log(
        &self,
        service: &ServiceName,
        instance: u64,
        from: Option<u64>,
    ) -> Result<v1::LogPiece, Error> {
        let message = v1::ReadLogRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            instance,
            from,
        };
        read!(self, "Instances.ReadLog", read_log, message)
    }
}
