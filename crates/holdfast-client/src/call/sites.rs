//! The methods for `holdfast.v1.Sites` and `holdfast.v1.Scheduling`.

use crate::error::Error;
use crate::pinning::PinnedChannel;
use crate::{Client, ServiceName, v1};

type Stub = v1::sites_client::SitesClient<PinnedChannel>;

impl Client {
    /// Creates a site, or replaces its labels, weight and capacity. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` for an invalid name or label.
    pub async fn put_site(&self, request: v1::PutSiteRequest) -> Result<v1::SiteInfo, Error> {
        write_with_metadata!(self, "Sites.Put", put, request)
    }

    /// Lists the sites, with their status as the serving node observes it. Read-only.
    pub async fn sites(&self) -> Result<Vec<v1::SiteInfo>, Error> {
        Ok(read!(self, "Sites.List", list, v1::ListSitesRequest {})?.sites)
    }

    /// Starts or stops draining all hosts of a site, and returns the site. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the site does not exist; `Refused` if the guard denies the drain, or if it would abandon
    /// the only copy of some data (see [`Client::forced`]).
    #[doc(alias("drain_site", "undrain_site"))]
    pub async fn set_site_draining(&self, name: &str, draining: bool) -> Result<v1::SiteInfo, Error> {
        let message = v1::SetSiteDrainingRequest {
            name: name.to_owned(),
            draining,
        };
        write_with_metadata!(self, "Sites.SetDraining", set_draining, message)
    }

    /// Removes a site. Its hosts stay registered. Deduplicated.
    ///
    /// # Errors
    ///
    /// `NotFound` if the site does not exist; `Refused` while it has instances.
    pub async fn remove_site(&self, name: &str) -> Result<(), Error> {
        let message = v1::RemoveSiteRequest {
            name: name.to_owned(),
        };
        write_with_metadata!(self, "Sites.Remove", remove, message).map(drop)
    }

    /// Replaces what a namespace's services may use. Idempotent.
    ///
    /// # Errors
    ///
    /// `NotFound` if the namespace does not exist; `Invalid` for an invalid pattern.
    pub async fn set_allowances(
        &self,
        namespace: &str,
        allowances: v1::Allowances,
    ) -> Result<v1::Allowances, Error> {
        let message = v1::NamespaceAllowances {
            namespace: namespace.to_owned(),
            allowances: Some(allowances),
        };
        Ok(read!(self, "Sites.SetAllowances", set_allowances, message)?
            .allowances
            .unwrap_or_default())
    }

    /// Returns what a namespace's services may use. Read-only.
    pub async fn allowances(&self, namespace: &str) -> Result<v1::Allowances, Error> {
        let message = v1::GetAllowancesRequest {
            namespace: namespace.to_owned(),
        };
        Ok(read!(self, "Sites.GetAllowances", get_allowances, message)?
            .allowances
            .unwrap_or_default())
    }

    /// Explains why an instance is on its host, or why it is pending. `None` selects up to 100 instances,
    /// pending ones first. Read-only.
    pub async fn explain(
        &self,
        service: &ServiceName,
        instance: Option<u64>,
    ) -> Result<Vec<v1::Explanation>, Error> {
        type Stub = v1::scheduling_client::SchedulingClient<PinnedChannel>;
        let message = v1::ExplainRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            instance: instance.unwrap_or(0),
        };
        Ok(read!(self, "Scheduling.Explain", explain, message)?.instances)
    }

    /// Returns the instances that are pending for lack of a host, and the hosts that are idle, in all namespaces.
    /// Read-only.
    ///
    /// # Errors
    ///
    /// Fails if any service cannot be read. The result is never partial.
    pub async fn capacity(&self) -> Result<v1::CapacityResponse, Error> {
        type Stub = v1::scheduling_client::SchedulingClient<PinnedChannel>;
        read!(self, "Scheduling.Capacity", capacity, v1::CapacityRequest {})
    }

    /// Proposes moves off overloaded hosts and, unless it is a dry run, starts a change plan in each affected
    /// service. Deduplicated.
    ///
    /// # Errors
    ///
    /// `Invalid` for a threshold above 100 or more than 256 moves; `Refused` if the guard denies it.
    pub async fn rebalance(&self, request: v1::RebalanceRequest) -> Result<v1::RebalanceResponse, Error> {
        type Stub = v1::scheduling_client::SchedulingClient<PinnedChannel>;
        if request.dry_run {
            return read!(self, "Scheduling.Rebalance", rebalance, request);
        }
        write_with_metadata!(self, "Scheduling.Rebalance", rebalance, request)
    }
}
