//! The `holdfast.v1.Secrets` gRPC service, and the checks of the secrets that a specification refers to.
//!
//! Secrets and services are in different partitions, so no transaction covers both. A service that is applied while
//! its secret is being deleted gets instances that fail with that reason, until the secret is set again.

use std::collections::{BTreeMap, BTreeSet};

use auth::Denial;
use auth::records::SecretVersion;
use auth::secrets::{SecretId, Vault};
use auth::workloads::AUTHORITY_SECRET;
use futures::{StreamExt, TryStreamExt};
use machine::outcome::RefusalKind;
use node::rpc::RpcResult;
use node::{KeySpace, ServerError, request};
use proto::v1;
use service_machine::command::{Apply, Rollback};
use service_machine::secret::SecretRef;
use service_machine::{Change, Family, Instance, ServiceRecords, Spec, Version};
use tonic::{Request, Response, Status};
use types::workload_tls::{CA_SECRET, IDENTITY_SECRET};

use super::{Service, namespace_or_default, refused, view};
use crate::reconciler::assignments::assigned_references;
use crate::reconciler::wire::transcode;
use crate::service_name;

fn describe(namespace: &str, name: &str, current: SecretVersion) -> v1::Secret {
    v1::Secret {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        version: current.version,
        updated_wall_ms: current.wall_ms,
        updated_by: current.principal,
        key_id: current.key_id,
    }
}

/// Whether a version that the service runs, is to run or would roll back to refers to the secret.
fn depends_on(records: &ServiceRecords, secret: &str) -> bool {
    let service = &records.service;
    let status = &records.service.status;
    let instances = records.instances.iter().map(|instance| instance.version);
    let groups = records.groups.values().map(|group| group.version);
    let numbers: BTreeSet<u64> = instances
        .chain(groups)
        .chain([service.version, status.last_good])
        .collect();
    let mut versions = numbers.into_iter().filter_map(|number| records.version(number));
    let mut parts = records.spec().into_iter().flat_map(Spec::programs);
    parts.any(|part| part.traffic.certificate == secret)
        || versions.any(|version| version.spec.secrets().any(|used| used.name == secret))
}

impl Service {
    pub(super) async fn namespace_id(&self, namespace: &str) -> Result<u32, ServerError> {
        if namespace.contains('/') {
            let text = "the name of a namespace must not contain `/`".to_owned();
            return Err(ServerError::Invalid { text });
        }
        Ok(self
            .core
            .find_key_space(namespace_or_default(namespace))
            .await?
            .id
            .0)
    }

    /// Sets the version of each reference to the secret's current one. A version that `desired` has too is kept, so
    /// that a client which edits a service's specification does not undo the rollback of a rotation.
    pub(super) async fn pin_secrets(
        &self,
        namespace: &str,
        spec: &mut Spec,
        desired: Option<&v1::Spec>,
    ) -> Result<(), ServerError> {
        if spec.secrets().next().is_none() {
            return Ok(());
        }
        let id = self.namespace_id(namespace).await?;
        let policy = self.store.sync().await?;
        let desired: Spec = desired.map(transcode).unwrap_or_default();
        let mut kept: BTreeMap<String, u64> = BTreeMap::new();
        let unchanged = spec
            .secrets()
            .filter(|new| desired.secrets().any(|old| old == *new));
        kept.extend(unchanged.map(|secret| (secret.name.clone(), secret.version)));
        for secret in spec.secrets_mut() {
            let name = &secret.name;
            let versions = SecretId(id, &secret.name).versions(&policy);
            let same = versions
                .iter()
                .find(|stored| kept.get(name) == Some(&stored.version));
            let chosen = same.or(versions.last()).ok_or_else(|| ServerError::Invalid {
                text: format!(
                    "{}: secret {name} not found; create it with `holdfast secret set {namespace}/{name}`",
                    secret.field()
                ),
            })?;
            secret.version = chosen.version;
        }
        Ok(())
    }

