//! The `Sites` gRPC service.

use machine::outcome::RefusalKind;
use machine::record::meta::{Change, Host, RemoveSite, SetAllowances, SetSiteDraining, Site};
use node::rpc::{RpcResult, into_rpc_result};
use node::{KeySpace, ServerError};
use planner::services::is_cut_off;
use proto::v1;
use proto::v1::sites_server::Sites;
use service_machine::{Instance, InstanceState, ServiceRecords};
use tonic::{Request, Response};

use super::write::request_session;
use super::{Service, namespace_or_default, refused, view};
use crate::reconciler::wire::transcode;

#[tonic::async_trait]
impl Sites for Service {
    async fn put(&self, request: Request<v1::PutSiteRequest>) -> RpcResult<v1::SiteInfo> {
        let request = request.into_inner();
        let site = Site {
            name: request.name.clone(),
            labels: request.labels,
            weight: request.weight,
            capacity: request.capacity,
            draining: false,
        };
        self.change_site(Change::PutSite(site)).await?;
        into_rpc_result(self.site_info(&request.name))
    }

    async fn list(&self, _: Request<v1::ListSitesRequest>) -> RpcResult<v1::ListSitesResponse> {
        self.core.read_map().await?;
        let map = self.core.map();
        let sites = map.sites.iter().map(|site| self.describe_site(site, &map.hosts));
        Ok(Response::new(v1::ListSitesResponse {
            sites: sites.collect(),
        }))
    }

    async fn set_draining(&self, request: Request<v1::SetSiteDrainingRequest>) -> RpcResult<v1::SiteInfo> {
        let api = self.for_request(&request);
        let request = request.into_inner();
        let name = request.name.clone();
        let draining = request.draining;
        let mut abandoned = Vec::new();
        if draining {
            let hosts = api.site_hosts(&name).await?;
            api.check_drain(&hosts).await?;
            abandoned = api.abandoned_by_drain(&hosts).await?;
        }
        api.change_site(Change::SetSiteDraining(SetSiteDraining { name, draining }))
            .await?;
        api.replace_instances(abandoned).await?;
        into_rpc_result(self.site_info(&request.name))
    }

    async fn remove(&self, request: Request<v1::RemoveSiteRequest>) -> RpcResult<v1::RemoveSiteResponse> {
        let name = request.into_inner().name;
        self.check_site_is_empty(&name).await?;
        self.change_site(Change::RemoveSite(RemoveSite { name })).await?;
        Ok(Response::new(v1::RemoveSiteResponse {}))
    }

    async fn set_allowances(
        &self,
        request: Request<v1::NamespaceAllowances>,
    ) -> RpcResult<v1::NamespaceAllowances> {
        let request = request.into_inner();
        let namespace = namespace_or_default(&request.namespace);
        let change = Change::SetAllowances(Box::new(SetAllowances {
            namespace: namespace.to_owned(),
            allowances: request.allowances.as_ref().map(transcode).unwrap_or_default(),
        }));
        self.meta().change(change, None).await?;
        self.allowances(namespace).await.map(Response::new)
    }

    async fn get_allowances(
        &self,
        request: Request<v1::GetAllowancesRequest>,
    ) -> RpcResult<v1::NamespaceAllowances> {
        let namespace = namespace_or_default(&request.get_ref().namespace);
        self.allowances(namespace).await.map(Response::new)
    }
}

impl Service {
    async fn change_site(&self, change: Change) -> Result<(), ServerError> {
        self.meta().change(change, request_session(None)?).await.map(drop)
    }

    /// The ids of a site's hosts. A site that is not registered has none.
    async fn site_hosts(&self, name: &str) -> Result<Vec<u64>, ServerError> {
        self.core.read_map().await?;
        let map = self.core.map();
        let hosts = map
            .hosts
            .iter()
            .filter(|host| host.site() == name && map.site(name).is_some());
        Ok(hosts.map(|host| host.id).collect())
    }

    async fn check_site_is_empty(&self, name: &str) -> Result<(), ServerError> {
        let hosts = self.site_hosts(name).await?;
        if hosts.is_empty() {
            return Ok(());
        }
        // The record of a replaced instance stays for as long as its host is away.
        let is_present = |instance: &&Instance| {
            hosts.contains(&instance.host)
                && (instance.holds_ordinal() || instance.state() != InstanceState::Lost)
        };
        let select = |space: &KeySpace, records: &ServiceRecords| {
            let present = records.instances.iter().filter(is_present);
            present.map(|_| space.name.clone()).collect::<Vec<_>>()
        };
        let found = self
            .collect(view::service_spaces(&self.core, "").await?, select)
            .await?;
        let Some(service) = found.first() else {
            return Ok(());
        };
        let text = format!(
            "site {name} still has instances ({} in total, including some of service {service}); run `holdfast site \
             drain {name}` first",
            found.len()
        );
        Err(refused(RefusalKind::Stale, text))
    }

    fn site_info(&self, name: &str) -> Result<v1::SiteInfo, ServerError> {
        let map = self.core.map();
        let site = map.site(name).ok_or_else(|| ServerError::Unavailable {
            text: format!("site {name} was removed concurrently"),
        })?;
        Ok(self.describe_site(site, &map.hosts))
    }

    fn describe_site(&self, site: &Site, hosts: &[Host]) -> v1::SiteInfo {
        let members = hosts.iter().filter(|host| host.site() == site.name);
        let is_cut_off = is_cut_off(
            members
                .clone()
                .map(|host| (host, !self.services.hosts.describe(host).reachable))
                .filter(|(host, is_absent)| !(host.leaving && *is_absent))
                .map(|(host, is_absent)| (&host.labels, is_absent)),
        );
        let mut hosts: Vec<v1::SiteHost> = members.map(|host| self.services.hosts.describe(host)).collect();
        hosts.sort_by(|a, b| a.name.cmp(&b.name));
        let state = match hosts.iter().filter(|host| !host.reachable).count() {
            _ if hosts.is_empty() => "empty",
            0 => "ready",
            _ if is_cut_off => "unreachable",
            _ => "degraded",
        };
        v1::SiteInfo {
            name: site.name.clone(),
            labels: site.labels.clone(),
            weight: site.weight,
            capacity: site.capacity,
            draining: site.draining,
            state: state.to_owned(),
            status_age_ms: hosts.iter().filter_map(|host| host.status_age_ms).min(),
            instances: hosts.iter().map(|host| host.instances).sum(),
            hosts,
        }
    }
}
