//! Checks the published snapshots of a key space against the client history and the event log.
//!
//! 1. A snapshot holds exactly the state that the event log gives for its revision.
//! 2. A write applied by some Raft index is in every snapshot at or after that index. A write requested after
//!    that index was applied is in no snapshot at or before it.
//! 3. A snapshot that contains a job also contains the session record of the request that started it, so that
//!    a retry after a restore does not start a second job.
//! 4. One request starts one job however often it is retried, and the job's snapshots are no older than the
//!    requested index.
//! 5. The newest set and all pinned sets exist.
//! 6. A cluster restored from the newest set has the snapshot's contents and continues at a higher revision.
//!
//! [`revision`] checks that the event log contains every acknowledged write.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Verdict;
use crate::history::{self, check_well_formed};
use crate::revision::{self, Event, KvPair};

/// A request of the snapshot workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// A key-value operation.
    Store(revision::Request),
    /// Reads the applied Raft index of the key space's partition.
    #[serde(rename = "look")]
    ReadAppliedIndex,
    /// Takes snapshots.
    Take(TakeRequest),
    /// Pins this set, protecting it from pruning.
    Pin(u64),
    /// Deletes old sets.
    Prune,
}

/// A request to take snapshots. Retries reuse the session and sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeRequest {
    /// The session's client id.
    pub session: u64,
    /// The sequence number within the session.
    pub seq: u64,
    /// If nonzero, snapshots only the key space's partition, at this Raft index or later. If 0, snapshots all
    /// partitions.
    #[serde(rename = "at_least")]
    pub min_index: u64,
}

/// A response in the snapshot workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The response to a key-value operation.
    Store(revision::Response),
    /// The key space had reached `revision` by the time its partition had applied Raft index `index`.
    #[serde(rename = "at")]
    AppliedIndex { revision: i64, index: u64 },
    /// The snapshots were taken.
    Taken(Job),
    /// The pin or prune succeeded.
    Done,
}

/// The result of a request to take snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// All job ids reported for the request across retries. There should be exactly one.
    pub ids: Vec<u64>,
    /// The resulting snapshot set, or 0 if there is none.
    pub set: u64,
    /// The Raft index at which each partition was snapshotted.
    pub taken: Vec<(u32, u64)>,
}

/// One operation of the history.
pub type Operation = history::Operation<Request, Response>;

/// The contents of the snapshot repository at the end of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryContents {
    pub snapshots: Vec<Snapshot>,
    /// The ids of all snapshot sets.
    pub sets: Vec<u64>,
    /// The key space as restored from the newest set, if a restore was run.
    #[serde(default)]
    pub restored: Option<RestoredState>,
}

/// The key space in a cluster restored from a snapshot set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredState {
    /// The Raft index of the source snapshot.
    pub index: u64,
    /// The revision after the restore.
    pub revision: i64,
    /// The key-values after the restore.
    pub pairs: Vec<KvPair>,
}

/// The contents of a snapshot, as a restore would find them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub name: String,
    /// The Raft index that the snapshot claims to be at.
    pub index: u64,
    /// The reason why the snapshot cannot be restored, if any.
    pub damage: Option<String>,
    /// The key space's revision and key-values, if this partition holds it.
    pub space: Option<(i64, Vec<KvPair>)>,
    /// For each job in the snapshot, the session and sequence number of the request that started it.
    pub jobs: Vec<(u64, u64)>,
    /// The sessions in the snapshot, each with its last sequence number.
    pub sessions: Vec<(u64, u64)>,
}

/// A violation of one of the rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// History index of the operation that reveals the violation, if any.
    pub operation: Option<usize>,
    /// Describes the violation.
    pub text: String,
}

/// The events of a key space by revision, starting at revision 2.
type Log = BTreeMap<i64, Vec<Event>>;

