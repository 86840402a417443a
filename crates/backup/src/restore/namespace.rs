//! Downloads the snapshot that contains a namespace, and turns it into the commands that copy the namespace
//! into a running cluster. For a service, only the desired state and the entities are read.
//!
//! This module never writes to the cluster. The caller proposes the commands.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use entity_machine::{self as entity, Import, Usage};
use env::{Blocking, Env};
use machine::command::Restore;
use machine::record::{Space, auth, kv};
use machine::restore::SpaceCopy;
use machine::{View, ViewError};
use service_machine::{Spec, read};
use snapshot::{Cause, Manifest, Permits, SnapshotId};
use storage::{IncomingCheckpoint, PartitionStore};
use tokio::runtime::Handle;

use super::partition::CountingSink;
use super::{NamespaceLocation, RestoreError, RestoreSource};
use crate::snapshotter::verify_download;

/// A namespace in a downloaded snapshot. Dropping it deletes the local files.
pub struct FetchedNamespace {
    /// `None` only during `drop`.
    incoming: Option<Box<dyn IncomingCheckpoint>>,
    space: Space,
    copy: SpaceCopy,
    /// The namespace's users, roles, secrets and rate limit.
    pub(crate) access: Vec<auth::Entry>,
    /// The runtime on which the files are deleted. `None` in a single-threaded simulation.
    blocking_handle: Option<Handle>,
}

/// The desired state of a service in a snapshot.
pub struct DesiredService {
    /// The specification of its current version.
    pub spec: Spec,
    /// The manual override of the instance count, if any.
    pub scaled: Option<u32>,
    /// The counters of its entities.
    pub(crate) entities: Usage,
}

impl Drop for FetchedNamespace {
    fn drop(&mut self) {
        // Closing and deleting the files is slow, and this may be a thread that serves clients.
        if let (Some(incoming), Some(runtime)) = (self.incoming.take(), &self.blocking_handle) {
            drop(runtime.spawn_blocking(move || drop(incoming)));
        }
    }
}

/// Downloads a namespace's snapshot into a staging area of the open `store`, and verifies it against the
/// manifest. Its access control entries come from the meta partition's snapshot.
/// `fetched` counts the bytes downloaded. Each request takes one of `permits`, which concurrent
/// restores on this node share.
pub async fn fetch(
    source: &RestoreSource,
    location: &NamespaceLocation,
    store: Arc<dyn PartitionStore>,
    env: &Env,
    permits: &Permits,
    fetched: Arc<AtomicU64>,
) -> Result<FetchedNamespace, RestoreError> {
    let download = async |id: SnapshotId, fetched| {
        let store = store.clone();
        let incoming = env.blocking.run(move || store.receive()).await.flatten();
        let sink = CountingSink {
            incoming: incoming.map_err(|error| source.classify_open_error(id, error))?,
            fetched,
            failed: Arc::default(),
        };
        sink.download(source, id, permits).await
    };
    let mut access = Vec::new();
    if let Some(id) = source.access_snapshot().filter(|_| !location.is_service) {
        let (mut incoming, manifest) = download(id, Arc::default()).await?;
        let namespace = location.space.namespace;
        let read = env.blocking.run(move || {
            verify_download(&mut *incoming, &manifest)?;
            auth::in_namespaces(&*incoming.view()?, |id| id == namespace.0).map_err(io::Error::other)
        });
        access = read
            .await
            .flatten()
            .map_err(|error| source.classify_open_error(id, error))?;
    }
    let open_error = |error| source.classify_open_error(location.snapshot, error);
    let (incoming, manifest) = download(location.snapshot, fetched).await?;
    let location = *location;
    let token = env.rng.nonzero();
    let runtime = match env.blocking {
        Blocking::Pool => Some(Handle::current()),
        Blocking::Inline => None,
    };
    let copied = env
        .blocking
        .run(move || open(incoming, &manifest, &location, access, token, runtime));
    let mut fetched = copied.await.flatten().map_err(open_error)?.ok_or_else(|| {
        let text = "the namespace is incomplete: it was being restored when the snapshot was taken";
        source.set_error(Cause::Invalid(text.to_owned()))
    })?;
    fetched.copy.set_time(env.clock.wall_ms());
    Ok(fetched)
}

/// Verifies and opens the download. Returns `None` if the namespace was itself being restored. Blocks.
fn open(
    mut incoming: Box<dyn IncomingCheckpoint>,
    manifest: &Manifest,
    location: &NamespaceLocation,
    access: Vec<auth::Entry>,
    token: u64,
    runtime: Option<Handle>,
) -> io::Result<Option<FetchedNamespace>> {
    verify_download(&mut *incoming, manifest)?;
    let copy = SpaceCopy::new(&*incoming.view()?, location.space, token).map_err(io::Error::other)?;
    Ok(copy.map(|copy| FetchedNamespace {
        incoming: Some(incoming),
        space: location.space,
        copy,
        access,
        blocking_handle: runtime,
    }))
}

impl FetchedNamespace {
    /// Returns the namespace's metadata at the time of the snapshot.
    pub fn metadata(&self) -> &kv::Namespace {
        self.copy.metadata()
    }

    /// Returns the command that aborts this restore.
    pub fn abort_command(&self) -> Restore {
        self.copy.abort()
    }

    /// Returns the next command, or `None` after the last.
    pub async fn next_command(
        mut self,
        blocking: Blocking,
    ) -> io::Result<(FetchedNamespace, Option<Restore>)> {
        let read = move || {
            let step = self.copy.step(&*view(&self.incoming)?);
            let step = step.map_err(io::Error::other)?;
            Ok((self, step))
        };
        blocking.run(read).await.flatten()
    }

    /// Returns the step after `previous` in copying the service's entities.
    pub(crate) async fn next_import(
        self,
        previous: Import,
        blocking: Blocking,
    ) -> io::Result<(FetchedNamespace, Import)> {
        let read = move || {
            let step = entity::read::export(&*view(&self.incoming)?, self.space, Some(&previous));
            Ok((self, step.map_err(io::Error::other)?))
        };
        blocking.run(read).await.flatten()
    }

    /// Reads the desired state of the service that owns the key space. Returns `None` if the service was
    /// still being created or restored.
    pub async fn desired_service(
        self,
        blocking: Blocking,
    ) -> io::Result<(FetchedNamespace, Option<DesiredService>)> {
        let read = move || {
            let desired = desired_service(&*view(&self.incoming)?, self.space);
            Ok((self, desired.map_err(io::Error::other)?))
        };
        blocking.run(read).await.flatten()
    }
}

fn desired_service(view: &dyn View, space: Space) -> Result<Option<DesiredService>, ViewError> {
    let entities = entity::read::usage(view, space)?;
    let Some(service) = read::service(view, space)?.filter(|_| !entities.importing) else {
        return Ok(None);
    };
    let version = read::version(view, space, service.version)?;
    Ok(version.map(|version| DesiredService {
        spec: version.spec,
        scaled: service.scaled,
        entities,
    }))
}

fn view(incoming: &Option<Box<dyn IncomingCheckpoint>>) -> io::Result<Box<dyn View + Send + '_>> {
    let incoming = incoming.as_ref().expect("the download is only taken in drop");
    incoming.view()
}
