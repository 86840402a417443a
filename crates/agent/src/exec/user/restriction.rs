//! Keeps the instances of an agent that runs as root from gaining its privileges.
//!
//! Like the agent's own uid, the restriction belongs to the process. Every program of a service that runs on the host has its
//! user resolved by [`super::lookup`], so no caller can forget to apply it.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::unistd;
use proto::v1::Launch;

use super::{InstanceUser, User, resolve};

/// These can read a controller's or the agent's keys.
const PRIVILEGED_USERS: [&str; 4] = ["root", "holdfast", "holdfast-agent", "holdfast-lb"];
/// The members of these can become root. The groups of the privileged users count too.
const PRIVILEGED_GROUPS: [&str; 10] = [
    "admin",
    "disk",
    "docker",
    "incus-admin",
    "kmem",
    "libvirt",
    "lxd",
    "shadow",
    "sudo",
    "wheel",
];

static RESTRICTION: OnceLock<UserRestriction> = OnceLock::new();

/// The users that instances may run as.
#[derive(Debug)]
pub struct UserRestriction {
    /// The user of a service in the namespace `default` that names none.
    pub default: String,
    /// Users that any service may name, even privileged ones. `root` allows all.
    pub allowed: Vec<String>,
}

impl UserRestriction {
    /// Applies it to this process from now on.
    pub fn enforce(self) -> Result<(), String> {
        let default = self.default.clone();
        RESTRICTION
            .set(self)
            .map_err(|_| "the users are already restricted")?;
        super::lookup(&default).map(drop)
    }

    pub(super) fn allows_root(&self) -> bool {
        self.allowed.iter().any(|name| name == "root")
    }

    /// Whether it allows this user by name.
    pub(super) fn names(&self, user: &User) -> bool {
        self.allowed
            .iter()
            .any(|name| resolve(name).is_ok_and(|named| named == *user))
    }

    fn check(&self, user: &User) -> Result<(), String> {
        if self.allows_root() || self.names(user) {
            return Ok(());
        }
        let has_uid = |name: &&str| resolve(name).is_ok_and(|other| other.uid == user.uid);
        let has_group = |name: &&str| {
            let group = unistd::Group::from_name(name).ok().flatten();
            group.is_some_and(|group| user.groups.contains(&group.gid))
        };
        let mut groups = PRIVILEGED_USERS.into_iter().chain(PRIVILEGED_GROUPS);
        let reason = match (PRIVILEGED_USERS.into_iter().find(has_uid), groups.find(has_group)) {
            (Some(name), _) => format!("{name} is a privileged user"),
            (None, Some(name)) => format!("{name} is a privileged group"),
            (None, None) => return Ok(()),
        };
        Err(format!("{reason}; the agent's --allow-user would permit it"))
    }
}

/// Returns the user of a service that names `text`, which may be empty.
pub fn or_default(text: &str) -> &str {
    match RESTRICTION.get() {
        Some(restriction) if text.is_empty() => &restriction.default,
        _ => text,
    }
}

/// Returns the user of an instance that runs on the host. See [`InstanceUser::choose`].
pub fn of_instance(namespace: &str, launch: &Launch, directories: &[&Path]) -> InstanceUser {
    match RESTRICTION.get() {
        Some(restriction) => InstanceUser::choose(restriction, namespace, launch, directories),
        None => InstanceUser::Host(launch.user.clone()),
    }
}

pub(super) fn check(user: &User) -> Result<(), String> {
    RESTRICTION
        .get()
        .map_or(Ok(()), |restriction| restriction.check(user))
}

/// Fails unless any instance could itself have read a file that the agent has opened for one.
pub fn check_readable(file: &impl AsRawFd) -> io::Result<()> {
    if RESTRICTION.get().is_none_or(UserRestriction::allows_root) {
        return Ok(());
    }
    // The descriptor, because an instance can replace a link in the path.
    let opened = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let path = opened.read_link()?;
    // Files in /proc look public, but show more to root.
    let mut is_public = opened.metadata()?.mode() & 0o004 != 0 && !path.starts_with("/proc");
    for directory in path.ancestors().skip(1) {
        is_public &= directory.metadata()?.mode() & 0o001 != 0;
    }
    if is_public {
        return Ok(());
    }
    let text = "an agent with --instance-user reads only files that every user can read";
    Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn privileged_users_and_groups_need_permission() {
        let allows = |allowed: &[&str], user: &str| {
            let restriction = UserRestriction {
                default: "54321".to_owned(),
                allowed: allowed.iter().map(|name| (*name).to_owned()).collect(),
            };
            restriction.check(&resolve(user).expect(user)).is_ok()
        };
        assert!(allows(&[], "54321"));
        for user in ["root", "0", "00", "0:54321", "54321:0", "54321:root"] {
            assert!(!allows(&[], user), "{user}");
            assert!(allows(&["root"], user), "{user}");
        }
        assert!(allows(&["54321:0"], "54321:root"));
        assert!(!allows(&["54321"], "54321:root"));
    }
}