/// Checks the published snapshots and sets.
pub fn check(history: &[Operation], log: &Log, published: &RepositoryContents) -> Verdict<Vec<Finding>> {
    if let Err(malformed) = check_well_formed(history) {
        return malformed.into();
    }
    let mut findings = Vec::new();
    for snapshot in &published.snapshots {
        let name = &snapshot.name;
        let to_finding = |text: String| Finding {
            operation: None,
            text: format!("snapshot {name}: {text}"),
        };
        findings.extend(snapshot.damage.clone().map(to_finding));
        findings.extend(check_contents(snapshot, log).map(to_finding));
        findings.extend(check_sessions(snapshot).map(to_finding));
    }
    findings.extend(check_indexes(history, &published.snapshots));
    findings.extend(check_jobs(history));
    findings.extend(check_retention(history, &published.sets));
    findings.extend(check_restore(published).map(|text| Finding {
        operation: None,
        text: format!("restored cluster: {text}"),
    }));
    let spaces = published.snapshots.iter().filter(|it| it.space.is_some());
    match (findings.is_empty(), spaces.count()) {
        (false, _) => Verdict::Violated(findings),
        (true, 0) => Verdict::Unknown("no snapshot contains the key space".into()),
        (true, _) => Verdict::Valid,
    }
}

/// Returns the key-values at a revision.
fn pairs_at(log: &Log, revision: i64) -> BTreeMap<&str, &KvPair> {
    let mut pairs = BTreeMap::new();
    for event in log.range(..=revision).flat_map(|(_, events)| events) {
        match event {
            Event::Put(pair) => drop(pairs.insert(pair.key.as_str(), pair)),
            Event::Delete(key) => drop(pairs.remove(key.as_str())),
        }
    }
    pairs
}

/// Rule 1: compares a snapshot's contents with the event log.
fn check_contents(snapshot: &Snapshot, log: &Log) -> Option<String> {
    let (revision, found) = snapshot.space.as_ref()?;
    let last = log.last_key_value().map_or(1, |(last, _)| *last);
    if *revision > last {
        return Some(format!("revision is {revision}, but the log ends at {last}"));
    }
    let differs = first_difference(&pairs_at(log, *revision), &by_key(found))?;
    Some(format!("at revision {revision} {differs}"))
}

fn by_key(pairs: &[KvPair]) -> BTreeMap<&str, &KvPair> {
    pairs.iter().map(|pair| (pair.key.as_str(), pair)).collect()
}

/// Describes the first key that differs from the expected state.
fn first_difference(expected: &BTreeMap<&str, &KvPair>, found: &BTreeMap<&str, &KvPair>) -> Option<String> {
    let mut keys = expected.keys().chain(found.keys());
    let key = keys.find(|key| expected.get(*key) != found.get(*key))?;
    let describe = |pairs: &BTreeMap<&str, &KvPair>| match pairs.get(key) {
        Some(pair) => format!("at revision {}, version {}", pair.modified, pair.version),
        None => "missing".to_owned(),
    };
    Some(format!(
        "key {key} is {} but should be {}",
        describe(found),
        describe(expected)
    ))
}

/// Rule 3: finds a job whose request is missing from the snapshot's sessions.
fn check_sessions(snapshot: &Snapshot) -> Option<String> {
    let last = |session: u64| {
        let mut sessions = snapshot.sessions.iter();
        sessions
            .find(|(known, _)| *known == session)
            .map_or(0, |(_, last)| *last)
    };
    let (session, seq) = snapshot
        .jobs
        .iter()
        .find(|(session, seq)| last(*session) < *seq)?;
    Some(format!(
        "contains the job started by request {seq} of session {session:x}, but no record of that request"
    ))
}

