//! Checker for a grow-only set, the simplest test for lost writes.
//!
//! Once an element's addition was acknowledged, or a read has returned the element, every read that starts
//! later must return it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Verdict;
use crate::history::{Operation, check_well_formed};

/// A request to the set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Adds an element. Each element is added at most once.
    Add(u64),
    /// Reads all elements.
    Read,
}

/// A response from the set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The element was added.
    Added,
    /// The elements read.
    Elements(BTreeSet<u64>),
}

/// The kinds of anomaly that an element can show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnomalyKind {
    /// The element was present, then missing from a read, and never reappeared.
    Lost,
    /// The element was present, then missing from a read, and reappeared.
    Stale,
    /// The element was read before any request to add it, or although that request failed.
    Phantom,
}

/// An anomaly of one element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Finding {
    pub element: u64,
    pub kind: AnomalyKind,
    /// History index of the first read that shows the anomaly.
    pub read: usize,
}

/// Checks a history. The verdict is inconclusive if no read follows an acknowledged addition, so the last
/// operation should be a read.
pub fn check(history: &[Operation<Request, Response>]) -> Verdict<Vec<Finding>> {
    if let Err(malformed) = check_well_formed(history) {
        return malformed.into();
    }
    let reads = reads(history);
    let mut findings = Vec::new();
    let mut unread = 0;
    let requested = additions(history);
    for (element, added) in &requested {
        let containing_reads = reads
            .iter()
            .filter(|(_, elements)| elements.contains(element))
            .map(|(index, _)| *index);
        let first_seen_ns = containing_reads
            .clone()
            .map(|index| history[index].return_ns)
            .min();
        let Some(since_ns) = added.acknowledged_ns.into_iter().chain(first_seen_ns).min() else {
            continue;
        };
        if let Some(read) = containing_reads
            .clone()
            .find(|index| history[*index].return_ns < added.called_ns)
        {
            findings.push(Finding {
                element: *element,
                kind: AnomalyKind::Phantom,
                read,
            });
        }
        let later = |index: &usize| history[*index].call_ns > since_ns;
        let missing = reads
            .iter()
            .filter(|(_, elements)| !elements.contains(element))
            .map(|(index, _)| *index)
            .find(later);
        let last_seen_ns = containing_reads.clone().map(|index| history[index].call_ns).max();
        if let Some(read) = missing {
            let reappeared = last_seen_ns.is_some_and(|last_ns| last_ns > history[read].return_ns);
            findings.push(Finding {
                element: *element,
                kind: if reappeared {
                    AnomalyKind::Stale
                } else {
                    AnomalyKind::Lost
                },
                read,
            });
        } else if added.acknowledged_ns.is_some() && !reads.iter().any(|(index, _)| later(index)) {
            unread += 1;
        }
    }
    findings.extend(phantoms(&reads, &requested));
    if !findings.is_empty() {
        return Verdict::Violated(findings);
    }
    if unread > 0 || reads.is_empty() {
        return Verdict::Unknown(format!("no final read; {unread} added elements are unverified"));
    }
    Verdict::Valid
}

type Reads<'h> = Vec<(usize, &'h BTreeSet<u64>)>;

/// Returns the successful reads, ordered by call time.
fn reads(history: &[Operation<Request, Response>]) -> Reads<'_> {
    let mut reads: Reads<'_> = Vec::new();
    for (index, operation) in history.iter().enumerate() {
        if let Some(Response::Elements(elements)) = operation.response() {
            reads.push((index, elements));
        }
    }
    reads.sort_by_key(|(index, _)| history[*index].call_ns);
    reads
}

struct Addition {
    called_ns: u64,
    acknowledged_ns: Option<u64>,
}

/// Returns the additions that may have taken effect.
fn additions(history: &[Operation<Request, Response>]) -> BTreeMap<u64, Addition> {
    let mut additions = BTreeMap::new();
    for operation in history.iter().filter(|operation| !operation.is_failed()) {
        if let Request::Add(element) = operation.request {
            let addition = Addition {
                called_ns: operation.call_ns,
                acknowledged_ns: operation.response().map(|_| operation.return_ns),
            };
            additions.insert(element, addition);
        }
    }
    additions
}

