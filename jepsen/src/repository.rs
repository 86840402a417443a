//! The snapshot repository that all controllers share. It is a separate tmpfs, so it can be made full or
//! read-only, and it disappears with the run.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use env::Env;
use keyring::Keyring;
use object_store::local::LocalFileSystem;
use parking_lot::Mutex;
use storage::rocks::{Options, Partitions};
use types::ClusterId;
use workload::snapshots::RepositoryAccess;

use crate::restored::RestoredCluster;
use crate::security::{self, Security};
use crate::system;

/// Directory, also on tmpfs, where published snapshots are opened for the final check.
const OPENED_SNAPSHOTS_DIR: &str = "/run/opened";

/// The repository directory.
#[derive(Debug)]
pub struct Repository {
    dir: PathBuf,
    bytes: u64,
}

impl Repository {
    /// Mounts a repository of size `bytes` under `parent`.
    pub fn new(parent: &Path, bytes: u64) -> Result<Repository> {
        let dir = parent.join("repository");
        std::fs::create_dir_all(&dir).context("cannot create the repository directory")?;
        let size = format!("size={bytes},mode=0755");
        system::run(
            "mount",
            &["-t", "tmpfs", "-o", &size, "tmpfs", &dir.to_string_lossy()],
        )?;
        Ok(Repository { dir, bytes })
    }

    /// The URL to configure in controllers.
    pub fn url(&self) -> String {
        format!("file://{}", self.dir.display())
    }

    /// Gives workloads direct access to the published snapshots. `binary` is used to restore a cluster from
    /// them, and that cluster's output goes to `log`.
    pub fn published(
        &self,
        env: &Env,
        binary: PathBuf,
        log: PathBuf,
        security: Option<&Security>,
    ) -> Result<RepositoryAccess> {
        let store = LocalFileSystem::new_with_prefix(&self.dir).context("cannot open the repository")?;
        let stores = Partitions::open(Path::new(OPENED_SNAPSHOTS_DIR), Options::default());
        let settings = repository::Config::default();
        let mut repository =
            repository::Repository::with_store(Arc::new(store), &settings, ClusterId(0), env);
        if security.is_some() {
            let keys = repository::Keys::Decrypt(Keyring::load(Path::new(security::KEYRING))?);
            repository = repository.with_keys(keys).requiring_encryption(true);
        }
        Ok(RepositoryAccess {
            repository,
            stores: stores.context("cannot open the partition stores")?,
            restorer: Arc::new(RestoredCluster {
                binary,
                url: self.url(),
                log,
                security: security.cloned(),
                process: Mutex::default(),
            }),
        })
    }

    /// Makes the repository read-only.
    pub fn make_read_only(&self) -> Result<()> {
        self.remount("ro")
    }

    /// Shrinks the repository until almost no space is free.
    pub fn fill(&self) -> Result<()> {
        let space = rustix::fs::statvfs(&self.dir).context("cannot stat the repository")?;
        // Leave a margin, because the controllers write concurrently.
        let used = (space.f_blocks - space.f_bfree) * space.f_frsize + (256 << 10);
        self.remount(&format!("size={used}"))
    }

    /// Makes the repository writable and restores its size.
    pub fn heal(&self) -> Result<()> {
        self.remount(&format!("rw,size={}", self.bytes))
    }

    fn remount(&self, options: &str) -> Result<()> {
        let options = format!("remount,{options}");
        system::run("mount", &["-o", &options, &self.dir.to_string_lossy()]).map(drop)
    }
}
