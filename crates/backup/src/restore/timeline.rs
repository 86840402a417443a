//! The times to which the log archive continues each set.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use machine::record::meta::ClusterMap;
use repository::log_archive::LogArchive;
use repository::{Cause, Error, Repository, SetManifest};
use types::PartitionId;

use super::{RestoreError, Scope};
use crate::snapshotter::{decode_map, sets};

/// The sets and the log archive of one cluster.
#[derive(Debug)]
pub(crate) struct Timeline {
    pub(crate) archive: LogArchive,
    /// What the windows are for.
    pub(super) scope: Scope,
    /// The sets that the archive continues, newest first.
    pub(crate) windows: Vec<Window>,
    /// The numbers and the times of all readable sets that have the scope, newest first.
    sets: Vec<(u64, u64)>,
    /// The newest set whose key is missing, and the error that names the key.
    missing_key: Option<(u64, Error)>,
}

/// The times that can be restored from one set.
#[derive(Debug, Clone)]
pub(crate) struct Window {
    pub(super) set: u64,
    pub(crate) times_ms: RangeInclusive<u64>,
}

/// The partitions whose logs a restore needs: the meta partition and those that have slots.
pub(crate) fn owners(map: &ClusterMap) -> BTreeSet<PartitionId> {
    let ids = map.partitions.iter().map(|partition| PartitionId(partition.id));
    ids.filter(|id| *id == PartitionId::META || map.has_slots(id.0))
        .collect()
}

/// The end of the second that holds `from_ms`. A restore to a second includes all of it.
pub fn first_second_ms(from_ms: u64) -> u64 {
    from_ms / 1000 * 1000 + 999
}

/// The end of the last second that is over at `until_ms`.
pub fn last_second_ms(until_ms: u64) -> u64 {
    (until_ms.saturating_add(1) / 1000 * 1000).saturating_sub(1)
}

/// Formats a time in UTC, as `--to` accepts it. The fraction is omitted at the end of a second.
pub(super) fn format_time(time_ms: u64) -> String {
    let format = if time_ms % 1000 == 999 {
        "%FT%T"
    } else {
        "%FT%T%.3f"
    };
    let time = i64::try_from(time_ms)
        .ok()
        .and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(
        || "the latest time".to_owned(),
        |time| time.format(format).to_string(),
    )
}

impl Timeline {
    /// Reads the windows of the sets from the newest one that precedes `from_ms`. The archive has many objects, and only
    /// those after that set are listed.
    pub(crate) async fn read(repository: &Repository, scope: Scope, from_ms: u64) -> Result<Timeline, Error> {
        let mut readable = Vec::new();
        let mut missing_key = None;
        for entry in sets(repository).await? {
            match entry.content {
                Ok(set) if scope.is_in(&set) => readable.push(set),
                Err(error) if error.cause.is_transient() => return Err(error),
                Err(error) if matches!(error.cause, Cause::MissingKey(_)) => {
                    missing_key = missing_key.or(Some((entry.id.number, error)))
                }
                Ok(_) | Err(_) => {}
            }
        }
        let first = readable.iter().position(|set| set.created_wall_ms <= from_ms);
        let archive = repository
            .log_archive(first.map(|first| &readable[first]))
            .await?;
        let window = |set: &SetManifest| {
            Some(Window {
                set: set.number,
                times_ms: set.created_wall_ms..=scope.until_ms(&archive, set)?,
            })
        };
        let listed = readable.iter().take(first.map_or(usize::MAX, |first| first + 1));
        Ok(Timeline {
            windows: listed.filter_map(window).collect(),
            sets: readable
                .iter()
                .map(|set| (set.number, set.created_wall_ms))
                .collect(),
            archive,
            scope,
            missing_key,
        })
    }

    /// Adds the windows from an earlier listing whose sets still exist.
    pub(crate) fn add_earlier(&mut self, windows: &[Window]) {
        let exists = |window: &&Window| self.sets.iter().any(|(set, _)| *set == window.set);
        self.windows.extend(windows.iter().filter(exists).cloned());
    }

