//! Keeps a restore from bringing back access that was revoked after the restored state.
//!
//! A set shows the policy as it was when the set was taken. Every node with a repository therefore also stores the
//! credentials there whenever the policy changes, and a restore lets those overrule the older ones:
//!
//! | Restored entry | Becomes |
//! |---|---|
//! | A token, a role, a binding, an etcd user or an etcd role | What it last was, or is left out if it was deleted |
//! | A revocation of certificates | Stays, and the later ones are added |
//!
//! Invariants:
//!
//! - A restore adds no token, role, binding or user that the restored state lacks.
//! - The deletion of a namespace revokes nothing, so a restore brings it back with its users.
//! - If later credentials exist but cannot be read, the restore fails.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use auth::records::Class;
use bytes::Bytes;
use machine::record::auth::{self as records, Entry, Update};
use machine::record::meta;
use machine::{View, ViewError};
use node::Core;
use prost::Message;
use repository::{Cause, Error, Repository, StoredCredentials};

use crate::snapshotter::Snapshotter;

/// The entries that grant or deny access.
const CLASSES: [Class; 6] = [
    Class::Role,
    Class::Binding,
    Class::Token,
    Class::Revocation,
    Class::EtcdUser,
    Class::EtcdRole,
];
/// Delay after a failure to store the credentials.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The entries of [`CLASSES`], as the repository stores them.
#[derive(Clone, PartialEq, Message)]
struct Credentials {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
    /// The ids of the namespaces that existed.
    #[prost(uint32, repeated, tag = "2")]
    namespaces: Vec<u32>,
}

fn is_revocation(entry: &Entry) -> bool {
    entry.key.class == Class::Revocation as u32
}

fn read_entries(view: &dyn View) -> Result<Vec<Entry>, ViewError> {
    let mut entries = Vec::new();
    for class in CLASSES {
        entries.extend(records::entries(view, class as u32..class as u32 + 1)?);
    }
    Ok(entries)
}

/// Returns the policy revision and its credentials.
fn read_current(view: &dyn View) -> Result<(u64, Credentials), ViewError> {
    let credentials = Credentials {
        entries: read_entries(view)?,
        namespaces: meta::namespaces(view)?
            .iter()
            .map(|namespace| namespace.id)
            .collect(),
    };
    Ok((records::state(view)?.revision, credentials))
}

impl Credentials {
    /// The change that makes the `restored` entries grant nothing that these do not.
    fn overrule(&self, restored: Vec<Entry>) -> Update {
        let mut update = Update::default();
        let by_key: BTreeMap<_, _> = self.entries.iter().map(|entry| (&entry.key, entry)).collect();
        for entry in restored.into_iter().filter(|entry| !is_revocation(entry)) {
            let namespace = entry.key.namespace;
            match by_key.get(&entry.key) {
                Some(later) if **later == entry => {}
                Some(later) => update.put.push((*later).clone()),
                None if namespace != 0 && !self.namespaces.contains(&namespace) => {}
                None => update.delete.push(entry.key),
            }
        }
        update
            .put
            .extend(self.entries.iter().filter(|entry| is_revocation(entry)).cloned());
        update
    }
}

/// The latest credentials in a repository, if it has any.
#[derive(Debug, Default)]
pub(crate) struct LatestCredentials(Option<StoredCredentials>);

impl LatestCredentials {
    pub(crate) async fn read(repository: &Repository) -> Result<LatestCredentials, Error> {
        repository.credentials().await.map(LatestCredentials)
    }

    /// The change to a restored meta partition that withdraws what has been revoked since.
    pub(crate) fn revocations(&self, restored: &dyn View) -> Result<Update, ViewError> {
        let restored_revision = records::state(restored)?.revision;
        let Some(stored) = self
            .0
            .as_ref()
            .filter(|stored| stored.revision > restored_revision)
        else {
            return Ok(Update::default());
        };
        let unknown = |cause: &dyn Display| {
            ViewError::new(format!(
                "cannot tell what was revoked later: {cause}; pass the latest keyring, or delete the cluster's `credentials` from \
                 the repository to bring back whatever was revoked"
            ))
        };
        let content = stored.content.as_ref().map_err(|error| unknown(error))?;
        let latest = Credentials::decode(content.clone()).map_err(|error| unknown(&error))?;
        Ok(Update {
            revision: stored.revision,
            ..latest.overrule(read_entries(restored)?)
        })
    }

