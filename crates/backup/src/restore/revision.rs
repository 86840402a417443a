//! Finds a revision of a namespace in the log archive.
//!
//! The search starts at the newest set that precedes the revision. It replays the meta partition to learn where the
//! namespace was, and then each of those partitions in turn, until a command reaches the revision.

use std::io;

use machine::command::{Body, RestoreStep};
use machine::outcome::CommandResult;
use machine::record::meta::{self, ClusterMap};
use machine::record::{Space, kv};
use machine::{Batch, Effect, Outcome, View, ViewError};
use storage::ScratchState;
use types::{NamespaceId, PartitionId, Slot};

use super::replay::{Observer, Workspace};
use super::{RestoreError, RestoreSource};

/// A namespace at the requested revision.
pub(super) struct Found {
    /// The set, with the time of the revision.
    pub(super) source: RestoreSource,
    /// The records of its partition.
    pub(super) records: Box<dyn ScratchState>,
}

/// The key space that has a name, and its partition.
type Place = (Space, PartitionId);

/// Records the places of a name while the meta partition is replayed.
struct Whereabouts {
    name: String,
    /// Each with the time from which it holds. `None` while there is no such namespace.
    places: Vec<(u64, Option<Place>)>,
}

impl Whereabouts {
    fn update(&mut self, view: &dyn View, time_ms: u64) -> Result<(), ViewError> {
        let slot = Slot::of_namespace(&self.name);
        let map = ClusterMap {
            cluster: meta::cluster(view)?,
            slots: meta::slots(view)?,
            ..ClusterMap::default()
        };
        let mut place = None;
        meta::visit_namespaces(view, |namespace| {
            if namespace.name == self.name {
                place = Some((
                    Space::new(slot, NamespaceId(namespace.id)),
                    map.partition_of(slot),
                ));
            }
        })?;
        if self.places.last().is_none_or(|(_, last)| *last != place) {
            self.places.push((time_ms, place));
        }
        Ok(())
    }
}

impl Observer for Whereabouts {
    fn applied(&mut self, view: &dyn View, batch: &Batch, outcome: &Outcome) -> Result<(), ViewError> {
        if outcome.effects.contains(&Effect::MetaChanged) {
            self.update(view, batch.wall_ms)?;
        }
        Ok(())
    }
}

/// Ends a replay at the first command that takes a key space to a revision, or past it.
struct UpToRevision {
    space: Space,
    revision: i64,
    /// The highest revision before that.
    before: i64,
    /// The revision and the time of that command.
    reached: Option<(i64, u64)>,
}

impl Observer for UpToRevision {
    fn last_command(&mut self, batch: &Batch, outcome: &Outcome) -> Option<usize> {
        for (count, (command, reply)) in (1..).zip(batch.commands.iter().zip(&outcome.replies)) {
            if Space::from_wire(command.slot, command.namespace) != Some(self.space) {
                continue;
            }
            // A namespace that is being restored has its new revision before it has its keys, and every reply carries that.
            let leaves_revision = match &command.body {
                _ if matches!(reply.result, Some(CommandResult::Refused(_))) => true,
                Some(Body::Restore(restore)) => !matches!(restore.step, Some(RestoreStep::Publish(_))),
                Some(
                    Body::CompactStep(_)
                    | Body::NamespaceConfigure(_)
                    | Body::SessionOpen(_)
                    | Body::SessionExpire(_),
                ) => true,
                _ => false,
            };
            if leaves_revision {
                continue;
            }
            if reply.revision >= self.revision {
                self.reached = Some((reply.revision, batch.wall_ms));
                return Some(count);
            }
            self.before = self.before.max(reply.revision);
        }
        None
    }
}

struct Search<'a> {
    workspace: &'a Workspace,
    name: &'a str,
    revision: i64,
    /// The key space that last had the name, apart from those that have been searched.
    space: Option<Space>,
    searched: &'a [Space],
    /// The nearest revisions that are known to be restorable.
    before: Option<i64>,
    after: Option<i64>,
}