/// Finds elements that were read although their addition was never requested or failed.
fn phantoms(reads: &Reads<'_>, requested: &BTreeMap<u64, Addition>) -> Vec<Finding> {
    let mut reported = BTreeSet::new();
    let mut findings = Vec::new();
    for (read, elements) in reads {
        for element in elements.iter().filter(|element| !requested.contains_key(element)) {
            if reported.insert(*element) {
                findings.push(Finding {
                    element: *element,
                    kind: AnomalyKind::Phantom,
                    read: *read,
                });
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Outcome;

    fn operation(
        times: (u64, u64),
        request: Request,
        outcome: Outcome<Response>,
    ) -> Operation<Request, Response> {
        Operation {
            client: times.0,
            node: 1,
            call_ns: times.0,
            return_ns: times.1,
            request,
            outcome,
        }
    }

    fn read(times: (u64, u64), elements: &[u64]) -> Operation<Request, Response> {
        let elements = elements.iter().copied().collect();
        operation(times, Request::Read, Outcome::Ok(Response::Elements(elements)))
    }

    /// Checks `reads` after three additions: 1 is acknowledged, 2 is unknown and 3 failed.
    fn check_reads(
        reads: &[Operation<Request, Response>],
    ) -> Result<Verdict<()>, Vec<(u64, AnomalyKind, usize)>> {
        let mut history = vec![
            operation((0, 10), Request::Add(1), Outcome::Ok(Response::Added)),
            operation((1, 11), Request::Add(2), Outcome::Unknown("lost".into())),
            operation((2, 12), Request::Add(3), Outcome::Failed("refused".into())),
        ];
        history.extend(reads.iter().cloned());
        match check(&history) {
            Verdict::Valid => Ok(Verdict::Valid),
            Verdict::Unknown(text) => Ok(Verdict::Unknown(text)),
            Verdict::Violated(found) => Err(found.iter().map(|f| (f.element, f.kind, f.read)).collect()),
        }
    }

    #[test]
    fn detects_lost_stale_and_phantom_elements() {
        assert_eq!(
            check_reads(&[read((5, 8), &[]), read((20, 21), &[1])]),
            Ok(Verdict::Valid)
        );
        assert_eq!(
            check_reads(&[read((20, 21), &[1]), read((30, 31), &[1, 2])]),
            Ok(Verdict::Valid)
        );
        assert_eq!(
            check_reads(&[read((20, 21), &[])]),
            Err(vec![(1, AnomalyKind::Lost, 3)])
        );
        let stale = [read((20, 21), &[]), read((30, 31), &[1])];
        assert_eq!(check_reads(&stale), Err(vec![(1, AnomalyKind::Stale, 3)]));
        let lost_after_read = [read((20, 21), &[1, 2]), read((30, 31), &[1])];
        assert_eq!(
            check_reads(&lost_after_read),
            Err(vec![(2, AnomalyKind::Lost, 4)])
        );
        assert_eq!(
            check_reads(&[read((20, 21), &[1, 3])]),
            Err(vec![(3, AnomalyKind::Phantom, 3)])
        );
        assert_eq!(
            check_reads(&[read((20, 21), &[1, 9])]),
            Err(vec![(9, AnomalyKind::Phantom, 3)])
        );
        assert!(matches!(
            check_reads(&[read((5, 8), &[1])]),
            Ok(Verdict::Unknown(_))
        ));
        assert!(matches!(check_reads(&[]), Ok(Verdict::Unknown(_))));
    }

    #[test]
    fn inconclusive_without_a_final_read() {
        let inconclusive = |count: u64| {
            let text = format!("no final read; {count} added elements are unverified");
            Verdict::Unknown(text)
        };
        let add = |index| {
            operation(
                (index, index + 1),
                Request::Add(index),
                Outcome::Ok(Response::Added),
            )
        };
        assert_eq!(check(&[add(0), add(2)]), inconclusive(2));
        assert_eq!(check(&[read((5, 6), &[])]), Verdict::Valid);
        assert_eq!(check(&[read((0, 3), &[]), add(2)]), inconclusive(1));
        let lost = operation((0, 1), Request::Add(0), Outcome::Unknown("lost".into()));
        assert_eq!(check(&[lost]), inconclusive(0));
    }
}
