//! Records that the cluster has been created, so that no controller runs `init` again, and creates its keyring.
//!
//! The controllers mount the record, and cannot start before it exists. It says `pending` until one of them has been ready.

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use kube::api::PostParams;
use kubernetes::api::request;

use super::{Controllers, Maintainer, Result, read_secret, write_secret};

impl Maintainer {
    pub(super) async fn record_bootstrap(&self, controllers: &Controllers) -> Result {
        let api = Api::<ConfigMap>::namespaced(self.client.clone(), &self.installation.namespace);
        let name = &controllers.bootstrap;
        let stored = request(&format!("read ConfigMap {name}"), || api.get_opt(name)).await?;
        let mut record = stored.clone().unwrap_or_default();
        record.metadata.name = Some(name.clone());
        let data = record.data.get_or_insert_default();
        let keyring = &controllers.keyring;
        if !keyring.is_empty() && read_secret(&self.secrets, keyring).await?.is_none() {
            // A new one could read neither the secrets nor the backups.
            if data.contains_key("keyring") {
                return Err(format!("Secret {keyring} with the keyring is missing; restore it").into());
            }
            let line = keyring::Keyring::generate_line();
            write_secret(&self.secrets, keyring, Secret::default(), &[("keyring", &line)]).await?;
        }
        data.extend((!keyring.is_empty()).then(|| ("keyring".to_owned(), keyring.clone())));
        if data.get("state").is_none_or(|state| state != "done") {
            let (_, pods) = self.observe_controllers(controllers).await?;
            let exists = pods.iter().any(|pod| pod.ready_for.is_some());
            data.insert(
                "state".to_owned(),
                if exists { "done" } else { "pending" }.to_owned(),
            );
        }
        let options = PostParams::default();
        let operation = format!("write ConfigMap {name}");
        match stored {
            None => drop(request(&operation, || api.create(&options, &record)).await?),
            Some(stored) if stored != record => {
                drop(request(&operation, || api.replace(name, &options, &record)).await?)
            }
            Some(_) => {}
        }
        Ok(())
    }
}
