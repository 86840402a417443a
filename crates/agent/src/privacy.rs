//! Keeps other users of the host out of the agent's data directory.
//!
//! Only an agent that runs as root can start an instance as another user, which must then reach its own files. The
//! directories on the way can therefore be traversed but not listed, and what is in them is private:
//!
//! | Path | Mode | Owner |
//! |---|---|---|
//! | The data directory | 0711 for root, otherwise 0700 | The agent |
//! | `instances`, `secrets`, `shared`, `templates`, and an instance's directory | 0711 | The agent |
//! | An instance's `data`, `backup` and logs | 0700 and 0600 | The instance's user |
//! | The directory of a container, whose engine mounts what is in it | 0700 | The agent |
//! | A service's `HOLDFAST_SHARED` and `HOLDFAST_CACHE`, which several users may share | 0755 | The instance's user |
//! | Everything else | 0700 and 0600 | The agent |

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::service::Service;
use crate::volume::DATA;

/// The directories that instances pass through.
const TRAVERSED: [&str; 4] = ["instances", "secrets", "shared", "templates"];
/// What only the agent reads. An operator may keep other files beside these.
const PRIVATE_DIRECTORIES: [&str; 4] = ["services", "exec", "docker", "leases"];
const PRIVATE_FILES: [&str; 3] = ["host", "host-copy", "LOCK"];
const STICKY: u32 = 0o1000;

/// Sets the mode of a file or directory, unless it is missing or a symbolic link.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_symlink() || metadata.mode() & 0o777 == mode => Ok(()),
        Ok(_) => fs::set_permissions(path, Permissions::from_mode(mode)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Protects the data directory and what an earlier agent has left in it. A failure is logged, because the instances
/// matter more.
pub fn protect(dir: &Path, services: &BTreeMap<u32, Service>, home_of: fn(&Path, u32, u64) -> PathBuf) {
    if let Err(error) = protect_root(dir) {
        tracing::warn!(dir = %dir.display(), %error, "failed to make the data directory private");
    }
    for (space, service) in services {
        for id in service.directories.keys() {
            let mut instances = service.instances.iter();
            let user = instances.find(|(instance_id, instance)| instance.directory(**instance_id) == *id);
            let home = home_of(dir, *space, *id);
            if let Err(error) = protect_home(&home, user.map_or("", |(_, instance)| &instance.driver)) {
                tracing::warn!(dir = %home.display(), %error, "failed to make an instance's directory private");
            }
        }
    }
}

fn protect_root(dir: &Path) -> io::Result<()> {
    for (names, mode) in [(TRAVERSED, 0o711), (PRIVATE_DIRECTORIES, 0o700)] {
        for path in names.map(|name| dir.join(name)) {
            fs::create_dir_all(&path)?;
            set_mode(&path, mode)?;
        }
    }
    PRIVATE_FILES
        .iter()
        .try_for_each(|name| set_mode(&dir.join(name), 0o600))?;
    if dir.metadata()?.mode() & STICKY != 0 {
        return Ok(());
    }
    set_mode(
        dir,
        if rustix::process::geteuid().is_root() {
            0o711
        } else {
            0o700
        },
    )
}

/// Protects the directory of an instance of `driver`, which is empty for a retained directory.
pub fn protect_home(home: &Path, driver: &str) -> io::Result<()> {
    let Ok(entries) = fs::read_dir(home) else {
        return Ok(());
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            set_mode(&entry.path(), 0o600)?;
        }
    }
    if driver == "exec" {
        let data = home.join(DATA);
        // A program that changes its user by itself keeps the way to what it has given to that user.
        let owner = data.metadata().map(|metadata| metadata.uid()).ok();
        let mut entries = fs::read_dir(&data).into_iter().flatten().flatten();
        let is_shared = entries.any(|entry| {
            entry
                .metadata()
                .is_ok_and(|metadata| Some(metadata.uid()) != owner)
        });
        set_mode(&data, if is_shared { 0o711 } else { 0o700 })?;
    }
    set_mode(
        home,
        if matches!(driver, "" | "docker") {
            0o700
        } else {
            0o711
        },
    )
}