    /// The access control entries of one namespace in a restored meta partition, without what has been revoked since.
    pub(crate) fn entries_of(&self, restored: &dyn View, namespace: u32) -> Result<Vec<Entry>, ViewError> {
        let update = self.revocations(restored)?;
        let mut entries = records::in_namespaces(restored, |id| id == namespace)?;
        entries.retain(|entry| !update.delete.contains(&entry.key));
        for entry in &mut entries {
            if let Some(later) = update.put.iter().find(|later| later.key == entry.key) {
                entry.clone_from(later);
            }
        }
        Ok(entries)
    }
}

/// Stores the credentials after each change of the policy or of the key, once there is something to restore. Never returns.
pub(crate) async fn store_changes(auth: Arc<auth::Store>, snapshotter: Arc<Snapshotter>) {
    let mut changed = auth.changed();
    let mut stored = None;
    let mut has_failed = false;
    loop {
        let current = Some((auth.policy().revision, snapshotter.key_id().await));
        if auth.policy().revision > 0 && stored != current && snapshotter.has_snapshots() {
            let result = store(auth.core().clone(), &snapshotter).await;
            if let Err(error) = &result
                && !has_failed
            {
                tracing::warn!(%error, "failed to store the latest revocations in the repository; retrying");
            }
            has_failed = result.is_err();
            if has_failed {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            stored = current;
        }
        // The store holds the sender, and signals each second while access control is in use.
        let _ = changed.changed().await;
    }
}

async fn store(core: Arc<Core>, snapshotter: &Arc<Snapshotter>) -> Result<(), Error> {
    let checker = snapshotter.clone();
    let write = move |repository: Repository| async move {
        checker.check_lineage_once(&repository).await?;
        repository.put_credentials(read_linearizable(core)).await
    };
    snapshotter.with_repository(write).await
}

async fn read_linearizable(core: Arc<Core>) -> Result<(u64, Bytes), Error> {
    let unreadable =
        |cause: &dyn Display| Error::new("read", "the access policy", Cause::Local(cause.to_string()));
    core.read_map().await.map_err(|error| unreadable(&error))?;
    let read = core.read_meta(read_current).map_err(|error| unreadable(&error))?;
    let (revision, credentials) = read.ok_or_else(|| unreadable(&"this node has no meta replica"))?;
    Ok((revision, credentials.encode_to_vec().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(class: Class, namespace: u32, name: &str, value: &'static str) -> Entry {
        Entry {
            key: class.key(namespace, name),
            value: value.into(),
        }
    }

    #[test]
    fn later_credentials_only_withdraw_or_replace() {
        let restored = vec![
            entry(Class::Token, 0, "kept", "a"),
            entry(Class::Token, 0, "revoked", "a"),
            entry(Class::Binding, 0, "unbound", "a"),
            entry(Class::Revocation, 0, "lifted", "a"),
            entry(Class::EtcdUser, 1, "changed", "old"),
            entry(Class::EtcdUser, 1, "deleted", "a"),
            entry(Class::EtcdUser, 2, "of a deleted namespace", "a"),
        ];
        let entries = vec![
            restored[0].clone(),
            entry(Class::Token, 0, "later", "a"),
            entry(Class::EtcdUser, 1, "changed", "new"),
            entry(Class::Revocation, 0, "later", "a"),
        ];
        let latest = Credentials {
            entries: entries.clone(),
            namespaces: vec![1],
        };
        let keys = |positions: &[usize]| {
            positions
                .iter()
                .map(|at| restored[*at].key.clone())
                .collect::<Vec<_>>()
        };
        let update = latest.overrule(restored.clone());
        assert_eq!(
            (update.delete, &update.put[..]),
            (keys(&[1, 2, 5]), &entries[2..])
        );
    }
}
