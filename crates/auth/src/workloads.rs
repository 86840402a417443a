//! The CA of a namespace's workloads. See docs/design/workload-tls.md.
//!
//! Its key is a secret of the namespace, so it is encrypted, backed up, restored and deleted with the others. No request can
//! name that secret.

use std::collections::BTreeSet;

use pki::{Authority, Kind, Validity};
use tonic::Status;

use crate::policy::Policy;
use crate::records::{Changes, SecretVersion};
use crate::secrets::{SecretId, Vault};
use crate::store::Store;

/// The name of the secret with the CA's key.
pub const AUTHORITY_SECRET: &str = "tls:authority";

/// The CA never expires, because every member of a group would have to change it at once.
const AUTHORITY_VALIDITY: Validity = Validity {
    not_before_ms: 0,
    not_after_ms: u64::MAX,
};

/// The certificate of a namespace's CA in PEM, if it has one.
pub fn certificate(policy: &Policy, namespace: u32) -> Option<&str> {
    let current = SecretId(namespace, AUTHORITY_SECRET).versions(policy).last()?;
    Some(&current.certificate)
}

/// The CA of one namespace, with its key.
pub struct WorkloadAuthority(Authority);

impl WorkloadAuthority {
    /// Returns a namespace's CA, and creates it if there is none.
    pub async fn open(store: &Store, namespace: u32) -> Result<WorkloadAuthority, Status> {
        let id = SecretId(namespace, AUTHORITY_SECRET);
        let vault = Vault::load(store).await?;
        if id.versions(&store.policy()).is_empty() {
            create(store, &vault, id).await?;
        }
        let policy = store.policy();
        let current = id.versions(&policy).last();
        let current =
            current.ok_or_else(|| Status::unavailable("the namespace's CA has just been deleted"))?;
        let key = String::from_utf8_lossy(&vault.open(id, current.version)?).into_owned();
        let authority = Authority::from_pem(current.certificate.clone(), key).map_err(internal)?;
        Ok(WorkloadAuthority(authority))
    }

    /// The CA's certificate, in PEM.
    pub fn certificate(&self) -> &str {
        self.0.cert()
    }

    /// Issues an instance's certificate for `name` and `other_hosts`, and returns it in PEM, followed by its new key. It has no
    /// start, so a controller whose clock is ahead cannot issue one that is not valid yet.
    pub fn issue(&self, name: &str, other_hosts: &[&str], not_after_ms: u64) -> Result<String, Status> {
        let validity = Validity {
            not_before_ms: 0,
            not_after_ms,
        };
        let others = other_hosts.iter().copied().filter(|host| pki::is_host(host));
        let hosts: Vec<&str> = [name].into_iter().chain(others).collect();
        let issued = self.0.issue(Kind::Workload, name, &hosts, &[], validity);
        issued.map(|issued| issued.cert + &issued.key).map_err(internal)
    }
}

/// Stores a new CA, unless another request has done so first.
async fn create(store: &Store, vault: &Vault<'_>, id: SecretId<'_>) -> Result<(), Status> {
    store.check_shared(&vault.key_id()).await?;
    let authority = Authority::generate(AUTHORITY_VALIDITY).map_err(internal)?;
    let version = SecretVersion {
        wall_ms: store.core().env().clock.wall_ms(),
        certificate: authority.cert().to_owned(),
        ..SecretVersion::default()
    };
    let created = store.update(|policy| {
        if !id.versions(policy).is_empty() {
            return Ok((Changes::default(), ()));
        }
        let (changes, _) = vault.set(
            policy,
            id,
            authority.key().as_bytes(),
            version.clone(),
            &BTreeSet::new(),
        )?;
        Ok((changes, ()))
    });
    created.await.map(drop)
}

fn internal(error: pki::Error) -> Status {
    Status::internal(format!("cannot use the CA of the namespace's workloads: {error}"))
}