/// Rule 2: finds snapshots whose revision is too old or too new for their Raft index.
fn check_indexes(history: &[Operation], snapshots: &[Snapshot]) -> Vec<Finding> {
    let puts = puts(history);
    let mut findings = Vec::new();
    for (at, observation) in history.iter().enumerate() {
        let Some(Response::AppliedIndex { revision, index }) = observation.response() else {
            continue;
        };
        let later = puts.partition_point(|(call_ns, ..)| *call_ns <= observation.return_ns);
        let later = puts.get(later);
        for snapshot in snapshots {
            let Some((snapshot_revision, _)) = &snapshot.space else {
                continue;
            };
            let label = format!("snapshot {} at log index {}", snapshot.name, snapshot.index);
            if snapshot.index >= *index && snapshot_revision < revision {
                findings.push(Finding {
                    operation: Some(at),
                    text: format!(
                        "{label} has revision {snapshot_revision}, but log index {index} had {revision}"
                    ),
                });
            }
            if let Some((_, put, by)) = later
                && snapshot.index <= *index
                && snapshot_revision >= put
            {
                findings.push(Finding {
                    operation: Some(*by),
                    text: format!(
                        "{label} has revision {snapshot_revision}, but {put} was requested after log index {index}"
                    ),
                });
            }
        }
    }
    findings
}

/// Returns one entry per acknowledged put, ordered by call time: the call time, the lowest revision among
/// this put and all later ones, and the history index of the put with that revision.
fn puts(history: &[Operation]) -> Vec<(u64, i64, usize)> {
    let mut puts: Vec<(u64, i64, usize)> = Vec::new();
    for (at, operation) in history.iter().enumerate() {
        if let (Request::Store(revision::Request::Put { .. }), Some(Response::Store(response))) =
            (&operation.request, operation.response())
        {
            puts.push((operation.call_ns, response.revision, at));
        }
    }
    puts.sort_unstable();
    let mut lowest = (i64::MAX, 0);
    for (_, revision, at) in puts.iter_mut().rev() {
        lowest = lowest.min((*revision, *at));
        (*revision, *at) = lowest;
    }
    puts
}

/// Rule 4: finds requests that started several jobs or got a snapshot that is too old.
fn check_jobs(history: &[Operation]) -> Vec<Finding> {
    let taken = history.iter().enumerate().filter_map(|(at, operation)| {
        let (Request::Take(order), Some(Response::Taken(job))) = (&operation.request, operation.response())
        else {
            return None;
        };
        let old = job.taken.iter().find(|(_, index)| *index < order.min_index);
        let text = match (old, job.ids.len()) {
            (Some((partition, index)), _) => {
                format!("partition {partition} was snapshotted too early, at log index {index}")
            }
            (None, 1) => return None,
            (None, _) => format!("one request started the jobs {:?}", job.ids),
        };
        let operation = Some(at);
        Some(Finding { operation, text })
    });
    taken.collect()
}

/// Rule 5: finds the newest or pinned sets that are missing.
fn check_retention(history: &[Operation], sets: &[u64]) -> Vec<Finding> {
    let mut required = Vec::new();
    let mut newest = None;
    for (at, operation) in history.iter().enumerate() {
        match (&operation.request, operation.response()) {
            (Request::Pin(set), Some(_)) => required.push((*set, at, "pinned")),
            (Request::Take(_), Some(Response::Taken(job))) if job.set != 0 => {
                newest = newest.max(Some((job.set, at, "the newest")));
            }
            _ => {}
        }
    }
    let missing = required
        .into_iter()
        .chain(newest)
        .filter(|(set, ..)| !sets.contains(set));
    let findings = missing.map(|(set, at, label)| Finding {
        operation: Some(at),
        text: format!("set {set} is {label} but does not exist"),
    });
    findings.collect()
}

/// Rule 6: compares the restored cluster with its source snapshot.
fn check_restore(published: &RepositoryContents) -> Option<String> {
    let restored = published.restored.as_ref()?;
    let mut spaces = published.snapshots.iter().filter(|it| it.index == restored.index);
    let Some((revision, pairs)) = spaces.find_map(|it| it.space.as_ref()) else {
        return Some(format!("no snapshot exists at log index {}", restored.index));
    };
    if restored.revision <= *revision {
        let at = restored.revision;
        return Some(format!(
            "revision {at} is not above the snapshot's revision {revision}"
        ));
    }
    first_difference(&by_key(pairs), &by_key(&restored.pairs))
}

#[cfg(test)]
mod tests;
