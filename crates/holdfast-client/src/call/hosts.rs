//! The administrative methods for `holdfast.v1.Agents`. The agents' own stream, `Attach`, is in module
//! `host`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, v1};
use holdfast_api::v1::agents_client::AgentsClient;

type Stub = AgentsClient<PinnedChannel>;

impl Client {
    /// Lists all registered hosts, whether their agents are attached or not. Read-only.
    pub async fn hosts(&self) -> Result<Vec<v1::Host>, Error> {
        let response = read!(self, "Agents.List", list, v1::ListHostsRequest {})?;
        Ok(response.hosts)
    }

    /// Starts or stops draining a host, and returns the host. A draining host receives no new instances, and
    /// its running instances are replaced on other hosts. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the host does not exist.
    #[doc(alias("drain_host", "undrain_host"))]
    pub async fn set_host_draining(&self, host: u64, draining: bool) -> Result<v1::Host, Error> {
        write!(self, "Agents.SetLeaving", set_leaving, |session| {
            v1::SetHostLeavingRequest {
                host,
                leaving: draining,
                session,
            }
        })
    }

    /// Stops the instances of one of a host's orphans, and erases its data if the request says so. Idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if the host reports no such orphan.
    pub async fn release_orphan(&self, request: v1::ReleaseOrphanRequest) -> Result<(), Error> {
        read!(self, "Agents.ReleaseOrphan", release_orphan, request).map(drop)
    }

    /// Permanently removes a host. Its instances are considered lost. Succeeds if the host does not exist.
    /// Deduplicated.
    pub async fn remove_host(&self, host: u64) -> Result<(), Error> {
        let response = write!(self, "Agents.Remove", remove, |session| v1::HostRequest {
            host,
            session
        });
        response.map(drop)
    }
}