    /// Explains why the repository has data that is later than `time_ms`, the end of the window of `set`.
    pub(super) fn later_data(&self, set: &SetManifest, time_ms: u64) -> Option<String> {
        if let Some((newer, taken_ms)) = self.sets.first().filter(|(_, taken_ms)| *taken_ms > time_ms) {
            let taken = format_time(*taken_ms);
            return Some(format!(
                "set {newer} of {taken} is later than the end of the log archive; restore without --to to get it"
            ));
        }
        let needed = self.scope.partitions(&decode_map(&set.map).ok()?);
        let logs = self.archive.segments.iter();
        let mut logs =
            logs.filter(|(partition, _)| self.scope == Scope::Cluster || needed.contains(partition));
        logs.find_map(|(partition, segments)| {
            let last = segments.last()?.id;
            let reached = self.archive.chain(set, *partition).segments.pop();
            let is_cut_off =
                last.until_ms > time_ms && reached.is_none_or(|reached| reached.id.last < last.last);
            is_cut_off.then(|| {
                format!(
                    "partition {partition} is archived until {}, but after a gap",
                    format_time(last.until_ms)
                )
            })
        })
    }

    /// The times that can be restored, in order, with gaps between them.
    pub(crate) fn intervals(&self) -> Vec<RangeInclusive<u64>> {
        let mut windows: Vec<_> = self
            .windows
            .iter()
            .map(|window| window.times_ms.clone())
            .collect();
        windows.sort_by_key(|times_ms| *times_ms.start());
        let mut intervals: Vec<RangeInclusive<u64>> = Vec::new();
        for next in windows {
            match intervals.last_mut() {
                Some(last) if *next.start() <= last.end().saturating_add(1) => {
                    *last = *last.start()..=*last.end().max(next.end());
                }
                _ => intervals.push(next),
            }
        }
        intervals
    }

    /// Returns the newest set from which `time_ms` can be restored, or `set` if it is one, and that time. `u64::MAX`
    /// stands for the latest time.
    pub(super) fn select(&mut self, time_ms: u64, set: Option<u64>) -> Result<(u64, u64), RestoreError> {
        self.windows
            .retain(|window| set.is_none_or(|set| set == window.set));
        let is_latest = time_ms == u64::MAX;
        let found = self
            .windows
            .iter()
            .find(|window| is_latest || window.times_ms.contains(&time_ms));
        // Without its key, a set may hide a later time.
        let hides = |(hidden, _): &(u64, Error)| found.is_none_or(|window| is_latest && *hidden > window.set);
        if let Some((_, error)) = self.missing_key.take().filter(hides) {
            return Err(error.into());
        }
        if let Some(window) = found {
            return Ok((window.set, time_ms.min(*window.times_ms.end())));
        }
        let intervals = self.intervals();
        // Prefer whole seconds, if the interval has one.
        let within =
            |interval: &RangeInclusive<u64>, near_ms: u64| near_ms.clamp(*interval.start(), *interval.end());
        let before = intervals.iter().rfind(|interval| *interval.end() < time_ms);
        let before = before.map(|interval| within(interval, last_second_ms(*interval.end())));
        let after = intervals.iter().find(|interval| *interval.start() > time_ms);
        let after = after.map(|interval| within(interval, first_second_ms(*interval.start())));
        Err(RestoreError::NotCovered {
            requested: format_time(time_ms),
            nearest: before.into_iter().chain(after).map(format_time).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_set_is_selected_and_other_times_are_refused_with_the_nearest() {
        let select = |time_ms, set| {
            let windows = [(3, 50_200..=60_500), (2, 20_000..=30_500), (1, 10_000..=30_400)];
            let mut timeline = Timeline {
                archive: LogArchive::default(),
                scope: Scope::Cluster,
                windows: windows.map(|(set, times_ms)| Window { set, times_ms }).into(),
                sets: Vec::new(),
                missing_key: None,
            };
            assert_eq!(timeline.intervals(), [10_000..=30_500, 50_200..=60_500]);
            timeline.select(time_ms, set).map_err(|error| error.to_string())
        };
        assert_eq!(select(19_999, None), Ok((1, 19_999)));
        assert_eq!(select(25_000, None), Ok((2, 25_000)));
        assert_eq!(select(25_000, Some(1)), Ok((1, 25_000)));
        assert_eq!(select(u64::MAX, None), Ok((3, 60_500)));
        assert_eq!(
            select(40_250, None).unwrap_err(),
            "1970-01-01T00:00:40.250 cannot be restored; the nearest that can are 1970-01-01T00:00:29 and 1970-01-01T00:00:50"
        );
    }
}
