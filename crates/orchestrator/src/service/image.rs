//! Resolves the images of a specification to digests when it is applied, so that one version is the same code on every host.
//!
//! Controllers may be unable to reach a registry, and know nothing of the engines' mirrors and certificates. So they ask an agent.

use auth::secrets::{SecretId, Vault};
use proto::v1;
use proto::v1::host_query::What;
use service_machine::Spec;
use service_machine::container::ResolvedImage;
use service_machine::safety::CHECKS_EVERY_CHANGE;

use super::Service;

impl Service {
    /// Sets each launch's `resolved_image`, and returns a warning for each that has no answer.
    pub(super) async fn resolve_images(
        &self,
        namespace: &str,
        spec: &mut Spec,
        desired: Option<&Spec>,
    ) -> Vec<String> {
        if spec.components.is_empty() {
            return Vec::from_iter(self.resolve_image(namespace, spec, desired).await);
        }
        let parts = spec.components.iter_mut().map(|component| {
            let old = desired.and_then(|desired| desired.part(&component.name));
            self.resolve_image(namespace, &mut component.spec, old)
        });
        let warnings = futures::future::join_all(parts.collect::<Vec<_>>()).await;
        warnings.into_iter().flatten().collect()
    }

    async fn resolve_image(&self, namespace: &str, part: &mut Spec, old: Option<&Spec>) -> Option<String> {
        let kept_data = old.is_some_and(|old| old.volume.is_some());
        let old = old.map(|old| &old.launch);
        let Some(image) = part.launch.image().map(str::to_owned) else {
            part.launch.resolved_image = None;
            return None;
        };
        let same_image = old.filter(|old| old.image() == Some(&image));
        // A task and a recipe have said what they keep.
        let keeps_no_data = part.volume.is_none() && part.task.is_none() && part.launch.origin.is_none();
        // A client that edits a stored specification, or restores one, keeps its code. So does a service from an earlier release.
        let is_carried_over = old.is_some_and(|old| old.resolved_image == part.launch.resolved_image);
        if let Some(given) = &mut part.launch.resolved_image {
            given.refuses_volumes &= keeps_no_data;
        }
        let is_given = part.launch.resolved_image.is_some() && (same_image.is_some() || !is_carried_over);
        if is_given || old == Some(&part.launch) {
            return None;
        }
        let found = if image.contains('@') {
            Ok(String::new())
        } else {
            self.look_up(namespace, &image, part).await
        };
        let known = same_image
            .and_then(|old| old.resolved_image.clone())
            .unwrap_or_default();
        let warning = found.as_ref().err().map(|error| match known.digest.as_str() {
            "" => format!("cannot resolve image {image}, so hosts may run different ones: {error}"),
            _ => format!("cannot resolve image {image}, so it keeps its digest: {error}"),
        });
        // An image that was accepted without this check keeps running, so that applying its file again replaces nothing.
        let is_exempt = !kept_data && same_image.is_some_and(|old| !old.refuses_volumes());
        let is_checked = !is_exempt && self.core.map().version() >= CHECKS_EVERY_CHANGE;
        part.launch.resolved_image = Some(ResolvedImage {
            digest: found.unwrap_or(known.digest),
            refuses_volumes: keeps_no_data && is_checked,
        });
        warning
    }

    /// Asks a host on which the image could run.
    async fn look_up(&self, namespace: &str, image: &str, part: &Spec) -> Result<String, String> {
        let driver = &part.launch.driver;
        let map = self.core.map();
        let hosts = self.services.hosts.observe(&map, 0).into_map();
        let allowances = map.allowances(namespace).cloned().unwrap_or_default();
        let mut suitable = hosts.into_iter().filter(|(_, host)| {
            let mut labels = part.placement.labels.iter();
            host.drivers.contains(driver)
                && !host.driver_errors.contains_key(driver)
                && host.silent_ms == 0
                && allowances.allows_site(host.site_name())
                && labels.all(|(name, value)| host.labels.get(name) == Some(value))
        });
        let found = suitable.find_map(|(id, host)| Some((self.attached_host(id).ok()?, host.name)));
        let (connection, host) = found.ok_or("no suitable host with Docker is attached")?;
        let query = v1::ImageQuery {
            image: image.to_owned(),
            credentials: self
                .credentials(namespace, part)
                .await
                .map_err(|status| status.message().to_owned())?,
        };
        let answer = connection.query(What::Image(query)).await;
        match answer.ok_or_else(|| format!("host {host} has had no response from the registry"))? {
            answer if answer.error.is_empty() => Ok(answer.digest),
            answer => Err(answer.error),
        }
    }

    async fn credentials(&self, namespace: &str, part: &Spec) -> Result<Vec<u8>, tonic::Status> {
        let Some(secret) = part.launch.registry_secret() else {
            return Ok(Vec::new());
        };
        let id = SecretId(self.namespace_id(namespace).await?, &secret.name);
        Vault::load(&self.store).await?.open(id, secret.version)
    }
}
