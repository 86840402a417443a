//! Commands for snapshot sets: list, show, pin, unpin and prune.

use super::values::Set;
use super::{Session, find, now_ms, table};
use crate::failure::{Failure, Result};
use crate::output::size;
use holdfast_client::SnapshotSetId;
use holdfast_client::v1;
use serde::Serialize;

/// What a prune deleted, or would delete in a dry run.
#[derive(Default, Serialize)]
struct Removed {
    dry_run: bool,
    sets: Vec<u64>,
    snapshots: u64,
    files: u64,
    bytes: u64,
    /// What was skipped, with the reasons.
    left: Vec<String>,
}

/// The JSON output of a listing.
#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    all: v1::ListSnapshotSetsResponse,
    /// `None` if they are unknown.
    restorable: Option<v1::RestorableTimes>,
}

/// `holdfast snapshot list`.
pub async fn list(session: &Session) -> Result {
    let all = session.call(session.cluster.snapshot_sets()).await?;
    let restorable = session.call(session.cluster.restorable_times()).await;
    let restorable =
        restorable.inspect_err(|error| eprintln!("warning: cannot list the restorable times: {error}"));
    let listed = Listed {
        all,
        restorable: restorable.ok(),
    };
    session.output.show(&listed, |output| {
        let sets = table::sets(output, &listed.all, now_ms());
        let times = listed
            .restorable
            .as_ref()
            .map(|times| table::restorable(output, times));
        sets + &times.unwrap_or_default()
    })
}

/// `holdfast snapshot show`.
pub async fn show(session: &Session, set: Set) -> Result {
    let found = find(session, set).await?;
    session
        .output
        .show(&found, |output| table::set(output, &found, now_ms()))
}

/// `holdfast snapshot pin` and `unpin`.
pub async fn pin(session: &Session, set: Set, pinned: bool) -> Result {
    let id = match set {
        Set::Number(id) => id,
        Set::Latest => SnapshotSetId(find(session, set).await?.id),
    };
    let after = session.call(session.cluster.pin_snapshot_set(id, pinned)).await?;
    let text = if pinned {
        format!("set {id} is pinned; release it with: holdfast snapshot unpin {id}")
    } else {
        format!("set {id} is unpinned; the retention policy applies again")
    };
    session.output.done(&after, text)
}

impl Removed {
    /// Adds one response. Responses are incremental, except in a dry run: it deletes nothing, so after a
    /// reconnect it reports everything again.
    fn add(&mut self, step: v1::PrunedSnapshots) {
        if self.dry_run {
            *self = Removed {
                dry_run: true,
                ..Removed::default()
            };
        }
        self.sets.extend(step.sets);
        self.snapshots += step.snapshots;
        self.files += step.files;
        self.bytes += step.bytes;
        for reason in step.left {
            if !self.left.contains(&reason) {
                self.left.push(reason);
            }
        }
    }

    fn text(&self) -> String {
        if (self.sets.len(), self.snapshots, self.files) == (0, 0, 0) {
            return if self.dry_run {
                "No sets would be deleted.".to_owned()
            } else {
                "Nothing to delete.".to_owned()
            };
        }
        let sets = match self.sets.as_slice() {
            [] => "no sets".to_owned(),
            [one] => format!("set {one}"),
            all => {
                let all: Vec<String> = all.iter().map(u64::to_string).collect();
                format!("sets {}", all.join(", "))
            }
        };
        if self.dry_run {
            return format!("would delete {sets}, and all snapshots and files that are then unreferenced");
        }
        format!(
            "deleted {sets}; {} partition snapshots and {} files, {}",
            self.snapshots,
            self.files,
            size(self.bytes)
        )
    }
}

/// `holdfast snapshot prune`.
pub async fn prune(session: &Session, dry_run: bool) -> Result {
    let mut removed = Removed {
        dry_run,
        ..Removed::default()
    };
    let done = session.call(async {
        let mut steps = session.cluster.prune_snapshots(dry_run).await?;
        while let Some(step) = steps.next().await? {
            removed.add(step);
        }
        Ok(())
    });
    done.await?;
    session.output.done(&removed, removed.text())?;
    if removed.left.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "prune skipped part of the repository: {}",
        removed.left.join("; ")
    ))
    .with_hint("the repository must allow deletes, and its metadata must be readable; check with: holdfast status, holdfast snapshot verify"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_results_accumulate() {
        let step = |set| v1::PrunedSnapshots {
            sets: vec![set],
            snapshots: 4,
            files: 10,
            bytes: 1024,
            left: vec!["partition 3: cut off".to_owned()],
        };
        let check = |dry_run, empty_message: &str, text: &str| {
            let mut removed = Removed {
                dry_run,
                ..Removed::default()
            };
            assert_eq!(removed.text(), empty_message);
            removed.add(step(1));
            removed.add(step(2));
            assert_eq!((removed.text().as_str(), removed.left.len()), (text, 1));
        };
        check(
            false,
            "Nothing to delete.",
            "deleted sets 1, 2; 8 partition snapshots and 20 files, 2.0 KiB",
        );
        check(
            true,
            "No sets would be deleted.",
            "would delete set 2, and all snapshots and files that are then unreferenced",
        );
    }
}
