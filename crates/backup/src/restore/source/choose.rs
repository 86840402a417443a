//! Selects a cluster and one of its sets, and explains why newer sets are passed over.

use machine::record::meta::ClusterMap;
use repository::{CatalogEntry, Cause, Error, SetId, SetManifest};
use types::ClusterId;
use types::epoch::CLUSTER_VERSION;

use super::SetSelector;
use crate::restore::{RestoreError, Scope};
use crate::snapshotter::decode_map;

/// The selected set, and what the search found about its neighbours.
#[derive(Debug)]
pub(super) struct ChosenSet {
    pub(super) set: SetManifest,
    pub(super) map: ClusterMap,
    /// Why newer sets were skipped.
    pub(super) passed_over: Vec<String>,
    /// The newest older set that appears to be complete.
    pub(super) before: Option<u64>,
}

impl ChosenSet {
    /// Attributes the error to this set, if its cause is specific to the set.
    pub(super) fn set_error(&self, error: Error) -> RestoreError {
        set_error(self.set.number, self.before, error)
    }
}

/// Distinguishes defects of the set, where an older set may work, from failures of the repository.
fn set_error(set: u64, before: Option<u64>, source: Error) -> RestoreError {
    match &source.cause {
        Cause::Missing
        | Cause::Corrupt(_)
        | Cause::Format { .. }
        | Cause::Foreign(_)
        | Cause::PendingDeletion
        | Cause::Revoked
        | Cause::Invalid(_) => RestoreError::UnusableSet { set, before, source },
        Cause::Credentials
        | Cause::Rejected
        | Cause::Throttled
        | Cause::Timeout
        | Cause::Unavailable
        | Cause::MissingKey(_)
        | Cause::Full
        | Cause::Local(_) => RestoreError::Repository(source),
    }
}

pub(super) fn choose_cluster(
    url: &str,
    found: Vec<ClusterId>,
    selector: Option<ClusterId>,
) -> Result<ClusterId, RestoreError> {
    let url = url.to_owned();
    match (selector, found.as_slice()) {
        (Some(id), _) if found.contains(&id) => Ok(id),
        (Some(id), _) => {
            let what = format!("snapshots of cluster {id}");
            Err(RestoreError::NotFound { url, what })
        }
        (None, [only]) => Ok(*only),
        (None, []) => {
            let what = "snapshots".to_owned();
            Err(RestoreError::NotFound { url, what })
        }
        (None, _) => Err(RestoreError::AmbiguousCluster { url, found }),
    }
}

/// Selects a set from `found`, which must be sorted newest first.
pub(super) fn choose(
    url: &str,
    found: Vec<CatalogEntry<SetId, SetManifest>>,
    scope: Scope,
    selector: SetSelector,
) -> Result<ChosenSet, RestoreError> {
    // A transient error says nothing about the set, so fail instead of falling back to an older one.
    let read = found.into_iter().map(|found| match found.content {
        Err(error) if error.cause.is_transient() => Err(error),
        content => {
            let is_named = matches!(selector, SetSelector::Number(set) if set.0 == found.id.number);
            let read = content.and_then(|set| {
                let map = checked_map(&set)?;
                if !is_named && !scope.is_in(&set) {
                    return Err(partial_error(&set));
                }
                Ok((map, set))
            });
            Ok((found.id.number, read))
        }
    });
    let mut newer = read.collect::<Result<Vec<_>, _>>()?;
    let index = newer.iter().position(|(number, read)| match (selector, read) {
        (SetSelector::Number(set), _) => set.0 == *number,
        // Nor does a missing key.
        (_, Err(error)) if matches!(error.cause, Cause::MissingKey(_)) => true,
        (SetSelector::Latest | SetSelector::Newest | SetSelector::PointInTime { .. }, read) => read.is_ok(),
        (SetSelector::Until(wall_ms), read) => {
            read.as_ref().is_ok_and(|(_, set)| set.created_wall_ms <= wall_ms)
        }
    });
    // If no set is usable, report the error of the newest.
    let index = index.or((selector == SetSelector::Latest && !newer.is_empty()).then_some(0));
    let Some(index) = index else {
        let what = match selector {
            SetSelector::Number(set) => format!("set {set}"),
            SetSelector::Latest | SetSelector::Newest | SetSelector::PointInTime { .. } => {
                "snapshot set".to_owned()
            }
            SetSelector::Until(_) => "snapshot set created at or before that time".to_owned(),
        };
        let url = url.to_owned();
        return Err(RestoreError::NotFound { url, what });
    };
    let mut older = newer.split_off(index).into_iter();
    let (number, read) = older.next().expect("the index is in range");
    let before = older.find(|(_, read)| read.is_ok()).map(|(number, _)| number);
    let (map, set) = read.map_err(|error| set_error(number, before, error))?;
    let errors = newer.into_iter().filter_map(|(_, read)| read.err());
    let passed_over = match selector {
        SetSelector::Number(_) | SetSelector::PointInTime { .. } => Vec::new(),
        SetSelector::Latest | SetSelector::Newest | SetSelector::Until(_) => {
            errors.map(|error| error.to_string()).collect()
        }
    };
    Ok(ChosenSet {
        set,
        map,
        passed_over,
        before,
    })
}

/// The error for a restore that needs a partition which the set lacks.
pub(super) fn partial_error(set: &SetManifest) -> Error {
    let missing: Vec<String> = set.missing_partitions.iter().map(u32::to_string).collect();
    let text = format!(
        "it lacks partition {}, which had no quorum, and restores only the namespaces of the others",
        missing.join(", ")
    );
    Error::new("restore", format!("set {}", set.number), Cause::Invalid(text))
}

/// Returns the set's cluster map, after checking that the set accounts for every partition and that this build
/// supports its cluster version.
fn checked_map(set: &SetManifest) -> Result<ClusterMap, Error> {
    let refuse = |cause| Err(Error::new("restore", format!("set {}", set.number), cause));
    let corrupt = |text: &str| refuse(Cause::Corrupt(text.to_owned()));
    let Ok(map) = decode_map(&set.map) else {
        return corrupt("the set's cluster map cannot be decoded");
    };
    let Some(cluster) = &map.cluster else {
        return corrupt("the set has no cluster map");
    };
    if cluster.version > CLUSTER_VERSION.0 {
        return refuse(Cause::Format {
            found: cluster.version,
            known: CLUSTER_VERSION.0,
        });
    }
    let mapped = map.partitions.iter().map(|partition| partition.id);
    let mapped = mapped.filter(|id| !set.missing_partitions.contains(id));
    if !mapped.eq(set.ids().map(|id| id.partition.0)) {
        let text = "the set does not cover all partitions".to_owned();
        return refuse(Cause::Invalid(text));
    }
    Ok(map)
}
