//! Gives the target of a namespace restore or an import the access control entries of its source: etcd users and
//! roles, secrets and the rate limit.
//!
//! The entries are in the meta partition and the keys in another, so no one command can write both. The entries are
//! written after the target has been reserved and before it is published, while it rejects all clients.
//!
//! Invariant: the target has etcd's authentication enabled afterwards if either it or the source had before.

use std::collections::BTreeSet;
use std::time::Duration;

use auth::Store;
use auth::policy::{Policy, ROOT};
use auth::records::{Changes, Class, EtcdPermission, EtcdRole, EtcdSettings, EtcdUser};
use machine::record::auth::{Entry, EntryKey};
use node::Core;
use prost::Message;
use proto::v1;
use tokio::time::{sleep, timeout};
use tonic::Status;
use types::{PartitionId, limits};

/// Interval between checks of whether all nodes have received the entries.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Converts the users and roles of an import to entries of a namespace. Fails with the reason if they are invalid.
pub(crate) fn from_api(auth: v1::ImportedAuth, namespace: u32) -> Result<Vec<Entry>, String> {
    let is_root = |user: &v1::ImportedUser| user.name == ROOT && user.roles.iter().any(|role| role == ROOT);
    if auth.enabled && !auth.users.iter().any(is_root) {
        return Err("authentication is enabled, but there is no user root with the role root".to_owned());
    }
    let settings = EtcdSettings {
        enabled: auth.enabled,
        ..EtcdSettings::default()
    };
    let mut changes = Changes::default();
    for mut user in auth.users {
        user.roles.sort();
        user.roles.dedup();
        let record = EtcdUser {
            password_hash: user.password_hash,
            no_password: user.no_password,
            roles: user.roles,
            tokens_since: 0,
        };
        changes = changes.with_put(Class::EtcdUser.key(namespace, &user.name), &record);
    }
    for mut role in auth.roles {
        role.permissions.sort_by(|a, b| a.key.cmp(&b.key));
        let permission = |permission: v1::ImportedPermission| EtcdPermission {
            kind: permission.kind,
            key: permission.key.into(),
            range_end: permission.range_end.into(),
        };
        let permissions = role.permissions.into_iter().map(permission).collect();
        changes = changes.with_put(
            Class::EtcdRole.key(namespace, &role.name),
            &EtcdRole { permissions },
        );
    }
    if changes
        .put
        .iter()
        .any(|entry| !(1..=limits::KEY_BYTES).contains(&entry.key.name.len()))
    {
        return Err(format!(
            "the name of a user or role must have 1 to {} bytes",
            limits::KEY_BYTES
        ));
    }
    Ok(changes
        .with_put(Class::EtcdSettings.key(namespace, ""), &settings)
        .put)
}

/// Converts the users and roles of an etcd snapshot to their API message, if it has any.
pub fn auth_to_api(auth: etcd_snapshot::Auth) -> Option<v1::ImportedAuth> {
    let user = |user: etcd_snapshot::User| v1::ImportedUser {
        name: user.name,
        password_hash: user.password_hash,
        roles: user.roles,
        no_password: user.options.no_password,
    };
    let permission = |permission: etcd_snapshot::Permission| v1::ImportedPermission {
        kind: permission.kind,
        key: permission.key,
        range_end: permission.range_end,
    };
    let role = |role: etcd_snapshot::Role| v1::ImportedRole {
        name: role.name,
        permissions: role.permissions.into_iter().map(permission).collect(),
    };
    (auth != etcd_snapshot::Auth::default()).then(|| v1::ImportedAuth {
        enabled: auth.enabled,
        users: auth.users.into_iter().map(user).collect(),
        roles: auth.roles.into_iter().map(role).collect(),
    })
}

/// Writes the entries of a source namespace to the reserved namespace `target`, and waits until every reachable
/// node has them. Idempotent.
pub(crate) async fn copy(store: &Store, source: Vec<Entry>, target: u32) -> Result<(), Status> {
    if source.is_empty() {
        return Ok(());
    }
    let mut remaining = plan(&*store.sync().await?, source, target)?;
    while remaining != Changes::default() {
        let mut batch = Changes {
            delete: take_batch(&mut remaining.delete),
            put: Vec::new(),
        };
        if remaining.delete.is_empty() {
            batch.put = take_batch(&mut remaining.put);
        }
        store
            .update(|policy| Ok((invalidate_tokens(batch.clone(), policy)?, ())))
            .await?;
    }
    wait_until_replicated(store.core()).await
}

fn undecodable(error: prost::DecodeError) -> Status {
    Status::data_loss(format!(
        "cannot decode an access control entry of the source: {error}"
    ))
}