    /// Returns the command for a rollback. A version that has a retired value of a secret is applied again, with the value that
    /// replaced it. Rejects a version whose instances could not start, because one of its secrets was deleted.
    pub(super) async fn rollback_change(
        &self,
        request: &v1::RollbackServiceRequest,
    ) -> Result<Change, ServerError> {
        let version = request.version;
        let rollback = Change::Rollback(Rollback { version });
        // The rollback itself reports a missing service or version. Its default target has the last good version's secrets.
        let space = match self.space(&request.namespace, &request.name).await {
            Ok(space) if version != 0 => space,
            _ => return Ok(rollback),
        };
        let target = view::read_spec(&self.core, &space, version).await?;
        let target: Spec = target.as_ref().map(transcode).unwrap_or_default();
        if target.secrets().next().is_none() {
            return Ok(rollback);
        }
        let id = self.namespace_id(&request.namespace).await?;
        let policy = self.store.sync().await?;
        let records = view::read_records(&self.core, &space).await?;
        let Some(stored) = records.version(version) else {
            return Ok(rollback);
        };
        let mut spec = stored.spec.clone();
        for secret in spec.secrets_mut() {
            let Some(current) = SecretId(id, &secret.name).versions(&policy).last() else {
                let text = format!(
                    "version {version} needs secret {}, which was deleted",
                    secret.name
                );
                return Err(refused(RefusalKind::Stale, text));
            };
            let mut proven = records.stable_spec().into_iter().flat_map(Spec::secrets);
            let proven = proven.find(|proven| proven.name == secret.name);
            secret.version = secret
                .version
                .max(proven.map_or(current.version, |proven| proven.version));
        }
        // Only a rollback is refused for leading to before an upgrade of the data, or to before TLS.
        let precedes_upgrade = records.groups.values().any(|group| version < group.upgraded_by);
        let precedes_tls = records.requires_tls_beyond(&spec).is_some();
        if spec == stored.spec || version == records.service.version || precedes_upgrade || precedes_tls {
            return Ok(rollback);
        }
        Ok(Change::Apply(Box::new(Apply {
            spec,
            version: records.service.version,
            create_only: false,
            principal: recorded_principal(),
            rotation: String::new(),
        })))
    }

    /// The versions of a secret that any retained version of a service refers to.
    async fn pinned_versions(&self, namespace: &str, secret: &str) -> Result<BTreeSet<u64>, ServerError> {
        let read = |space: KeySpace| async move {
            let versions = view::read_family::<Version>(&self.core, &space, Family::Version).await;
            let versions = unless_deleted(versions)?;
            let all = versions.iter().flat_map(|version| version.spec.secrets());
            let pinned: Vec<u64> = all
                .filter(|used| used.name == secret)
                .map(|used| used.version)
                .collect();
            Ok::<_, ServerError>(pinned)
        };
        let spaces = futures::stream::iter(view::service_spaces(&self.core, namespace).await?);
        let pinned = spaces
            .map(read)
            .buffered(view::LIST_CONCURRENCY)
            .try_concat()
            .await?;
        Ok(pinned.into_iter().collect())
    }

    /// The references of an instance, if it is assigned to the host and the requested version has the same ones.
    async fn assigned_secrets(
        &self,
        request: &v1::ResolveSecretsRequest,
    ) -> Result<Option<Vec<SecretRef>>, ServerError> {
        let core = &self.core;
        let space = self.space(&request.namespace, &request.name).await?;
        let instance: Option<Instance> =
            view::read_record(core, &space, Family::Instance.key(request.instance)).await?;
        let map = core.map();
        let host = map
            .hosts
            .iter()
            .find(|host| host.name == request.host)
            .map(|host| host.id);
        let Some(instance) = instance.filter(|instance| host == Some(instance.host)) else {
            return Ok(None);
        };
        let references = |spec: Option<v1::Spec>| {
            let spec: Spec = transcode(&spec?);
            Some(assigned_references(&spec.part(&instance.component)?.launch))
        };
        if request.prefetch {
            let next = references(view::read_spec(core, &space, request.version).await?);
            let next = next.filter(|_| request.version == instance.prefetch_version);
            return Ok(next.map(|all| all.into_iter().filter(|secret| secret.registry).collect()));
        }
        let assigned = references(view::read_spec(core, &space, instance.version).await?);
        if request.version == instance.version {
            return Ok(assigned);
        }
        // The instance may have moved to a newer version in place. If that has other secrets, the agent asks again.
        let requested = references(view::read_spec(core, &space, request.version).await?);
        Ok(assigned.filter(|assigned| requested.as_ref() == Some(assigned)))
    }
}

/// Treats a service that does not exist, or no longer does, as one without records.
fn unless_deleted<T: Default>(read: Result<T, ServerError>) -> Result<T, ServerError> {
    match read {
        Err(ServerError::UnknownNamespace { .. }) => Ok(T::default()),
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::NotFound => Ok(T::default()),
        read => read,
    }
}

/// A missing key is no fault of the instance or its host. The agent asks another controller, or waits for the key.
fn await_key(status: Status) -> Status {
    if status.code() == tonic::Code::FailedPrecondition {
        Status::unavailable(status.message())
    } else {
        status
    }
}

