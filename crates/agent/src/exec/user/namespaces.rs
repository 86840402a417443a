//! Keeps the instances of different namespaces from sharing a user.
//!
//! The host's own users belong to the namespace `default`. Any other namespace gets accounts that the agent creates: one in
//! place of the agent's `--instance-user`, and one in place of each user that a recipe names, such as `postgres`. A recipe
//! that names none gets an account in every namespace, so that applications cannot read its files.
//!
//! Data is never given to another user, because a database may know its administrator by that user's name. An instance whose
//! directory belongs to one of the host's users therefore keeps that user. Only the agent can make a user its owner.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use nix::unistd::{self, Uid};
use proto::v1::Launch;
use ring::digest::{SHA256, digest};

use super::{User, UserRestriction, resolve};

const DEFAULT_NAMESPACE: &str = "default";
/// Stands for the user of a recipe that names none. No user's name has a space.
const RECIPE_ROLE: &str = "for recipes";
const ACCOUNT_PREFIX: &str = "holdfast-";
/// How much of a digest is in an account's name, which can have 32 characters.
const DIGEST_BYTES: usize = 10;
/// Where `useradd` is, which the agent's own `PATH` may lack.
const SYSTEM_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// The user of an instance's programs on the host.
#[derive(Debug, PartialEq, Eq)]
pub enum InstanceUser {
    /// One of the host's. Empty for the agent's own.
    Host(String),
    /// An account of its namespace, which may not exist yet.
    Namespace { name: String, comment: String },
    /// Why the service cannot have the user that it names.
    Refused(String),
}

impl InstanceUser {
    /// Chooses the user. `directories` are those that the instance's user is given, its data first.
    pub(super) fn choose(
        restriction: &UserRestriction,
        namespace: &str,
        launch: &Launch,
        directories: &[&Path],
    ) -> InstanceUser {
        let is_default = launch.user.is_empty() || launch.user == restriction.default;
        let named = if is_default {
            &restriction.default
        } else {
            &launch.user
        };
        let host = InstanceUser::Host(named.clone());
        let refused = |reason: &str| InstanceUser::Refused(format!("cannot run as user {named:?}: {reason}"));
        let user = match resolve(named) {
            Ok(user) if is_of_a_namespace(&user) => return refused("it belongs to a namespace"),
            Ok(user) => user,
            // It might be created before the start, and for another namespace.
            Err(error) => return refused(&error.to_string()),
        };
        let role = match (is_default, launch.origin.is_some()) {
            (true, true) => RECIPE_ROLE,
            _ if namespace == DEFAULT_NAMESPACE => return host,
            (true, false) => "",
            (false, _) => named,
        };
        let own = InstanceUser::account(namespace, role);
        let owners = directories
            .iter()
            .filter_map(|dir| Some(dir.symlink_metadata().ok()?.uid()));
        for owner in owners.map(Uid::from_raw).filter(|owner| !owner.is_root()) {
            if owner == user.uid {
                return host;
            } else if resolve(own.name()).is_ok_and(|own| own.uid == owner) {
                return own;
            }
        }
        let is_recipe = launch.origin.is_some() && exists(named) && !user.uid.is_root();
        if launch.user.is_empty() || role == RECIPE_ROLE || is_recipe {
            own
        } else if restriction.names(&user) || restriction.allows_root() {
            host
        } else if is_default {
            own
        } else {
            refused(
                "other namespaces may use it too; omit `user`, or permit it with the agent's --allow-user",
            )
        }
    }

    /// A namespace's account in place of the user `role`, which is empty for the default one.
    fn account(namespace: &str, role: &str) -> InstanceUser {
        let hash = digest(&SHA256, format!("{namespace}/{role}").as_bytes());
        let hex: String = hash.as_ref()[..DIGEST_BYTES]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        InstanceUser::Namespace {
            name: format!("{ACCOUNT_PREFIX}{hex}"),
            comment: format!("Holdfast namespace {namespace} {role}")
                .trim_end()
                .to_owned(),
        }
    }

    /// The text for [`super::lookup`], which fails for a refused user.
    pub fn name(&self) -> &str {
        match self {
            InstanceUser::Host(name) | InstanceUser::Namespace { name, .. } => name,
            InstanceUser::Refused(_) => "(refused)",
        }
    }

