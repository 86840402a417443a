//! Gives a Kubernetes namespace a Holdfast namespace of the same name, and a token for it.

use holdfast_client::{NewNamespace, ignore_not_found, v1};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt};
use kubernetes::api::request;

use super::{Maintainer, Result, is_generated, read_secret, write_secret};
use crate::tenants::{LABEL, TOKEN, TOKEN_SECRET};

impl Maintainer {
    pub(super) async fn maintain_token(&self, tenant: &str) -> Result {
        let api = Api::namespaced(self.client.clone(), tenant);
        let stored = read_secret(&api, TOKEN_SECRET).await?;
        if stored
            .as_ref()
            .is_some_and(|secret| !is_generated(secret) || !self.is_due(secret))
        {
            return Ok(());
        }
        let namespaces = Api::<Namespace>::all(self.client.clone());
        let found = request(&format!("read namespace {tenant}"), || namespaces.get_opt(tenant)).await?;
        if found.is_none_or(|namespace| namespace.metadata.deletion_timestamp.is_some()) {
            return Ok(());
        }
        let holdfast = self.holdfast()?;
        let site = &self.installation.site;
        let allowances = ignore_not_found(holdfast.allowances(tenant).await)?;
        if allowances.is_none() {
            holdfast
                .put_namespace(NewNamespace {
                    create_only: true,
                    ..NewNamespace::named(tenant)
                })
                .await?;
        }
        // Services that exist may be in other sites.
        let mut allowances = allowances.unwrap_or_default();
        if stored.is_none() && allowances.sites.is_empty() && holdfast.services(tenant).await?.is_empty() {
            allowances.sites.push(site.clone());
            holdfast.set_allowances(tenant, allowances).await?;
        }
        let token = holdfast.create_token(v1::CreateTokenRequest {
            name: format!("kubernetes.{tenant}"),
            ttl_ms: self.lifetime().as_millis() as u64,
            role: "operator".to_owned(),
            namespace: tenant.to_owned(),
        });
        let token = token.await?;
        let mut secret = stored.unwrap_or_default();
        secret.labels_mut().insert(LABEL.to_owned(), TOKEN.to_owned());
        self.schedule_renewal(&mut secret);
        let written = write_secret(
            &api,
            TOKEN_SECRET,
            secret,
            &[("token", &token.secret), ("namespace", tenant)],
        )
        .await;
        if written.is_err() {
            // Each attempt would leave one behind.
            holdfast.revoke_token(&token.token.unwrap_or_default().id).await?;
        }
        written.map(drop)
    }
}
