//! Checks restored states against the history of the `archive` workload.
//!
//! - A restored namespace is a prefix of the namespace's final state, by revision. It ends at the requested revision.
//! - A cut is consistent: it has a prefix of the elements of each chain, across namespaces.
//! - A cut is at its time: it has what a chain added before it read that time or an earlier one, and nothing that it
//!   added after it read a later one.

use std::collections::BTreeMap;

use checker::history::Outcome;

use super::{Archive, Elements, Metadata, NAMESPACES, Point, Request, Response, Restored};
use crate::Finding;
use crate::record::{Checker, History};

/// A successful operation of a chain.
#[derive(Clone, Copy)]
enum Step {
    Added { namespace: usize, element: u64 },
    ReadTime(u64),
}

impl Checker for Archive {
    type Request = Request;
    type Response = Response;
    type Metadata = Metadata;

    fn check(history: &History<Archive>) -> Vec<Finding> {
        let metadata = &history.metadata;
        let Some(last) = &metadata.last else {
            return vec![Finding::undecided("the final reads are missing")];
        };
        let last: [Elements; 2] = last.each_ref().map(|elements| elements.iter().copied().collect());
        let chains = chains(history);
        let mut findings = metadata.corrupt.clone();
        for step in chains.values().flatten() {
            if let Step::Added { namespace, element } = *step
                && !last[namespace].contains_key(&element)
            {
                findings.push(format!("element {element} is lost"));
            }
        }
        for Restored { point, namespaces } in &metadata.restored {
            let found = namespaces
                .each_ref()
                .map(|found| Some(found.as_ref()?.iter().copied().collect()));
            let mut errors: Vec<_> = (0..2)
                .filter_map(|index| check_prefix(found[index].as_ref()?, &last[index], *point).err())
                .collect();
            if let Point::TimeMs(time_ms) = point
                && !metadata.clocks_may_jump
            {
                errors.extend(
                    chains
                        .values()
                        .find_map(|chain| check_cut(chain, &found, *time_ms).err()),
                );
            }
            findings.extend(
                errors
                    .iter()
                    .map(|text| format!("the restore to {point:?} {text}")),
            );
        }
        findings.into_iter().map(Finding::new).collect()
    }

    /// `Status` waits for every node.
    fn may_time_out(request: &Request) -> bool {
        matches!(request, Request::ReadTime { .. })
    }
}

fn chains(history: &History<Archive>) -> BTreeMap<u64, Vec<Step>> {
    let mut chains: BTreeMap<u64, Vec<Step>> = BTreeMap::new();
    for operation in &history.operations {
        match (&operation.request, &operation.outcome) {
            (
                &Request::Add {
                    chain,
                    namespace,
                    element,
                },
                Outcome::Ok(_),
            ) => {
                chains
                    .entry(chain)
                    .or_default()
                    .push(Step::Added { namespace, element });
            }
            (&Request::ReadTime { chain }, &Outcome::Ok(Response::TimeMs(time_ms))) => {
                chains.entry(chain).or_default().push(Step::ReadTime(time_ms));
            }
            _ => {}
        }
    }
    chains
}

fn check_prefix(found: &Elements, last: &Elements, point: Point) -> Result<(), String> {
    let revision = match point {
        Point::Revision(revision) => revision,
        Point::TimeMs(_) => found.values().copied().max().unwrap_or(0),
    };
    if let Some((element, _)) = found
        .iter()
        .find(|(element, at)| last.get(element) != Some(at) || **at > revision)
    {
        return Err(format!(
            "has element {element}, which did not exist at revision {revision}"
        ));
    }
    match last
        .iter()
        .find(|(element, at)| **at <= revision && !found.contains_key(element))
    {
        Some((element, at)) => Err(format!(
            "is at revision {revision}, but lacks element {element} of revision {at}"
        )),
        None => Ok(()),
    }
}

fn check_cut(chain: &[Step], found: &[Option<Elements>; 2], time_ms: u64) -> Result<(), String> {
    // The first step that is known to be after the cut.
    let mut after_cut = None;
    for step in chain {
        let (text, is_before_cut) = match *step {
            Step::ReadTime(read_ms) => (format!("time {read_ms}"), read_ms <= time_ms),
            Step::Added { namespace, element } => {
                let Some(elements) = &found[namespace] else {
                    continue;
                };
                (
                    format!("element {element} of {}", NAMESPACES[namespace]),
                    elements.contains_key(&element),
                )
            }
        };
        match &after_cut {
            Some(earlier) if is_before_cut => {
                return Err(format!("includes {text}, but not the earlier {earlier}"));
            }
            None if !is_before_cut => after_cut = Some(text),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_namespace_must_be_a_prefix() {
        let last = Elements::from([(10, 2), (30, 3), (20, 4)]);
        let check = |found: &[(u64, i64)], point| {
            check_prefix(&found.iter().copied().collect(), &last, point).is_ok()
        };
        assert!(check(&[(10, 2), (30, 3)], Point::TimeMs(5)));
        assert!(check(&[(10, 2), (30, 3)], Point::Revision(3)));
        assert!(!check(&[(10, 2), (20, 4)], Point::TimeMs(5)));
        assert!(!check(&[(10, 2), (99, 3)], Point::TimeMs(5)));
        assert!(!check(&[(10, 2)], Point::Revision(3)));
        assert!(!check(&[(10, 2), (30, 3)], Point::Revision(2)));
    }

    #[test]
    fn cut_must_respect_the_order_and_the_times_of_a_chain() {
        let added = |namespace, element| Step::Added { namespace, element };
        let chain = [added(0, 1), added(1, 2), Step::ReadTime(100), added(0, 3)];
        let check = |first: &[u64], second: &[u64], time_ms| {
            let found =
                [first, second].map(|found| Some(found.iter().map(|element| (*element, 0)).collect()));
            check_cut(&chain, &found, time_ms).is_ok()
        };
        assert!(
            check(&[1], &[], 99)
                && check(&[1], &[2], 99)
                && check(&[1], &[2], 100)
                && check(&[1, 3], &[2], 100)
        );
        assert!(!check(&[], &[2], 99));
        assert!(!check(&[1], &[], 100));
        assert!(!check(&[1, 3], &[2], 99));
    }
}
