//! `holdfast snapshot schedule`: the schedule and retention of automatic snapshots.

use super::values::{self, Window};
use super::{Session, table};
use crate::args::{bytes, duration};
use crate::failure::{Failure, Result};
use holdfast_client::{ErrorKind, v1};
use serde::Serialize;
use std::time::Duration;

#[derive(clap::Args, Debug)]
pub struct Schedule {
    /// Use this namespace's schedule, which runs in addition to the cluster's
    #[arg(short, long)]
    namespace: Option<String>,
    /// Delete the schedule
    #[arg(long, conflicts_with = "Settings")]
    remove: bool,
    #[command(flatten)]
    settings: Settings,
}

/// Settings of a schedule.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Snapshot all partitions at this interval, such as 1h; 0 disables it
    #[arg(long, value_parser = duration)]
    interval: Option<Duration>,
    /// Snapshot a partition after this many log entries; 0 disables it
    #[arg(long)]
    entries: Option<u64>,
    /// Snapshot a partition after this much was written to it, such as 1GiB; 0 disables it
    #[arg(long, value_parser = bytes)]
    bytes: Option<u64>,
    /// Keep this many most recent sets; 0 disables retention by count
    #[arg(long, value_name = "SETS")]
    keep: Option<u32>,
    /// Keep sets younger than this, such as 30d; 0 disables retention by age
    #[arg(long, value_parser = duration)]
    keep_for: Option<Duration>,
    /// Start snapshots only in this daily UTC window, such as 22:30-6, or `any`
    #[arg(long, value_name = "FROM-UNTIL")]
    window: Option<Window>,
    /// Start no snapshots until --resume
    #[arg(long, conflicts_with = "resume")]
    pause: bool,
    /// Resume a paused schedule
    #[arg(long)]
    resume: bool,
}

#[derive(Serialize)]
struct List {
    schedules: Vec<v1::SnapshotSchedule>,
}

#[derive(Serialize)]
struct Removed<'a> {
    namespace: &'a str,
    removed: bool,
}

impl Settings {
    /// Applies the given settings to `base` and leaves the others unchanged.
    fn apply_to(&self, base: v1::SnapshotSchedule) -> v1::SnapshotSchedule {
        let millis = |time: Option<Duration>, old| time.map_or(old, |time| time.as_millis() as u64);
        let window = self.window.unwrap_or(Window {
            from: base.window_from_minute,
            until: base.window_until_minute,
        });
        v1::SnapshotSchedule {
            interval_ms: millis(self.interval, base.interval_ms),
            entries: self.entries.unwrap_or(base.entries),
            bytes: self.bytes.unwrap_or(base.bytes),
            keep_last: self.keep.unwrap_or(base.keep_last),
            keep_ms: millis(self.keep_for, base.keep_ms),
            window_from_minute: window.from,
            window_until_minute: window.until,
            paused: (base.paused || self.pause) && !self.resume,
            ..base
        }
    }
}

/// Changes or deletes a schedule, or lists schedules if no setting is given.
pub async fn run(session: &Session, args: Schedule) -> Result {
    let namespace = args.namespace.as_deref().unwrap_or_default();
    let whose = values::whose(namespace);
    if args.remove {
        let removed = session.call(session.cluster.remove_snapshot_schedule(namespace));
        removed.await.map_err(|error| unknown(error, namespace))?;
        let done = Removed {
            namespace,
            removed: true,
        };
        return session
            .output
            .done(&done, format!("deleted the schedule of {whose}"));
    }
    let mut all = session.call(session.cluster.snapshot_schedules()).await?;
    if args.settings == Settings::default() {
        if args.namespace.is_some() {
            all.retain(|schedule| schedule.namespace == namespace);
        }
        let list = List { schedules: all };
        return session
            .output
            .show(&list, |output| table::schedules(output, &list.schedules));
    }
    let old = all.into_iter().find(|schedule| schedule.namespace == namespace);
    let base = old.unwrap_or_else(|| v1::SnapshotSchedule {
        namespace: namespace.to_owned(),
        ..Default::default()
    });
    let set = session.call(
        session
            .cluster
            .set_snapshot_schedule(args.settings.apply_to(base)),
    );
    let now = set.await.map_err(|error| unknown(error, namespace))?;
    if lacks_sets(&now) {
        eprintln!(
            "hint: these snapshots only serve lagging replicas; restoring a cluster needs an --interval too"
        );
    }
    session.output.show(&now, |output| {
        table::schedules(output, std::slice::from_ref(&now))
    })
}

/// Whether the schedule snapshots single partitions but never the full set that a restore needs.
fn lacks_sets(schedule: &v1::SnapshotSchedule) -> bool {
    schedule.namespace.is_empty() && schedule.interval_ms == 0 && schedule.entries.max(schedule.bytes) > 0
}

fn unknown(error: holdfast_client::Error, namespace: &str) -> Failure {
    let missing = error.kind == ErrorKind::NotFound;
    let failure = Failure::from(error);
    if !missing {
        failure
    } else if namespace.is_empty() {
        failure.with_hint("list them with: holdfast snapshot schedule")
    } else {
        failure.with_hint("list them with: holdfast namespace, holdfast snapshot schedule")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_schedules_without_full_sets() {
        let schedule = |interval_ms, bytes| v1::SnapshotSchedule {
            interval_ms,
            bytes,
            ..Default::default()
        };
        assert!(lacks_sets(&schedule(0, 1)));
        assert!(!lacks_sets(&schedule(1, 1)) && !lacks_sets(&schedule(0, 0)));
    }

    #[test]
    fn omitted_settings_are_unchanged() {
        let base = v1::SnapshotSchedule {
            namespace: "team-a".to_owned(),
            interval_ms: 3_600_000,
            entries: 5,
            keep_last: 24,
            window_from_minute: 60,
            window_until_minute: 120,
            paused: true,
            ..Default::default()
        };
        assert_eq!(Settings::default().apply_to(base.clone()), base);
        let settings = Settings {
            interval: Some(Duration::ZERO),
            keep_for: Some(Duration::from_secs(60)),
            window: Some(Window { from: 0, until: 0 }),
            resume: true,
            ..Settings::default()
        };
        let expected = v1::SnapshotSchedule {
            interval_ms: 0,
            keep_ms: 60_000,
            window_from_minute: 0,
            window_until_minute: 0,
            paused: false,
            ..base.clone()
        };
        assert_eq!(settings.apply_to(base), expected);
    }
}
