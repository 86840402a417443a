//! The operating system user that an instance, its probes and its hooks run as.

mod namespaces;
mod restriction;

use std::ffi::CString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::unistd::{self, Gid, Uid};

pub use self::namespaces::{InstanceUser, create_account};
pub use self::restriction::{UserRestriction, check_readable, of_instance, or_default};

/// A user of this host, with its groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The login name, or the uid if the host has no such account.
    pub name: String,
    /// The home directory, or `/` if the host has no such account.
    pub home: String,
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

/// Resolves `NAME`, `UID` or `UID:GID`. Returns `None` for an empty string, which means the agent's own user.
/// A uid needs no account; without one, the gid defaults to the same number.
pub fn lookup(text: &str) -> Result<Option<User>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let user = resolve(text).map_err(|reason| format!("cannot run as user {text:?}: {reason}"))?;
    if !Uid::effective().is_root() && (user.uid, user.gid) != (Uid::effective(), Gid::effective()) {
        return Err(format!("cannot run as user {text:?}: the agent is not root"));
    }
    restriction::check(&user).map_err(|reason| format!("cannot run as user {text:?}: {reason}"))?;
    Ok(Some(user))
}

fn resolve(text: &str) -> io::Result<User> {
    let (name, group) = text.split_once(':').unwrap_or((text, ""));
    let number = name.parse().ok().map(Uid::from_raw);
    let account = number.map_or_else(|| unistd::User::from_name(name), unistd::User::from_uid)?;
    let uid = number.or(account.as_ref().map(|account| account.uid));
    let uid = uid.ok_or_else(|| io::Error::other("this host has no such user"))?;
    let gid = match (group.parse(), &account) {
        (Ok(gid), _) => Gid::from_raw(gid),
        (_, Some(account)) if group.is_empty() => account.gid,
        (_, None) if group.is_empty() => Gid::from_raw(uid.as_raw()),
        _ => {
            let found = unistd::Group::from_name(group)?;
            found
                .ok_or_else(|| io::Error::other("this host has no such group"))?
                .gid
        }
    };
    let (name, home, groups) = match account {
        Some(account) => {
            let groups = unistd::getgrouplist(&CString::new(account.name.as_str())?, gid)?;
            (account.name, account.dir.to_string_lossy().into_owned(), groups)
        }
        None => (uid.to_string(), "/".to_owned(), vec![gid]),
    };
    Ok(User {
        name,
        home,
        uid,
        gid,
        groups,
    })
}

impl User {
    /// Makes a command run as this user, and replaces `USER` and `HOME` unless they differ from the agent's.
    /// Call it last, because whatever is added to the command afterwards runs without privileges.
    #[expect(
        unsafe_code,
        reason = "`Command` has no stable way to set supplementary groups"
    )]
    pub fn apply(&self, command: &mut Command) {
        for (variable, value) in [("USER", &self.name), ("HOME", &self.home)] {
            let current = command.get_envs().find(|(name, _)| *name == variable);
            let current = current.and_then(|(_, value)| value);
            if current.is_none() || current == std::env::var_os(variable).as_deref() {
                command.env(variable, value);
            }
        }
        if !Uid::effective().is_root() {
            return;
        }
        let uid = self.uid;
        let gid = self.gid;
        let groups = self.groups.clone();
        let switch = move || {
            unistd::setgroups(&groups)?;
            unistd::setgid(gid)?;
            Ok(unistd::setuid(uid)?)
        };
        // SAFETY: between fork and exec, `switch` makes three system calls and does not allocate.
        unsafe { command.pre_exec(switch) };
    }

    /// Gives a file or directory, but not its contents, to this user. A symbolic link is not followed. The
    /// user must not be able to replace any directory above `path`.
    pub fn chown(&self, path: &Path) -> io::Result<()> {
        std::os::unix::fs::lchown(path, Some(self.uid.as_raw()), Some(self.gid.as_raw()))
    }

    /// The uid and the gid.
    pub fn ids(&self) -> (u32, u32) {
        (self.uid.as_raw(), self.gid.as_raw())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn resolves_names_and_numbers() {
        assert_eq!(lookup(""), Ok(None));
        for (text, expected) in [
            ("root", ("root", 0, 0)),
            ("0:7", ("root", 0, 7)),
            ("54321", ("54321", 54321, 54321)),
            ("54321:root", ("54321", 54321, 0)),
        ] {
            let user = resolve(text).expect(text);
            assert_eq!((&*user.name, user.uid.as_raw(), user.gid.as_raw()), expected);
        }
        for text in ["no-such-user", "0:no-such-group"] {
            assert!(lookup(text).expect_err(text).contains("this host has no such"));
        }
    }

    #[test]
    fn chown_does_not_follow_a_link() {
        let dir = tempfile::tempdir().expect("temp dir");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path(), &link).expect("linked");
        let changed = resolve("54321").expect("a uid").chown(&link);
        assert_eq!(changed.is_ok(), Uid::effective().is_root());
        assert_ne!(dir.path().metadata().expect("it exists").uid(), 54321);
    }
}