/// Returns the changes that give `target` the source's entries. Its etcd users and roles are replaced, unless that
/// would turn authentication off. Its own secrets and rate limit are kept.
fn plan(policy: &Policy, mut source: Vec<Entry>, target: u32) -> Result<Changes, Status> {
    let class = |entry: &Entry| Class::try_from(entry.key.class as i32).ok();
    let is_etcd = |entry: &Entry| {
        matches!(
            class(entry),
            Some(Class::EtcdSettings | Class::EtcdUser | Class::EtcdRole)
        )
    };
    let settings = source
        .iter()
        .find(|entry| class(entry) == Some(Class::EtcdSettings));
    let settings = settings.map(|entry| EtcdSettings::decode(entry.value.clone()));
    let is_enabled = settings
        .transpose()
        .map_err(undecodable)?
        .unwrap_or_default()
        .enabled;
    let own = policy.etcd(target);
    let replaces = source.iter().any(is_etcd) && (is_enabled || !own.settings.enabled);
    source.retain(|entry| match class(entry) {
        Some(Class::Secret | Class::SecretValue) => {
            let name = entry.key.name.split('/').next().unwrap_or_default();
            !policy.secrets.contains_key(&(target, name.to_owned()))
        }
        Some(Class::RateLimit) => !policy.rate_limits.contains_key(&target),
        _ => replaces || !is_etcd(entry),
    });
    for entry in &mut source {
        entry.key.namespace = target;
    }
    // A secret's values precede it, and users precede the settings that enable them.
    source.sort_by(|a, b| b.key.cmp(&a.key));
    let kept: BTreeSet<&EntryKey> = source.iter().map(|entry| &entry.key).collect();
    let users = own.users.keys().map(|name| Class::EtcdUser.key(target, name));
    let roles = own.roles.keys().map(|name| Class::EtcdRole.key(target, name));
    let delete = users
        .chain(roles)
        .filter(|key| replaces && !kept.contains(key))
        .collect();
    Ok(Changes { delete, put: source })
}

/// Removes as many items from the front as fit into one command, and at least one.
fn take_batch<T: Message>(items: &mut Vec<T>) -> Vec<T> {
    let mut bytes = 0;
    let fitting = items.iter().take_while(|item| {
        bytes += item.encoded_len();
        bytes <= limits::RESTORE_STEP_BYTES
    });
    let count = fitting.count().max(1).min(items.len());
    items.drain(..count).collect()
}

/// Makes only tokens that are issued after this change valid. The source's values count another policy's revisions.
fn invalidate_tokens(mut changes: Changes, policy: &Policy) -> Result<Changes, Status> {
    let tokens_since = policy.revision + 1;
    for Entry { key, value } in &mut changes.put {
        if key.class == Class::EtcdUser as u32 {
            let user = EtcdUser::decode(value.clone()).map_err(undecodable)?;
            *value = EtcdUser { tokens_since, ..user }.encode_to_vec().into();
        } else if key.class == Class::EtcdSettings as u32 {
            let settings = EtcdSettings::decode(value.clone()).map_err(undecodable)?;
            *value = EtcdSettings {
                tokens_since,
                ..settings
            }
            .encode_to_vec()
            .into();
        }
    }
    Ok(changes)
}

/// Each node authorizes requests from its own meta replica, so one that lags would serve the target unprotected.
async fn wait_until_replicated(core: &Core) -> Result<(), Status> {
    let index = core.read_index(PartitionId::META).await?.index;
    let replicated = async {
        loop {
            let reports = core.collect_reports(&[PartitionId::META.0], false).await;
            let mut replicas = reports.values().flat_map(|report| &report.replicas);
            if replicas.all(|replica| replica.partition != PartitionId::META.0 || replica.applied >= index) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let waited = timeout(core.timeout(), replicated).await;
    waited.map_err(|_| Status::unavailable("a node has not received the namespace's users and roles; retry"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(namespace: u32, enabled: bool, name: &str) -> Vec<Entry> {
        let user = |name: &str| v1::ImportedUser {
            name: name.to_owned(),
            roles: vec![ROOT.to_owned()],
            ..v1::ImportedUser::default()
        };
        let users = vec![user(ROOT), user(name)];
        let roles = Vec::new();
        from_api(
            v1::ImportedAuth {
                enabled,
                users,
                roles,
            },
            namespace,
        )
        .unwrap()
    }

    #[test]
    fn source_replaces_users_unless_that_would_open_the_target() {
        for (source, target, replaces) in [(true, true, true), (false, false, true), (false, true, false)] {
            let policy = Policy::new(3, entries(2, target, "own")).unwrap();
            let changes = plan(&policy, entries(1, source, "restored"), 2).unwrap();
            assert_eq!(changes.delete == [Class::EtcdUser.key(2, "own")], replaces);
            assert_eq!(changes.put.len(), if replaces { 3 } else { 0 });
            let copied = Policy::new(4, invalidate_tokens(changes, &policy).unwrap().put).unwrap();
            let user = copied.etcd(2).users.get("restored");
            assert_eq!(user.map(|user| user.tokens_since), replaces.then_some(4));
        }
    }

    #[test]
    fn import_cannot_enable_authentication_without_root() {
        let auth = v1::ImportedAuth {
            enabled: true,
            ..v1::ImportedAuth::default()
        };
        assert!(from_api(auth, 1).unwrap_err().contains("no user root"));
    }
}
