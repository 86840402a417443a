//! Converts API requests to state machine commands. These functions are pure and do not repeat the state
//! machine's validation.

use std::collections::BTreeSet;

use machine::record::meta::ClusterMap;
use machine::record::snapshot::{
    Begin, Cause, Label, PutSchedule, RequestedPartition, ScheduleSettings, SetLimits,
};
use node::{KeySpace, ServerError};
use proto::v1;
use types::PartitionId;

/// Builds the command that starts a job. `space` is the key space of the request's namespace, if it has one.
pub fn begin(
    request: v1::CreateSnapshotRequest,
    space: Option<&KeySpace>,
    map: &ClusterMap,
) -> Result<Begin, ServerError> {
    let requested = requested_partitions(&request, space, map)?;
    let label = |(key, value)| Label { key, value };
    let all = map.partitions.iter().map(|known| known.id);
    Ok(Begin {
        with_set: requested.iter().map(|requested| requested.partition).eq(all),
        partitions: requested,
        labels: request.labels.into_iter().map(label).collect(),
        cause: Cause::Manual as i32,
        namespace: space.map_or(0, |space| space.id.0),
        generation: 0,
        without_quorum: Vec::new(),
    })
}

/// Returns the requested partitions, sorted and deduplicated.
fn requested_partitions(
    request: &v1::CreateSnapshotRequest,
    space: Option<&KeySpace>,
    map: &ClusterMap,
) -> Result<Vec<RequestedPartition>, ServerError> {
    let mut partitions: BTreeSet<u32> = request.partitions.iter().copied().collect();
    match space {
        Some(space) if partitions.is_empty() => {
            partitions.insert(space.partition.0);
        }
        Some(space) if !partitions.contains(&space.partition.0) => {
            let text = format!(
                "namespace '{}' is in partition {}, which the request does not include",
                space.name, space.partition
            );
            return Err(ServerError::Invalid { text });
        }
        None if partitions.is_empty() => partitions.extend(map.partitions.iter().map(|known| known.id)),
        Some(_) | None => {}
    }
    let minima = &request.min_log_indexes;
    if let Some(stray) = minima.keys().find(|id| !partitions.contains(id)) {
        let partition = PartitionId(*stray);
        return Err(ServerError::UnknownPartition { partition });
    }
    let requested = partitions.into_iter().map(|partition| RequestedPartition {
        partition,
        min_index: request
            .min_log_index
            .max(minima.get(&partition).copied().unwrap_or(0)),
    });
    Ok(requested.collect())
}

/// Builds the command that sets or removes a namespace's schedule, or the cluster's if `namespace` is 0.
pub fn put_schedule(request: &v1::SetSnapshotScheduleRequest, namespace: u32) -> PutSchedule {
    let requested = request.schedule.clone().unwrap_or_default();
    let settings = ScheduleSettings {
        interval_ms: requested.interval_ms,
        entries: requested.entries,
        bytes: requested.bytes,
        keep_last: requested.keep_last,
        keep_ms: requested.keep_ms,
        from_minute: requested.window_from_minute,
        until_minute: requested.window_until_minute,
        paused: requested.paused,
    };
    PutSchedule {
        namespace,
        generation: 0,
        settings: (!request.remove).then_some(settings),
    }
}

/// Builds the command that sets the cluster-wide limit on concurrent attempts.
pub fn set_limits(request: &v1::SetSnapshotLimitsRequest) -> SetLimits {
    SetLimits {
        attempts: request.limits.unwrap_or_default().at_once,
    }
}

#[cfg(test)]
mod tests {
    use machine::record::meta::Partition;

    use super::*;

    #[test]
    fn only_a_job_for_all_partitions_creates_a_set() {
        let partition = |id| Partition {
            id,
            ..Partition::default()
        };
        let map = ClusterMap {
            partitions: (0..3).map(partition).collect(),
            ..ClusterMap::default()
        };
        for (partitions, requested, with_set) in [
            (vec![1, 0, 1], vec![0, 1], false),
            (vec![2, 0, 1], vec![0, 1, 2], true),
            (vec![7, 8, 9], vec![7, 8, 9], false),
            (vec![], vec![0, 1, 2], true),
        ] {
            let request = v1::CreateSnapshotRequest {
                partitions,
                ..v1::CreateSnapshotRequest::default()
            };
            let begin = begin(request, None, &map).expect("valid request");
            let found: Vec<u32> = begin
                .partitions
                .iter()
                .map(|requested| requested.partition)
                .collect();
            assert_eq!((found, begin.with_set), (requested, with_set));
        }
    }
}
