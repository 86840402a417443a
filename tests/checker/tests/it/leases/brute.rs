//! Brute-force oracle for the lease checker, with which it shares no code.
//!
//! It tries every instant at which the lease could have expired or been revoked. An instant explains the
//! history if it fits all observations and the lease, renewed whenever it may have been, survives until then.
//! Time advances one nanosecond at a time.

use checker::history::Operation;
use checker::lease::{LeaseTiming, Request, Response};

/// One operation on the lease.
pub type Op = Operation<Request, Response>;

/// The oracle's verdict on a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OracleVerdict {
    /// Some end of the lease explains the history.
    Valid,
    /// No end of the lease explains it.
    Invalid,
    /// The history is malformed or contains no observation.
    Inconclusive,
}

/// Whether the operation found the lease alive, or `None` if it did not observe it.
fn observed_alive(operation: &Op) -> Option<bool> {
    match operation.response() {
        Some(Response::Alive(found) | Response::Exists(found)) => Some(*found),
        Some(Response::Done) | None => None,
    }
}

fn earlier(history: &[Op], one: usize, other: usize) -> bool {
    history[one].client == history[other].client
        && (history[one].call_ns, one) < (history[other].call_ns, other)
}

fn pairs(length: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..length).flat_map(move |first| (0..length).map(move |other| (first, other)))
}

fn is_well_formed(history: &[Op]) -> bool {
    let waits = |(first, other): (usize, usize)| {
        !earlier(history, first, other)
            || !history[first].is_unknown() && history[first].return_ns <= history[other].call_ns
    };
    pairs(history.len()).all(waits)
        && history
            .iter()
            .all(|operation| operation.call_ns <= operation.return_ns)
}

/// The cause of a lease's end.
#[derive(Clone, Copy)]
enum End<'h> {
    Time,
    Revocation(&'h Op),
}

/// Returns the last instant at which an operation can take effect if the lease ends at `end_ns`.
fn last_effect_ns(operation: &Op, end_ns: u64) -> u64 {
    if operation.is_unknown() {
        end_ns
    } else {
        operation.return_ns.min(end_ns)
    }
}

/// Whether the history fits a lease that was granted at `granted_ns` and ended at `end_ns`.
fn fits(history: &[Op], timing: LeaseTiming, granted_ns: u64, end_ns: u64, end: End<'_>) -> bool {
    // The last instant at which a renewal can have taken effect.
    let newest_ns = match end {
        End::Revocation(revocation) => {
            if end_ns < revocation.call_ns || last_effect_ns(revocation, end_ns) < end_ns {
                return false;
            }
            end_ns
        }
        End::Time if granted_ns + timing.ttl_ns > end_ns + timing.drift_ns => return false,
        End::Time => end_ns + timing.drift_ns - timing.ttl_ns,
    };
    let reads_match = history.iter().all(|operation| match observed_alive(operation) {
        Some(true) if operation.request == Request::KeepAlive => operation.call_ns <= newest_ns.min(end_ns),
        Some(true) => operation.call_ns <= end_ns,
        Some(false) => operation.return_ns >= end_ns,
        None if operation.request == Request::Revoke && operation.response().is_some() => {
            operation.return_ns >= end_ns
        }
        None => true,
    });
    if !reads_match {
        return false;
    }
    let renews = |operation: &&Op| {
        operation.request == Request::KeepAlive
            && (operation.is_unknown() || observed_alive(operation) == Some(true))
    };
    let mut renewed_ns = granted_ns;
    for now_ns in granted_ns..=end_ns {
        if now_ns > renewed_ns + timing.ttl_ns + timing.grace_ns {
            return false;
        }
        let mut renewals = history.iter().filter(renews);
        if renewals.any(|it| it.call_ns <= now_ns && now_ns <= last_effect_ns(it, newest_ns.min(end_ns))) {
            renewed_ns = now_ns;
        }
    }
    true
}

/// Tries every grant time, end time and cause.
pub fn check(history: &[Op], timing: LeaseTiming) -> OracleVerdict {
    if !is_well_formed(history)
        || history
            .iter()
            .all(|operation| observed_alive(operation).is_none())
    {
        return OracleVerdict::Inconclusive;
    }
    let over = |operation: &Op| {
        observed_alive(operation) == Some(false)
            || operation.request == Request::Revoke && operation.response().is_some()
    };
    let back = |(first, other): (usize, usize)| {
        earlier(history, first, other)
            && over(&history[first])
            && observed_alive(&history[other]) == Some(true)
    };
    if pairs(history.len()).any(back) {
        return OracleVerdict::Invalid;
    }
    let newest_ns = history.iter().map(|operation| operation.return_ns).max();
    let horizon_ns = newest_ns.unwrap_or_default() + 2 * timing.ttl_ns + timing.grace_ns;
    let revocations = history
        .iter()
        .filter(|operation| operation.request == Request::Revoke && !operation.is_failed());
    let ends: Vec<End<'_>> = revocations.map(End::Revocation).chain([End::Time]).collect();
    let grant = &history[0];
    let explained = (grant.call_ns..=grant.return_ns).any(|granted_ns| {
        (granted_ns..=horizon_ns).any(|end_ns| {
            ends.iter()
                .any(|end| fits(history, timing, granted_ns, end_ns, *end))
        })
    });
    if explained {
        OracleVerdict::Valid
    } else {
        OracleVerdict::Invalid
    }
}