#[tonic::async_trait]
impl v1::secrets_server::Secrets for Service {
    async fn set(&self, request: Request<v1::SetSecretRequest>) -> RpcResult<v1::Secret> {
        let call = auth::current()?;
        let request = request.into_inner();
        let namespace = namespace_or_default(&request.namespace);
        let name = &request.name;
        auth::check_name("secret", name)?;
        let id = SecretId(self.namespace_id(namespace).await?, name);
        let vault = Vault::load(&self.store).await?;
        self.store.check_shared(&vault.key_id()).await?;
        self.check_new_certificate(namespace, name, &request.value)
            .await?;
        let pinned = self.pinned_versions(namespace, name).await?;
        let new = SecretVersion {
            wall_ms: self.core.env().clock.wall_ms(),
            principal: recorded_principal(),
            ..SecretVersion::default()
        };
        let set = call.update(|grants| vault.set(&grants.policy, id, &request.value, new.clone(), &pinned));
        Ok(Response::new(describe(namespace, name, set.await?.1)))
    }

    async fn list(&self, request: Request<v1::ListSecretsRequest>) -> RpcResult<v1::ListSecretsResponse> {
        let namespace = namespace_or_default(&request.get_ref().namespace);
        let id = self.namespace_id(namespace).await?;
        let policy = self.store.sync().await?;
        let own = policy
            .secrets
            .iter()
            .filter(|((owner, name), _)| *owner == id && name != AUTHORITY_SECRET);
        let secrets = own.filter_map(|((_, name), secret)| {
            Some(describe(namespace, name, secret.versions.last()?.clone()))
        });
        Ok(Response::new(v1::ListSecretsResponse {
            secrets: secrets.collect(),
        }))
    }

    async fn delete(&self, request: Request<v1::DeleteSecretRequest>) -> RpcResult<v1::DeleteSecretResponse> {
        let call = auth::current()?;
        let request = request.into_inner();
        let namespace = namespace_or_default(&request.namespace);
        let name = &request.name;
        auth::check_name("secret", name)?;
        let id = SecretId(self.namespace_id(namespace).await?, name);
        for space in view::service_spaces(&self.core, namespace).await? {
            if depends_on(
                &unless_deleted(view::read_records(&self.core, &space).await)?,
                name,
            ) {
                return Err(Status::failed_precondition(format!(
                    "cannot delete secret {name}: service {} uses it, or would after a rollback to its last good version",
                    service_name(&space).1
                )));
            }
        }
        let deleted = call.update(|grants| match id.versions(&grants.policy) {
            [] => Err(Status::not_found(format!(
                "secret {name} not found in namespace {namespace}"
            ))),
            _ => Ok((id.delete(&grants.policy), ())),
        });
        deleted.await?;
        Ok(Response::new(v1::DeleteSecretResponse {}))
    }

    async fn reencrypt(
        &self,
        _: Request<v1::ReencryptSecretsRequest>,
    ) -> RpcResult<v1::ReencryptSecretsResponse> {
        let call = auth::current()?;
        let vault = Vault::load(&self.store).await?;
        self.store.check_known_to_all(&vault.key_id()).await?;
        let mut versions = 0;
        loop {
            match call.update(|grants| vault.reencrypt(&grants.policy)).await?.1 {
                0 => break,
                batch => versions += batch,
            }
        }
        let key_id = vault.key_id();
        Ok(Response::new(v1::ReencryptSecretsResponse { key_id, versions }))
    }

    async fn resolve(
        &self,
        request: Request<v1::ResolveSecretsRequest>,
    ) -> RpcResult<v1::ResolveSecretsResponse> {
        let call = auth::current()?;
        let request = request.into_inner();
        // This also brings the hosts and the encrypted values up to date.
        self.store.sync().await?;
        let Some(references) = unless_deleted(self.assigned_secrets(&request).await)? else {
            return Err(call.deny(&Denial::Missing {
                principal: format!("host {:.128}", request.host),
                missing: format!(
                    "an assignment of instance {} of service {:.128} at version {}",
                    request.instance, request.name, request.version
                ),
            }));
        };
        let namespace = self.namespace_id(&request.namespace).await?;
        let mut values = BTreeMap::new();
        let vault = Vault::load(&self.store).await.map_err(await_key)?;
        for secret in references {
            match secret.name.as_str() {
                IDENTITY_SECRET => values.extend(self.issue_certificate(&request).await.map_err(await_key)?),
                CA_SECRET => {}
                name => {
                    let value = vault.open(SecretId(namespace, name), secret.version);
                    values.insert(secret.name, value.map_err(await_key)?);
                }
            }
        }
        Ok(Response::new(v1::ResolveSecretsResponse { values }))
    }
}

/// The principal that the history of a secret or a service records. It is empty without a credential.
pub(super) fn recorded_principal() -> String {
    Some(request::principal())
        .filter(|name| name != request::ROOT)
        .unwrap_or_default()
}
