//! Downloads the snapshot that contains a namespace, and turns it into the commands that copy the namespace
//! into a running cluster. For a service, only the desired state and the entities are read.
//!
//! This module never writes to the cluster. The caller proposes the commands.

use std::io;

use entity_machine::{self as entity, Import, Usage};
use env::{Blocking, Env};
use machine::command::{NamespaceSettings, Restore};
use machine::record::meta::{self, ClusterMap, service_of};
use machine::record::{Space, auth, kv, ownership};
use machine::restore::SpaceCopy;
use machine::{View, ViewError};
use repository::Cause;
use service_machine::{Spec, read};
use storage::ScratchState;
use tokio::runtime::Handle;
use types::PartitionId;

use super::source::space_of;
use super::timeline::format_time;
use super::{RestoreError, RestoreSource, Workspace, revision};
use crate::revocations::LatestCredentials;

/// A namespace in a downloaded snapshot. Dropping it deletes the local files.
pub struct FetchedNamespace {
    /// `None` only during `drop`.
    records: Option<Box<dyn ScratchState>>,
    /// The set, and the time to which it was replayed.
    pub(crate) source: RestoreSource,
    pub(crate) settings: Option<NamespaceSettings>,
    /// The names of the namespace's services.
    pub(crate) services: Vec<String>,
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
        if let (Some(records), Some(runtime)) = (self.records.take(), &self.blocking_handle) {
            drop(runtime.spawn_blocking(move || drop(records)));
        }
    }
}

/// What the meta partition holds about a namespace.
struct Entry {
    space: Space,
    partition: PartitionId,
    settings: Option<NamespaceSettings>,
    services: Vec<String>,
    access: Vec<auth::Entry>,
}

impl Entry {
    fn find(map: &ClusterMap, name: &str) -> Option<Entry> {
        let known = map.namespaces.iter().find(|known| known.name == name)?;
        let space = space_of(known);
        let is_child = |other: &&String| service_of(other).is_some_and(|(parent, _)| parent == name);
        let names = map.namespaces.iter().map(|other| &other.name);
        Some(Entry {
            space,
            partition: map.partition_of(space.slot),
            settings: known.settings,
            services: names.filter(is_child).cloned().collect(),
            access: Vec::new(),
        })
    }

    async fn read(workspace: &Workspace, source: &RestoreSource, name: &str) -> Result<Entry, RestoreError> {
        let time = source.time_ms().map(format_time);
        let place = time
            .as_ref()
            .map_or_else(|| "in the set".to_owned(), |time| format!("at {time}"));
        let mut entry = Entry::find(source.map(), name);
        if time.is_some() || (service_of(name).is_none() && source.has_access_control()) {
            let partition = PartitionId::META;
            let uncounted = Workspace {
                fetched: Default::default(),
                ..workspace.clone()
            };
            let records = uncounted.load(source, partition).await?;
            let name = name.to_owned();
            let credentials = LatestCredentials::read(source.repository()).await?;
            let read = workspace.blocking.run(move || {
                // A set's own map is newer than its snapshot of the meta partition, but older than a replayed one.
                if time.is_some() {
                    entry = Entry::find(&meta::read(&*records)?, &name);
                }
                if let Some(entry) = &mut entry {
                    entry.access = credentials.entries_of(&*records, entry.space.namespace.0)?;
                }
                Ok::<_, ViewError>(entry)
            });
            let read = read.await.and_then(|entry| entry.map_err(io::Error::other));
            entry = read.map_err(|source| RestoreError::Disk { partition, source })?;
        }
        entry.ok_or_else(|| source.not_found(name, &place))
    }
}

/// Finds a namespace in the source, whose time becomes the latest that the namespace's partition has if that is requested.
async fn resolve(
    workspace: &Workspace,
    mut source: RestoreSource,
    name: &str,
) -> Result<(RestoreSource, Entry), RestoreError> {
    loop {
        let entry = Entry::read(workspace, &source, name).await?;
        match source.limited_to(entry.partition) {
            Some(earlier) => source = earlier,
            None => return Ok((source, entry)),
        }
    }
}

/// Checks that a namespace can be restored to the source's time. Returns that time, and the services that it had then.
pub(crate) async fn preview(
    workspace: &Workspace,
    source: RestoreSource,
    name: &str,
) -> Result<(Option<u64>, Vec<String>), RestoreError> {
    let (source, entry) = resolve(workspace, source, name).await?;
    source.segments(entry.partition)?;
    Ok((source.time_ms(), entry.services))
}

/// Downloads a namespace or a service as it is in the source, or else at `revision`. Its access control entries come from
/// the meta partition.
pub(crate) async fn fetch(
    workspace: &Workspace,
    mut source: RestoreSource,
    name: &str,
    revision: Option<i64>,
    env: &Env,
) -> Result<FetchedNamespace, RestoreError> {
    let mut records = None;
    if let Some(revision) = revision {
        let found = revision::find(workspace, &source, name, revision).await?;
        source = found.source;
        records = Some(found.records);
    }
    let (source, entry) = resolve(workspace, source, name).await?;
    let partition = entry.partition;
    let records = match records {
        Some(records) => records,
        None => workspace.load(&source, partition).await?,
    };
    let disk = |error: ViewError| RestoreError::Disk {
        partition,
        source: io::Error::other(error),
    };
    if ownership::read(&*records)
        .map_err(disk)?
        .holding(entry.space.slot)
        .is_none()
    {
        let text =
            format!("partition {partition} lacks the namespace at that time; the clocks may have disagreed");
        return Err(source.set_error(Cause::Invalid(text)));
    }
    let copy = SpaceCopy::new(&*records, entry.space, env.rng.nonzero()).map_err(disk)?;
    let mut copy = copy.ok_or_else(|| {
        if source.time_ms().is_some() {
            return source.not_found(name, "at that time, when it was still being restored");
        }
        let text = "the namespace is incomplete: it was being restored at that time";
        source.set_error(Cause::Invalid(text.to_owned()))
    })?;
    if copy.metadata().deleted && source.time_ms().is_some() {
        return Err(source.not_found(name, "at that time"));
    }
    copy.set_time(env.clock.wall_ms());
    Ok(FetchedNamespace {
        records: Some(records),
        source,
        settings: entry.settings,
        services: entry.services,
        space: entry.space,
        copy,
        access: entry.access,
        blocking_handle: match env.blocking {
            Blocking::Pool => Some(Handle::current()),
            Blocking::Inline => None,
        },
    })
}

impl FetchedNamespace {
    /// Returns the namespace's metadata at the time of the snapshot.
    pub fn metadata(&self) -> &kv::Namespace {
        self.copy.metadata()
    }

    /// The id that the namespace has in the source.
    pub(crate) fn id(&self) -> types::NamespaceId {
        self.space.namespace
    }

    /// The token in this restore's commands.
    pub(crate) fn token(&self) -> u64 {
        self.copy.abort().token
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
            let step = self.copy.step(view(&self.records));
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
            let step = entity::read::export(view(&self.records), self.space, Some(&previous));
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
            let desired = desired_service(view(&self.records), self.space);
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

fn view(records: &Option<Box<dyn ScratchState>>) -> &dyn View {
    records.as_deref().expect("the download is only taken in drop")
}
