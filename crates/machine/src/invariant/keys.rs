//! Checks that a key space's heads, versions, log and counters agree, and that a finished compaction has left
//! nothing obsolete.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Violations, family};
use crate::command::BATCH_FORMAT;
use crate::record::key::{self, Kind};
use crate::record::kv::{self, EventPosition, KvRecord, Namespace, Version};
use crate::record::{Space, decode};
use crate::view::{View, ViewError};

type Versions = BTreeMap<Bytes, Vec<(i64, Version)>>;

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
    let log = log(view, space, &metadata, &versions, violations)?;
    heads(view, space, &metadata, &versions, &log, violations)?;
    for (key, versions) in &versions {
        for (revision, version) in versions {
            violations.require(log.contains_key(&(*revision, version.sub)), || {
                format!(
                    "{space:?}: version {revision}/{} of {key:?} has no log record",
                    version.sub
                )
            });
        }
        if !metadata.compaction_pending {
            compacted(space, &metadata, key, versions, violations);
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
    versions: &Versions,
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
        let key_versions = versions.get(&record.kv.key).map_or(&[][..], Vec::as_slice);
        let version = Version {
            sub: at.1,
            delete: record.delete,
        };
        let indexed = key_versions.contains(&(at.0, version));
        violations.require(indexed, || {
            format!(
                "{space:?}: log record {at:?} of {:?} has no version",
                record.kv.key
            )
        });
        let before = key_versions.iter().rfind(|(revision, _)| *revision < at.0);
        if let (Some(previous), Some(&(revision, Version { sub, .. }))) = (record.previous, before) {
            violations.require(previous == EventPosition { revision, sub }, || {
                format!("{space:?}: log record {at:?} follows {revision}/{sub}, but points to {previous:?}")
            });
        }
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

fn heads(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    versions: &Versions,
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
        let newest = versions.get(&family_key).and_then(|versions| versions.last());
        violations.require(
            newest.is_some_and(|(revision, version)| (*revision, version.sub) == at),
            || {
                format!(
                    "{space:?}: the head of {family_key:?} is at {at:?}, its newest version is {newest:?}"
                )
            },
        );
        violations.require(log.get(&at) == Some(&record), || {
            format!("{space:?}: the head of {family_key:?} differs from log record {at:?}")
        });
    }
    violations.require((keys, live) == (metadata.keys, metadata.live_bytes), || {
        format!("{space:?}: found {keys} keys with {live} bytes, but the metadata is {metadata:?}")
    });
    let alive = |versions: &&Vec<(i64, Version)>| versions.last().is_some_and(|(_, version)| !version.delete);
    let alive = versions.values().filter(alive).count() as u64;
    violations.require(alive == keys, || {
        format!("{space:?}: {alive} keys have a live latest version, but {keys} have heads")
    });
    Ok(())
}

/// After compaction, a key has at most one version at or below the compact revision, and no tombstone below
/// it.
fn compacted(
    space: Space,
    metadata: &Namespace,
    key: &Bytes,
    versions: &[(i64, Version)],
    violations: &mut Violations,
) {
    let compact = metadata.compact_revision;
    let below: Vec<_> = versions
        .iter()
        .filter(|(revision, _)| *revision <= compact)
        .collect();
    let superfluous = below.len() > 1
        || below
            .iter()
            .any(|(revision, version)| version.delete && *revision < compact);
    violations.require(!superfluous, || {
        format!("{space:?}: {key:?} still has versions {below:?} after compaction at {compact}")
    });
}
