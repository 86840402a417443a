//! `holdfast snapshot verify`: reads a set back and checks each partition.

use super::values::{self, Range, Set};
use super::{Session, read, table};
use crate::failure::{Failure, Result};
use crate::progress::View;
use holdfast_client::v1::{self, Integrity};
use holdfast_client::{PartitionId, SnapshotSetId};
use serde::Serialize;

#[derive(clap::Args, Debug)]
pub struct Verify {
    /// Set ID, or `latest`
    #[arg(long, default_value = "latest")]
    set: Set,
    /// Partitions to verify, such as 0-63,70 [default: all]
    #[arg(long, value_delimiter = ',', value_name = "RANGE,...")]
    partitions: Vec<Range>,
    /// Read only a random sample of the files, such as 10% [default: all files]
    #[arg(long, value_parser = values::percent, value_name = "PERCENT")]
    sample: Option<u32>,
}

#[derive(Serialize)]
struct Verification {
    set: u64,
    /// Percentage of files requested.
    percent: u32,
    /// Whether every requested check ran and passed.
    whole: bool,
    partitions: Vec<v1::VerifiedSnapshot>,
}

/// Runs the command.
pub async fn run(session: &Session, args: Verify) -> Result {
    let set = read(session, args.set).await?;
    let selected = chosen(&set, &args.partitions)?;
    let id = SnapshotSetId(set.id);
    let percent = args.sample.unwrap_or(100);
    let request = session
        .cluster
        .verify_snapshot_set(id, &selected, args.sample.unwrap_or(0));
    let mut stream = session.call(request).await?;
    let view = View::new(&format!("verify set {id}"));
    let mut partitions = Vec::new();
    loop {
        view.step(&v1::Progress {
            done: partitions.len() as u32,
            total: selected.len() as u32,
            text: describe_step(partitions.last()),
        });
        match stream.next().await {
            Ok(Some(one)) => partitions.push(one),
            Ok(None) => break,
            Err(error) => {
                view.end();
                return Err(error.into());
            }
        }
    }
    view.end();
    partitions.sort_by_key(|verified| verified.partition);
    let checked = Verification {
        set: set.id,
        percent,
        whole: partitions.iter().all(is_intact),
        partitions,
    };
    session.output.show(&checked, |output| {
        table::checked(output, set.id, &checked.partitions)
    })?;
    check_result(&checked)
}

/// The requested partitions, all of which must be in the set.
fn chosen(set: &v1::SnapshotSet, ranges: &[Range]) -> Result<Vec<PartitionId>> {
    let available: Vec<PartitionId> = set
        .partitions
        .iter()
        .map(|verified| PartitionId(verified.partition))
        .collect();
    let selected = values::partitions(ranges);
    if let Some(missing) = selected.iter().find(|id| !available.contains(id)) {
        return Err(
            Failure::failed(format!("set {} has no snapshot of partition {missing}", set.id)).with_hint(
                format!("list its partitions with: holdfast snapshot show {}", set.id),
            ),
        );
    }
    Ok(if selected.is_empty() { available } else { selected })
}

fn describe_step(last: Option<&v1::VerifiedSnapshot>) -> String {
    last.map_or_else(String::new, |verified| {
        format!(
            "partition {} {}",
            verified.partition,
            table::verify_result(verified)
        )
    })
}

/// Whether every requested check of a partition ran and passed.
fn is_intact(one: &v1::VerifiedSnapshot) -> bool {
    matches!(one.state(), Integrity::Whole | Integrity::Sampled)
}

/// Corruption is a failure. A partition that could not be read or opened makes the outcome unknown.
fn check_result(checked: &Verification) -> Result {
    let partitions_where = |selected: fn(Integrity) -> bool| {
        let found = checked
            .partitions
            .iter()
            .filter(|verified| selected(verified.state()));
        let found: Vec<u32> = found.map(|verified| verified.partition).collect();
        values::ranges(&found)
    };
    let corrupt = partitions_where(|state| state == Integrity::Damaged);
    let hashed = partitions_where(|state| state == Integrity::Hashed);
    let unread = partitions_where(|state| matches!(state, Integrity::Unread | Integrity::Unspecified));
    let set = checked.set;
    if !corrupt.is_empty() {
        return Err(
            Failure::failed(format!("set {set} is corrupt in partitions {corrupt}")).with_hint(
                "do not restore from it, or only without --to if the notes name just the archived log; a new snapshot uploads the corrupt files again: holdfast snapshot create --wait",
            ),
        );
    }
    if !unread.is_empty() {
        return Err(
            Failure::unavailable(format!("partitions {unread} of set {set} could not be read")).with_hint(
                format!(
                    "retry when the repository is reachable: holdfast snapshot verify --set {set} --partitions {unread}"
                ),
            ),
        );
    }
    if !hashed.is_empty() {
        return Err(Failure::unavailable(format!(
            "partitions {hashed} of set {set} passed the checksums but were not opened: not enough disk space"
        ))
        .with_hint(format!(
            "use a controller with more free space: holdfast --endpoints HOST:PORT snapshot verify --set {set} \
             --partitions {hashed}"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Outcome;

    #[test]
    fn distinguishes_corrupt_from_unverified() {
        let check = |states: &[&str]| {
            let one = |(partition, state): (usize, &&str)| v1::VerifiedSnapshot {
                partition: partition as u32,
                state: (*state).to_owned(),
                ..Default::default()
            };
            let checked = Verification {
                set: 7,
                percent: 100,
                whole: false,
                partitions: states.iter().enumerate().map(one).collect(),
            };
            check_result(&checked).map_err(|failure| (failure.outcome(), failure.to_string()))
        };
        assert_eq!(check(&["whole", "sampled"]), Ok(()));
        let corrupt = "set 7 is corrupt in partitions 1-2".to_owned();
        assert_eq!(
            check(&["unread", "damaged", "damaged"]),
            Err((Outcome::Failed, corrupt))
        );
        let unread = "partitions 0 of set 7 could not be read".to_owned();
        assert_eq!(check(&["unread", "hashed"]), Err((Outcome::Unavailable, unread)));
        let hashed = "partitions 1 of set 7 passed the checksums but were not opened: not enough disk space"
            .to_owned();
        assert_eq!(check(&["whole", "hashed"]), Err((Outcome::Unavailable, hashed)));
    }

    #[test]
    fn rejects_partitions_outside_the_set() {
        let partition = |partition| v1::PartitionSnapshot {
            partition,
            ..Default::default()
        };
        let set = v1::SnapshotSet {
            partitions: [0, 1, 5].map(partition).to_vec(),
            ..Default::default()
        };
        let chosen = |text: &str| {
            let ranges: Vec<Range> = text
                .split_terminator(',')
                .map(|range| range.parse().expect("a range"))
                .collect();
            chosen(&set, &ranges)
                .map(|all| all.len())
                .map_err(|failure| failure.outcome())
        };
        assert_eq!((chosen(""), chosen("0-1")), (Ok(3), Ok(2)));
        assert_eq!(chosen("0-2"), Err(Outcome::Failed));
    }
}
