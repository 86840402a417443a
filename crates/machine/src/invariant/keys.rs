//! Checks that a key space's heads, versions, log and counters agree, and that a finished compaction has left
//! nothing obsolete.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Violations, family};
use crate::command::BATCH_FORMAT;
use crate::record::key::{self, Kind};
use crate::record::kv::{self, KvRecord, Namespace};
use crate::record::versions::Version;
use crate::record::{Space, decode};
use crate::view::{View, ViewError};

type Versions = BTreeMap<Bytes, Vec<(i64, Version)>>;
/// The events of each key, oldest first.
type Events<'a> = BTreeMap<&'a Bytes, Vec<&'a KvRecord>>;

pub(super) fn check(view: &dyn View, space: Space, violations: &mut Violations) -> Result<(), ViewError> {
    let mut metadata = kv::namespace(view, space)?;
    violations.require(
        metadata.compact_revision <= metadata.revision && metadata.revision >= 1,
        || format!("{space:?}: impossible revisions {metadata:?}"),
    );
    if let Some(import) = metadata.restoring().and_then(|restore| restore.import) {
        // An import sets the revisions, and starts compaction, only when it is published.
        metadata.revision = import.revision;
        metadata.compact_revision = import.revision;
        metadata.compaction_pending = true;
    }
    let untouched = metadata.restoring().is_none() || metadata.revision == metadata.compact_revision;
    violations.require(untouched, || {
        format!("{space:?}: written to while it is being restored: {metadata:?}")
    });
    let versions = versions(view, space)?;
    let log = log(view, space, &metadata, violations)?;
    let mut events = Events::new();
    for event in log.values() {
        events.entry(&event.kv.key).or_default().push(event);
    }
    heads(view, space, &metadata, &events, &log, violations)?;
    let keys: BTreeSet<&Bytes> = versions.keys().chain(events.keys().copied()).collect();
    for key in keys {
        let events = events.get(key).map_or(&[][..], Vec::as_slice);
        let versions = versions.get(key).map_or(&[][..], Vec::as_slice);
        links(space, events, violations);
        index(space, key, events, versions, violations);
        if !metadata.compaction_pending {
            compacted(space, &metadata, key, events, violations);
        }
    }
    Ok(())
}

fn versions(view: &dyn View, space: Space) -> Result<Versions, ViewError> {
    let mut versions = Versions::new();
    for (family_key, value) in family(view, space, Kind::Version)? {
        let (escaped, revision) = key::split_version(&family_key)?;
        let version = decode("a version record", value)?;
        versions
            .entry(key::unescape(escaped)?)
            .or_default()
            .push((revision, version));
    }
    Ok(versions)
}

fn log(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    violations: &mut Violations,
) -> Result<BTreeMap<(i64, u32), KvRecord>, ViewError> {
    let mut log = BTreeMap::new();
    let mut total = 0;
    for (family_key, value) in family(view, space, Kind::Log)? {
        let at = key::split_log(&family_key)?;
        let record: KvRecord = decode("a log record", value)?;
        total += record.size_bytes();
        violations.require(
            (record.kv.mod_revision, record.sub) == at && at.0 <= metadata.revision,
            || format!("{space:?}: log record {at:?} has mismatched contents {record:?}"),
        );
        log.insert(at, record);
    }
    violations.require(total == metadata.total_bytes, || {
        format!(
            "{space:?}: total_bytes is {}, but the log holds {total} bytes",
            metadata.total_bytes
        )
    });
    Ok(log)
}

/// Each event agrees with the one before it on the back pointer and the gap.
fn links(space: Space, events: &[&KvRecord], violations: &mut Violations) {
    for (before, event) in events.iter().zip(events.iter().skip(1)) {
        let position = event.position();
        let is_linked = match event.previous {
            Some(previous) => previous == before.position(),
            None => before.delete || !(before.unindexed || event.unindexed),
        };
        violations.require(is_linked, || {
            format!(
                "{space:?}: log record {position:?} follows {:?}, but points to {:?}",
                before.position(),
                event.previous
            )
        });
        violations.require(event.unindexed || event.gap_created == before.gap(), || {
            format!("{space:?}: log record {position:?} misstates the gap before it: {event:?}")
        });
    }
}

/// A key has version records for exactly its indexed events.
fn index(
    space: Space,
    key: &Bytes,
    events: &[&KvRecord],
    versions: &[(i64, Version)],
    violations: &mut Violations,
) {
    let indexed = events.iter().filter(|event| event.delete || !event.unindexed);
    let expected: Vec<_> = indexed
        .map(|event| (event.kv.mod_revision, event.version()))
        .collect();
    for entry in &expected {
        violations.require(versions.contains(entry), || {
            format!("{space:?}: log record {entry:?} of {key:?} has no version")
        });
    }
    for entry in versions {
        violations.require(expected.contains(entry), || {
            format!("{space:?}: version {entry:?} of {key:?} has no log record")
        });
    }
}

fn heads(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    events: &Events<'_>,
    log: &BTreeMap<(i64, u32), KvRecord>,
    violations: &mut Violations,
) -> Result<(), ViewError> {
    let mut keys = 0;
    let mut live = 0;
    for (family_key, value) in family(view, space, Kind::Head)? {
        let record: KvRecord = decode("a head record", value)?;
        let at = (record.kv.mod_revision, record.sub);
        let record = match log.get(&at) {
            Some(event)
                if [0, BATCH_FORMAT]
                    .map(|format| event.without_value(format))
                    .contains(&record) =>
            {
                event.clone()
            }
            _ => record,
        };
        keys += 1;
        live += record.size_bytes();
        violations.require(record.kv.key == family_key && !record.delete, || {
            format!("{space:?}: the head of {family_key:?} has mismatched contents {record:?}")
        });
        let newest = events.get(&family_key).and_then(|events| events.last());
        let newest = newest.map(|event| (event.kv.mod_revision, event.sub));
        violations.require(newest == Some(at), || {
            format!("{space:?}: the head of {family_key:?} is at {at:?}, its newest version is {newest:?}")
        });
        violations.require(log.get(&at) == Some(&record), || {
            format!("{space:?}: the head of {family_key:?} differs from log record {at:?}")
        });
    }
    violations.require((keys, live) == (metadata.keys, metadata.live_bytes), || {
        format!("{space:?}: found {keys} keys with {live} bytes, but the metadata is {metadata:?}")
    });
    let latest = events.values().filter_map(|events| events.last());
    let alive = latest.filter(|event| !event.delete).count() as u64;
    violations.require(alive == keys, || {
        format!("{space:?}: {alive} keys have a live latest version, but {keys} have heads")
    });
    Ok(())
}

/// After compaction, a key has at most one event at or below the compact revision, and no tombstone below it.
fn compacted(
    space: Space,
    metadata: &Namespace,
    key: &Bytes,
    events: &[&KvRecord],
    violations: &mut Violations,
) {
    let compact = metadata.compact_revision;
    let below = &events[..events.partition_point(|event| event.kv.mod_revision <= compact)];
    let superfluous = below.len() > 1
        || below
            .iter()
            .any(|event| event.delete && event.kv.mod_revision < compact);
    violations.require(!superfluous, || {
        let below: Vec<_> = below.iter().map(|event| event.position()).collect();
        format!("{space:?}: {key:?} still has versions {below:?} after compaction at {compact}")
    });
}
