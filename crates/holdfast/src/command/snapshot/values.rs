//! Parsers for the arguments of snapshot commands: partition ranges, log indexes, sets, percentages and
//! time windows.

use crate::failure::{Failure, Result};
use holdfast_client::{PartitionId, SnapshotSetId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use types::limits;

/// Minutes per day.
const DAY: u32 = 24 * 60;

/// An inclusive range of partitions: `5` or `0-63`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    first: u32,
    last: u32,
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Range, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let id = |part: &str| part.trim().parse::<u32>().ok();
        match (id(first), id(last)) {
            (Some(first), Some(last)) if last.saturating_sub(first) >= limits::PARTITIONS => {
                Err(format!("a range has at most {} partitions", limits::PARTITIONS))
            }
            (Some(first), Some(last)) if first <= last => Ok(Range { first, last }),
            (Some(first), Some(last)) => Err(format!("the range is reversed; use {last}-{first}")),
            (None, _) | (_, None) => Err("expected partition IDs, such as 5, 0-63 or 0-63,70".to_owned()),
        }
    }
}

/// The partitions in the ranges, sorted and without duplicates.
pub fn partitions(ranges: &[Range]) -> Vec<PartitionId> {
    let all = ranges.iter().flat_map(|range| range.first..=range.last);
    let each: BTreeSet<u32> = all.collect();
    each.into_iter().map(PartitionId).collect()
}

/// Formats sorted partition IDs as ranges: `0-3,7`.
pub fn ranges(partitions: &[u32]) -> String {
    let mut ranges: Vec<Range> = Vec::new();
    for id in partitions {
        match ranges.last_mut() {
            Some(range) if range.last + 1 == *id => range.last = *id,
            Some(_) | None => ranges.push(Range {
                first: *id,
                last: *id,
            }),
        }
    }
    let each = ranges.iter().map(|range| {
        if range.first == range.last {
            range.first.to_string()
        } else {
            format!("{}-{}", range.first, range.last)
        }
    });
    each.collect::<Vec<String>>().join(",")
}

/// A minimum log index, for all partitions (`1200`) or for one (`5=1200`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogIndex {
    partition: Option<PartitionId>,
    index: u64,
}

impl FromStr for LogIndex {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<LogIndex, String> {
        let (partition, index) = match text.split_once('=') {
            Some((partition, index)) => (Some(partition), index),
            None => (None, text),
        };
        let read = || {
            let partition = match partition {
                Some(partition) => Some(partition.trim().parse().ok()?),
                None => None,
            };
            let index = index.trim().parse().ok()?;
            Some(LogIndex { partition, index })
        };
        read().ok_or_else(|| "expected INDEX or PARTITION=INDEX, such as 1200 or 5=1200".to_owned())
    }
}

/// Splits minimum indexes into the one for all partitions and those for single partitions.
pub fn minima(all: &[LogIndex]) -> Result<(u64, BTreeMap<PartitionId, u64>)> {
    let mut default_index = None;
    let mut by_partition = BTreeMap::new();
    for minimum in all {
        let before = match minimum.partition {
            Some(partition) => by_partition.insert(partition, minimum.index),
            None => default_index.replace(minimum.index),
        };
        if before.is_some() {
            return Err(
                Failure::usage("--min-log-id has more than one index for the same partitions").with_hint(
                    "give at most one index for all partitions and one per partition, such as 1200,5=1300",
                ),
            );
        }
    }
    Ok((default_index.unwrap_or(0), by_partition))
}

/// A reference to a snapshot set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Set {
    /// The latest set at the time of the lookup.
    Latest,
    /// The set with this ID.
    Number(SnapshotSetId),
}

impl FromStr for Set {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Set, String> {
        if text == "latest" {
            return Ok(Set::Latest);
        }
        match text.parse::<SnapshotSetId>() {
            Ok(number) if number != SnapshotSetId(0) => Ok(Set::Number(number)),
            Ok(_) | Err(_) => Err("expected `latest` or a set ID from `holdfast snapshot list`".to_owned()),
        }
    }
}

/// Parses `10%` or `10`.
pub fn percent(text: &str) -> std::result::Result<u32, String> {
    let number = text.trim_end_matches('%').parse::<u32>().ok();
    number
        .filter(|percent| (1..=100).contains(percent))
        .ok_or_else(|| "expected a percentage from 1% to 100%".to_owned())
}

