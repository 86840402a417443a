//! The users and roles of etcd's Auth API in one namespace, and the keys that they may access.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use machine::command::KeyRanges;
use machine::record::key::UserRange;
use prost::{DecodeError, Message};

use crate::records::{Class, EtcdRole, EtcdSettings, EtcdUser};

/// The name of etcd's superuser and of its role.
pub const ROOT: &str = "root";

/// What a caller may do through the etcd API in one namespace.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyAccess {
    /// The keys that it may read.
    pub read: Arc<KeyRanges>,
    /// The keys that it may write.
    pub write: Arc<KeyRanges>,
    /// Whether it may do what etcd reserves for the root role.
    pub is_root: bool,
}

/// All keys, or none.
fn all_keys_if(all: bool) -> Arc<KeyRanges> {
    static SETS: LazyLock<[Arc<KeyRanges>; 2]> = LazyLock::new(|| {
        [
            KeyRanges::default(),
            KeyRanges::new([UserRange::From(Bytes::new())]),
        ]
        .map(Arc::new)
    });
    SETS[usize::from(all)].clone()
}

impl KeyAccess {
    /// Access to all keys or to none.
    pub(crate) fn whole(read: bool, write: bool, is_root: bool) -> KeyAccess {
        KeyAccess {
            read: all_keys_if(read),
            write: all_keys_if(write),
            is_root,
        }
    }

    /// Adds the access of an etcd user to [`KeyAccess::whole`].
    pub(crate) fn with_user(self, user: &KeyAccess) -> KeyAccess {
        let wider =
            |whole: Arc<KeyRanges>, own: &Arc<KeyRanges>| if whole.is_all() { whole } else { own.clone() };
        KeyAccess {
            read: wider(self.read, &user.read),
            write: wider(self.write, &user.write),
            is_root: self.is_root || user.is_root,
        }
    }
}

/// The state of etcd's Auth API in one namespace.
#[derive(Debug, Default)]
pub struct EtcdPolicy {
    /// Whether it is turned on, and its revision.
    pub settings: EtcdSettings,
    /// The users, by name.
    pub users: BTreeMap<String, EtcdUser>,
    /// The roles, by name.
    pub roles: BTreeMap<String, EtcdRole>,
    /// The union of each user's roles.
    access: BTreeMap<String, KeyAccess>,
}

impl EtcdPolicy {
    pub(super) fn add(&mut self, class: Class, name: String, value: Bytes) -> Result<(), DecodeError> {
        match class {
            Class::EtcdUser => drop(self.users.insert(name, EtcdUser::decode(value)?)),
            Class::EtcdRole => drop(self.roles.insert(name, EtcdRole::decode(value)?)),
            _ => self.settings = EtcdSettings::decode(value)?,
        }
        Ok(())
    }

    /// Computes each user's access. Users with the same roles share it.
    pub(super) fn index(&mut self) {
        let mut shared = BTreeMap::new();
        let access = self.users.iter().map(|(name, user)| {
            let access = shared
                .entry(&user.roles)
                .or_insert_with(|| self.union(&user.roles));
            (name.clone(), access.clone())
        });
        self.access = access.collect();
    }

    fn union(&self, roles: &[String]) -> KeyAccess {
        if roles.iter().any(|role| role == ROOT) {
            return KeyAccess::whole(true, true, true);
        }
        let ranges = |kinds: [i32; 2]| {
            let roles = roles.iter().filter_map(|role| self.roles.get(role));
            let permissions = roles.flat_map(|role| &role.permissions);
            let granted = permissions.filter(|permission| kinds.contains(&permission.kind));
            Arc::new(KeyRanges::new(granted.map(|permission| {
                UserRange::new(&permission.key, &permission.range_end)
            })))
        };
        KeyAccess {
            read: ranges([0, 2]),
            write: ranges([1, 2]),
            is_root: false,
        }
    }

    /// The access of a user, if it exists.
    pub(crate) fn access(&self, user: &str) -> Option<&KeyAccess> {
        self.access.get(user)
    }
}
