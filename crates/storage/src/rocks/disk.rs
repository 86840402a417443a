//! The production [`Disk`]: a data directory.
//!
//! ```text
//! DIR/LOCK         held by the running process
//! DIR/NAME         small files, replaced by renaming
//! DIR/log          the log's database
//! DIR/partitions   the partitions' databases
//! DIR/damaged/N    the log and the partitions that were set aside for the Nth time
//! ```

use std::any::Any;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Log, Options, Partitions, files};
use crate::disk::{CallbackDispatcher, Disk, LogOwner, OpenError, Stores};
use crate::lock::DirLock;
use crate::{FatalHandler, partitions_path};
use holdfast_file::WriteOptions;
use types::ReplicaId;

const DAMAGED: &str = "damaged";

/// A data directory, which does not have to exist yet.
pub struct DirDisk {
    path: PathBuf,
    options: Options,
}

impl DirDisk {
    /// Creates a handle for the directory at `path`. Its stores are opened with `options`.
    pub fn new(path: &Path, options: Options) -> DirDisk {
        DirDisk {
            path: path.to_owned(),
            options,
        }
    }

    fn log(&self) -> PathBuf {
        self.path.join("log")
    }
}

impl Disk for DirDisk {
    fn path(&self) -> &Path {
        &self.path
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(DirLock::acquire(&self.path)?))
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match std::fs::read(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn replace(&self, name: &str, content: &[u8]) -> io::Result<()> {
        holdfast_file::replace(&self.path.join(name), content, WriteOptions::default())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match std::fs::remove_file(self.path.join(name)) {
            Ok(()) => self.sync(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn names(&self) -> io::Result<Vec<String>> {
        files::names(&self.path)
    }

    fn remove_stores(&self) -> io::Result<()> {
        files::remove_dir(&self.log())?;
        files::remove_dir(&partitions_path(&self.path))?;
        self.sync()
    }

    fn stored_replicas(self: Arc<Self>) -> io::Result<Vec<ReplicaId>> {
        let listed = Partitions::open(&partitions_path(&self.path), self.options.clone())?.list()?;
        Ok(listed.into_iter().map(|(_, replica)| replica).collect())
    }

    fn set_stores_aside(&self) -> io::Result<()> {
        let damaged = self.path.join(DAMAGED);
        let aside = damaged.join((files::names(&damaged)?.len() + 1).to_string());
        files::create_dir(&self.path, &aside)?;
        for (store, name) in [(partitions_path(&self.path), "partitions"), (self.log(), "log")] {
            if store.exists() {
                std::fs::rename(store, aside.join(name))?;
                files::sync_dir(&aside)?;
                self.sync()?;
            }
        }
        Ok(())
    }

    fn has_stores_set_aside(&self) -> bool {
        self.path.join(DAMAGED).exists()
    }

    fn remove_stores_set_aside(&self) -> io::Result<()> {
        files::remove_dir(&self.path.join(DAMAGED))
    }

    fn has_log(&self) -> bool {
        self.log().join("CURRENT").exists()
    }

    fn is_used(&self) -> bool {
        self.log().exists() || partitions_path(&self.path).exists()
    }

    fn open(
        self: Arc<Self>,
        owner: LogOwner,
        finish: CallbackDispatcher,
        fatal: FatalHandler,
    ) -> Result<Stores, OpenError> {
        let options = Options {
            owner: Some(owner),
            dispatch: Some(finish),
            ..self.options.clone()
        };
        let failed = |what| move |source| OpenError { what, source };
        let log = Log::open(&self.log(), options.clone(), fatal).map_err(failed(OpenError::LOG))?;
        let partitions = Partitions::open(&partitions_path(&self.path), options)
            .map_err(failed("the partitions' state"))?;
        Ok(Stores { log, partitions })
    }
}

impl DirDisk {
    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
}