/// Returns the state in which a namespace with this `name` was at `revision`. If several have had the name, it is the
/// last one that had the revision. `latest` is at the latest time.
pub(super) async fn find(
    workspace: &Workspace,
    latest: &RestoreSource,
    name: &str,
    revision: i64,
) -> Result<Found, RestoreError> {
    let latest = latest.with_all_windows().await?;
    let mut searched = Vec::new();
    let mut before = None;
    let mut after = None;
    loop {
        let mut search = Search {
            workspace,
            name,
            revision,
            space: None,
            searched: &searched,
            before: None,
            after: None,
        };
        if let Some(found) = search.in_all_windows(&latest).await? {
            return Ok(found);
        }
        before = before.max(search.before);
        after = after.into_iter().chain(search.after).min();
        let Some(space) = search.space else { break };
        searched.push(space);
    }
    if searched.is_empty() {
        return Err(latest.not_found(name, "in the log archive"));
    }
    let describe = |revision: i64| format!("revision {revision}");
    Err(RestoreError::NotCovered {
        requested: describe(revision),
        nearest: before.into_iter().chain(after).map(describe).collect(),
    })
}

fn read_error(partition: PartitionId) -> impl Fn(ViewError) -> RestoreError {
    move |error| RestoreError::Disk {
        partition,
        source: io::Error::other(error),
    }
}

impl Search<'_> {
    async fn in_all_windows(&mut self, latest: &RestoreSource) -> Result<Option<Found>, RestoreError> {
        let mut newer_ms = u64::MAX;
        for window in latest.windows() {
            let until_ms = newer_ms.clamp(*window.times_ms.start(), *window.times_ms.end());
            newer_ms = *window.times_ms.start();
            let source = latest.with_set(window.set, until_ms).await?;
            let found = self.in_window(source, newer_ms).await?;
            if found.is_some() || self.before.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Whether the source's set has the namespace at a later revision already.
    fn is_too_new(&mut self, source: &RestoreSource) -> bool {
        let located = source.locate(self.name).ok();
        let later = located.filter(|found| Some(found.space) == self.space && found.revision > self.revision);
        self.after = later.map(|found| found.revision).or(self.after);
        later.is_some()
    }

    async fn in_window(
        &mut self,
        source: RestoreSource,
        from_ms: u64,
    ) -> Result<Option<Found>, RestoreError> {
        if self.is_too_new(&source) {
            return Ok(None);
        }
        let records = self.workspace.open(&source, PartitionId::META).await?;
        let mut observer = Whereabouts {
            name: self.name.to_owned(),
            places: Vec::new(),
        };
        observer
            .update(&*records, from_ms)
            .map_err(read_error(PartitionId::META))?;
        let replay = self
            .workspace
            .replay(&source, PartitionId::META, records, observer)
            .await?;
        let places = replay.observer.places;
        drop(replay.records);
        let mut spaces = places.iter().rev().filter_map(|(_, place)| Some((*place)?.0));
        self.space = self.space.or(spaces.find(|space| !self.searched.contains(space)));
        if self.is_too_new(&source) {
            return Ok(None);
        }
        for (index, &(since_ms, place)) in places.iter().enumerate() {
            let Some((space, partition)) = place.filter(|(space, _)| Some(*space) == self.space) else {
                continue;
            };
            let since_ms = since_ms.max(from_ms);
            // A partition that has lost the namespace need not be archived past that millisecond. One that has received
            // it may not be archived as far as the window reaches, or not at all if it was recovered.
            let reach_ms = source.reach_ms(partition);
            if reach_ms.saturating_add(1) < since_ms {
                continue;
            }
            let left_ms = places
                .get(index + 1)
                .map(|(left_ms, _)| *left_ms)
                .or(source.time_ms());
            let stay = source.at(left_ms.unwrap_or(0).min(reach_ms).max(from_ms));
            let records = self.workspace.open(&stay, partition).await?;
            let metadata = kv::namespace(&*records, space).map_err(read_error(partition))?;
            let before = match metadata.restoring() {
                // The keys of this revision are gone or incomplete, so only an older set leads to it.
                Some(restore) if restore.in_place => metadata.revision + 1,
                Some(_) => 1,
                None => metadata.revision,
            };
            if before == self.revision {
                let source = source.at(since_ms);
                return Ok(Some(Found { source, records }));
            }
            let observer = UpToRevision {
                space,
                revision: self.revision,
                before,
                reached: None,
            };
            let replay = self.workspace.replay(&stay, partition, records, observer).await?;
            self.before = self.before.max(Some(replay.observer.before));
            match replay.observer.reached {
                Some((revision, time_ms)) if revision == self.revision => {
                    let source = source.at(time_ms.max(since_ms));
                    let records = replay.records;
                    return Ok(Some(Found { source, records }));
                }
                Some((revision, _)) => {
                    self.after = Some(revision);
                    break;
                }
                None => {}
            }
        }
        Ok(None)
    }
}