    /// Fails if the instance must not start, and creates its account if that is missing. Blocks.
    pub fn prepare(&self) -> Result<(), String> {
        match self {
            InstanceUser::Host(_) => Ok(()),
            InstanceUser::Namespace { name, comment } => create_account(name, comment),
            InstanceUser::Refused(reason) => Err(reason.clone()),
        }
    }
}

/// Whether a user is the account of a namespace, or in the group of one.
fn is_of_a_namespace(user: &User) -> bool {
    let group = unistd::Group::from_gid(user.gid).ok().flatten();
    let mut names = group.iter().map(|group| &group.name).chain([&user.name]);
    names.any(|name| {
        let digest = name.strip_prefix(ACCOUNT_PREFIX).unwrap_or_default();
        digest.len() == 2 * DIGEST_BYTES && digest.chars().all(|c| c.is_ascii_hexdigit())
    })
}

fn exists(name: &str) -> bool {
    matches!(unistd::User::from_name(name), Ok(Some(_)))
}

/// Creates a system user with a group of its own, unless it exists. Blocks.
pub fn create_account(name: &str, comment: &str) -> Result<(), String> {
    if exists(name) {
        return Ok(());
    }
    let output = Command::new("useradd")
        .env_clear()
        .env("PATH", SYSTEM_PATH)
        .args(["--system", "--user-group", "--no-create-home"])
        .args(["--home-dir=/nonexistent", "--shell=/usr/sbin/nologin"])
        .args(["--comment", comment, name])
        .output();
    let cause = match output {
        // Another process may have created it first.
        _ if exists(name) => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("cannot create user {name} with useradd: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(allowed: &str, namespace: &str, user: &str, is_recipe: bool, dir: &Path) -> InstanceUser {
        let restriction = UserRestriction {
            default: "54321".to_owned(),
            allowed: allowed.split_terminator(' ').map(str::to_owned).collect(),
        };
        let launch = Launch {
            user: user.to_owned(),
            origin: is_recipe.then(Default::default),
            ..Launch::default()
        };
        InstanceUser::choose(&restriction, namespace, &launch, &[dir])
    }

    #[test]
    fn no_two_namespaces_share_a_user_unless_the_agent_allows_it() {
        let new = Path::new("/nonexistent");
        let host = |name: &str| InstanceUser::Host(name.to_owned());
        assert_eq!(choose("", "default", "", false, new), host("54321"));
        assert_eq!(choose("", "default", "daemon", true, new), host("daemon"));
        let own = [("a", ""), ("b", ""), ("a", "daemon"), ("b", "daemon")].map(|(namespace, user)| {
            let chosen = choose("root", namespace, user, !user.is_empty(), new);
            assert!(matches!(&chosen, InstanceUser::Namespace { name, .. } if name.len() <= 32));
            chosen.name().to_owned()
        });
        assert_eq!(std::collections::BTreeSet::from(own.clone()).len(), own.len());
        for namespace in ["default", "a"] {
            assert_ne!(
                choose("", namespace, "", true, new),
                choose("", namespace, "", false, new)
            );
        }
        assert_eq!(choose("", "a", "54321", false, new).name(), own[0]);
        for (user, is_recipe) in [("daemon", false), ("1:1", false), ("1", true), (&own[1], false)] {
            assert!(choose("", "a", user, is_recipe, new).prepare().is_err(), "{user}");
        }
        assert!(choose("root", "default", &own[1], false, new).prepare().is_err());
        assert_eq!(choose("daemon 54321", "a", "", false, new).name(), own[0]);
        assert_eq!(choose("daemon", "a", "daemon", true, new).name(), own[2]);
        assert_eq!(choose("daemon", "a", "daemon", false, new), host("daemon"));
        assert_eq!(choose("root", "a", "daemon", false, new), host("daemon"));
    }

    #[test]
    fn data_keeps_its_user_and_admits_no_other() {
        let dir = tempfile::tempdir().unwrap();
        // Without root, the directory stays that of the test's user.
        let _ = std::os::unix::fs::chown(dir.path(), Some(54322), None);
        let owner = dir.path().metadata().unwrap().uid().to_string();
        assert_eq!(
            choose("", "a", &owner, false, dir.path()),
            InstanceUser::Host(owner)
        );
        assert!(choose("", "a", "54323", false, dir.path()).prepare().is_err());
    }
}