/// A daily window in UTC, such as `22:30-6`. Equal bounds, written `any`, mean the whole day.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// First minute of the window.
    pub from: u32,
    /// First minute after the window, possibly on the next day.
    pub until: u32,
}

fn minute(text: &str) -> Option<u32> {
    let (hour, minute) = text.trim().split_once(':').unwrap_or((text.trim(), "0"));
    let hour: u32 = hour.parse().ok()?;
    let minute: u32 = minute.parse().ok()?;
    let all = hour.checked_mul(60)?.checked_add(minute)?;
    (minute < 60 && all <= DAY).then_some(all % DAY)
}

impl FromStr for Window {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Window, String> {
        if text == "any" {
            return Ok(Window { from: 0, until: 0 });
        }
        let read = || {
            let (from, until) = text.split_once('-')?;
            Some(Window {
                from: minute(from)?,
                until: minute(until)?,
            })
        };
        read().ok_or_else(|| "expected a range of UTC times such as 1-5 or 22:30-6:00, or `any`".to_owned())
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.from == self.until {
            return f.write_str("any time");
        }
        let [from, until] = [self.from, self.until].map(|all| format!("{:02}:{:02}", all / 60, all % 60));
        write!(f, "{from}-{until} UTC")
    }
}

/// Names the scope of a schedule.
pub fn whose(namespace: &str) -> String {
    if namespace.is_empty() {
        "the cluster".to_owned()
    } else {
        format!("namespace {namespace}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> std::result::Result<Vec<u32>, String> {
        let ranges: std::result::Result<Vec<Range>, String> =
            text.split(',').map(str::parse::<Range>).collect();
        Ok(partitions(&ranges?).into_iter().map(|id| id.0).collect())
    }

    #[test]
    fn ranges_of_partitions() {
        for (text, ids, again) in [
            ("5", vec![5], "5"),
            ("0-3,70", vec![0, 1, 2, 3, 70], "0-3,70"),
            ("7,1-2, 2 - 4", vec![1, 2, 3, 4, 7], "1-4,7"),
            ("1023", vec![1023], "1023"),
        ] {
            let read = read(text).expect(text);
            assert_eq!((ranges(&read).as_str(), read), (again, ids), "{text}");
        }
        for invalid in ["", "-", "a", "3-", "-3", "1-2-3", "0-1024", "0-4294967295"] {
            assert!(read(invalid).is_err(), "{invalid:?}");
        }
        assert_eq!(read("9-2"), Err("the range is reversed; use 2-9".to_owned()));
    }

    #[test]
    fn parses_log_indexes() {
        let read = |text: &str| {
            let all: std::result::Result<Vec<LogIndex>, String> =
                text.split(',').map(str::parse::<LogIndex>).collect();
            minima(&all.expect(text))
        };
        let (each, one) = read("1200,5=1300").expect("consistent");
        assert_eq!((each, one), (1200, BTreeMap::from([(PartitionId(5), 1300)])));
        assert!(read("1,2").is_err() && read("5=1,5=1").is_err());
        for invalid in ["", "=5", "5=", "a=1", "1=b", "-1"] {
            assert!(invalid.parse::<LogIndex>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn parses_sets_and_percentages() {
        assert_eq!("latest".parse(), Ok(Set::Latest));
        assert_eq!("7".parse(), Ok(Set::Number(SnapshotSetId(7))));
        assert!("0".parse::<Set>().is_err() && "last".parse::<Set>().is_err());
        assert_eq!((percent("10%"), percent("100")), (Ok(10), Ok(100)));
        assert!(percent("0").is_err() && percent("101%").is_err() && percent("half").is_err());
    }

    #[test]
    fn windows() {
        for (text, shown) in [
            ("1-5", "01:00-05:00 UTC"),
            ("22:30-6", "22:30-06:00 UTC"),
            ("18-24", "18:00-00:00 UTC"),
            ("any", "any time"),
            ("0-24", "any time"),
        ] {
            assert_eq!(text.parse::<Window>().expect(text).to_string(), shown);
        }
        for invalid in ["", "5", "1-25", "1:60-2", "24:01-3", "a-b"] {
            assert!(invalid.parse::<Window>().is_err(), "{invalid:?}");
        }
    }
}
