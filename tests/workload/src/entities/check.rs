//! Checks the history of the entity workload.
//!
//! | Property | Evidence |
//! |---|---|
//! | Each entity is linearizable, also when deposed owners are called | A search over its history |
//! | A request id takes effect once and has one response | The ids in the account's final state; repeated calls |
//! | Messages take effect once, in order per sender | Sequence numbers; the order of the callers' messages |
//! | A timer takes effect once, unless it was replaced or cancelled | None is left pending, and none fired otherwise |
//! | The bank's total is conserved | The final balances |
//! | Calls between entities and durable steps take effect once | The payments in the wallets' final states |
//! | A deposed owner commits nothing | Commits under lost epochs |
//!
//! An account's final state gives the order of its changes, so its search is linear in the length of its history.

use std::collections::{BTreeMap, BTreeSet};

use checker::history::{Operation, Outcome};
use checker::linear::{self, Model};
use checker::register::{self, Register};

use super::Entities;
use super::app::{Account, Change, INITIAL_BALANCE};
use super::requests::{Call, Path, Request, Response};
use super::wallets::{self, Payment};
use crate::Finding;
use crate::record::{Checker, History, RecordedOperation};
use crate::register::check_linearizable;

type Operations = [RecordedOperation<Entities>];
/// The final state of each account, and the history index of the read that returned it.
type Audits<'a> = BTreeMap<&'a str, (usize, &'a Account)>;

impl Checker for Entities {
    type Request = Call;
    type Response = Response;
    type Metadata = ();

    fn check(history: &History<Entities>) -> Vec<Finding> {
        let operations = &history.operations[..];
        let mut audits = Audits::new();
        for (at, operation) in operations.iter().enumerate() {
            if let Some(Response::Account(account)) = operation.response() {
                audits.insert(&operation.request.entity, (at, account));
            }
        }
        let mut findings = Vec::new();
        for (entity, indexes) in linear::by_key(operations, |call| call.entity.clone()) {
            match (
                &operations[indexes[0]].request.request,
                audits.get(entity.as_str()),
            ) {
                (Request::Fence { .. } | Request::Payment(_), _) => {}
                (Request::Register(_), _) => findings.extend(check_register(operations, &entity, indexes)),
                (_, None) => findings.push(Finding::undecided(&format!("{entity} has no final read"))),
                (_, Some((at, account))) => {
                    let text = check_state(&entity, account, &audits).err();
                    findings.extend(text.map(|text| Finding::at(&entity, *at, &text)));
                    findings.extend(check_effects(operations, &entity, &indexes, account));
                    findings.extend(check_account(operations, &entity, indexes, account));
                }
            }
        }
        findings.extend(check_total(&audits));
        findings.extend(check_wallets(operations));
        findings.extend(check_responses(history));
        findings
    }

    fn concerns(call: &Call, key: &str) -> bool {
        call.entity == key
    }

    fn may_time_out(call: &Call) -> bool {
        // A wallet waits for others, and for the backoff of a message that has made a step.
        call.path == Path::Stale || matches!(call.request, Request::Fence { .. } | Request::Payment(_))
    }
}

/// Checks what each response shows by itself, and that repeated calls get the same one.
fn check_responses(history: &History<Entities>) -> Vec<Finding> {
    let mut first: BTreeMap<u64, &Response> = BTreeMap::new();
    let operations = history.operations.iter().enumerate();
    let found = operations.filter_map(|(at, operation)| {
        let call = &operation.request;
        let may_fail =
            !history.fault_free || call.path == Path::Stale || matches!(call.request, Request::Payment(_));
        let text = match operation.response() {
            None if operation.is_failed() && !may_fail => {
                format!("{:?} in a run without faults", operation.outcome)
            }
            Some(Response::Failed(text)) if !may_fail && call.request != Request::Change(Change::Fail) => {
                format!("a handler failed in a run without faults: {text}")
            }
            Some(Response::Unexpected(text)) => format!("unexpected response: {text}"),
            Some(Response::Fence { committed: true, .. }) => "a deposed owner has committed".to_owned(),
            Some(Response::Fence { confirmed: true, .. }) => {
                "a deposed owner's epoch was confirmed".to_owned()
            }
            Some(response) if *first.entry(call.id).or_insert(response) != response => {
                format!(
                    "request {} got {:?} and then {response:?}",
                    call.id, first[&call.id]
                )
            }
            _ => return None,
        };
        Some(Finding::at(&call.entity, at, &text))
    });
    found.collect()
}

fn check_wallets(operations: &Operations) -> Option<Finding> {
    let mut audits = BTreeMap::new();
    let mut outcomes = BTreeMap::new();
    let mut named = BTreeSet::new();
    for operation in operations {
        let call = &operation.request;
        named.extend(call.entity.starts_with(wallets::WALLET).then_some(&call.entity));
        match (&call.request, operation.response()) {
            (_, Some(Response::Wallet(wallet))) => drop(audits.insert(&call.entity, wallet)),
            (
                Request::Payment(Payment::Pay { .. } | Payment::PayByCourier | Payment::Order { .. }),
                Some(response),
            ) => {
                outcomes.insert(call.id, *response == Response::Done);
            }
            _ => {}
        }
    }
    if let Some(wallet) = named.iter().find(|wallet| !audits.contains_key(*wallet)) {
        return Some(Finding::undecided(&format!("{wallet} has no final read")));
    }
    wallets::check(&audits.into_values().collect::<Vec<_>>(), &outcomes)
        .err()
        .map(Finding::new)
}

fn check_total(audits: &Audits<'_>) -> Option<Finding> {
    let total: u64 = audits.values().map(|(_, account)| account.balance).sum();
    let expected = audits.len() as u64 * INITIAL_BALANCE;
    (total != expected).then(|| Finding::new(format!("the bank's total is {total}, expected {expected}")))
}

/// Checks an account's final state against those of the other accounts.
fn check_state(entity: &str, account: &Account, audits: &Audits<'_>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    if let Some(id) = account
        .changes
        .iter()
        .chain(&account.notes)
        .find(|id| !seen.insert(**id))
    {
        return Err(format!("request {id} took effect twice"));
    }
    if let Some(id) = account.stray_timers.first() {
        return Err(format!(
            "the timer of request {id} fired twice, or after its removal"
        ));
    }
    if let Some(id) = account.timers.values().next() {
        return Err(format!("the timer of request {id} never fired"));
    }
    for (sender, (_, state)) in audits {
        let sent = state.sent.get(entity).copied().unwrap_or(0);
        let received = account.received.get(*sender).map_or(&[][..], Vec::as_slice);
        if !received.iter().copied().eq(0..sent) {
            return Err(format!(
                "{sender} sent the messages 0..{sent}, but {received:?} took effect"
            ));
        }
    }
    Ok(())
}

/// Checks that exactly the requests that may have taken effect did, and that the callers' messages are in order.
fn check_effects(
    operations: &Operations,
    entity: &str,
    indexes: &[usize],
    account: &Account,
) -> Vec<Finding> {
    let effects: BTreeSet<u64> = account.changes.iter().chain(&account.notes).copied().collect();
    let mut findings = Vec::new();
    // For each request that may have taken effect, the first time at which it was sent and acknowledged.
    let mut times: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for at in indexes {
        let operation = &operations[*at];
        if !operation.request.is_repeatable() || operation.is_failed() {
            continue;
        }
        let id = operation.request.id;
        let (sent_ns, acknowledged_ns) = times.entry(id).or_insert((u64::MAX, u64::MAX));
        *sent_ns = operation.call_ns.min(*sent_ns);
        let Some(response) = operation.response() else {
            continue;
        };
        *acknowledged_ns = operation.return_ns.min(*acknowledged_ns);
        let text = match (response, effects.contains(&id)) {
            (Response::Changes(_) | Response::Done, false) => "was lost",
            (Response::Rejected(_) | Response::Failed(_), true) => "took effect",
            _ => continue,
        };
        findings.push(Finding::at(
            entity,
            *at,
            &format!("request {id} got {response:?}, but {text}"),
        ));
    }
    if let Some(id) = effects.iter().find(|id| !times.contains_key(id)) {
        let text = format!("{entity}: request {id} took effect, but was refused or never sent");
        findings.push(Finding::new(text));
    }
    let mut latest_sent = (0, 0);
    for (id, (sent_ns, acknowledged_ns)) in account.notes.iter().filter_map(|id| times.get_key_value(id)) {
        if *acknowledged_ns < latest_sent.0 {
            let text = format!(
                "{entity}: message {id} was overtaken by message {}",
                latest_sent.1
            );
            findings.push(Finding::new(text));
        }
        latest_sent = latest_sent.max((*sent_ns, *id));
    }
    findings
}

/// An account whose changes take effect in a known order. The state is the number of those that have.
struct OrderedChanges {
    /// The number of changes up to and including each one, by request id.
    counts: BTreeMap<u64, usize>,
}

impl Model for OrderedChanges {
    type Request = Call;
    type Response = Response;
    type State = usize;

    fn initial(&self) -> usize {
        0
    }

    fn step(&self, state: &usize, call: &Call, response: Option<&Response>) -> Option<usize> {
        // A read returns the state. A change is the next one, or a repetition that gets the first response.
        let count = self.counts.get(&call.id).copied().unwrap_or(*state);
        let returned = match response {
            Some(Response::Changes(returned)) => *returned,
            Some(Response::Account(account)) => account.changes.len(),
            Some(_) => return None,
            None => count,
        };
        (returned == count && count <= state + 1).then_some(count.max(*state))
    }
}

fn check_account(
    operations: &Operations,
    entity: &str,
    mut indexes: Vec<usize>,
    account: &Account,
) -> Option<Finding> {
    let model = OrderedChanges {
        counts: account.changes.iter().copied().zip(1..).collect(),
    };
    indexes.retain(|at| {
        let operation = &operations[*at];
        let is_read = matches!(operation.request.request, Request::Read | Request::Audit);
        model.counts.contains_key(&operation.request.id) || (is_read && operation.response().is_some())
    });
    // An operation with an unknown outcome stays pending forever, which the search cannot afford for many. A change
    // has taken effect by the time at which a response first counts it, so it is complete then.
    let mut counted_ns = vec![u64::MAX; account.changes.len() + 1];
    for operation in indexes.iter().map(|at| &operations[*at]) {
        let count = match operation.response() {
            Some(Response::Changes(count)) => *count,
            Some(Response::Account(account)) => account.changes.len(),
            _ => continue,
        };
        let earliest = &mut counted_ns[count.min(account.changes.len())];
        *earliest = operation.return_ns.min(*earliest);
    }
    for count in (1..counted_ns.len()).rev() {
        counted_ns[count - 1] = counted_ns[count - 1].min(counted_ns[count]);
    }
    let history = indexes.iter().map(|at| {
        let mut operation = operations[*at].clone();
        if operation.is_unknown() {
            let count = model.counts[&operation.request.id];
            operation.outcome = Outcome::Ok(Response::Changes(count));
            operation.return_ns = counted_ns[count].max(operation.call_ns);
        }
        operation
    });
    check_linearizable(&model, entity, &indexes, &history.collect::<Vec<_>>())
}

fn check_register(operations: &Operations, entity: &str, indexes: Vec<usize>) -> Option<Finding> {
    let convert = |at: usize| {
        let operation = &operations[at];
        let Request::Register(request) = &operation.request.request else {
            return None;
        };
        let outcome = match &operation.outcome {
            Outcome::Ok(Response::Register(response)) => Outcome::Ok(response.clone()),
            Outcome::Unknown(text) if *request != register::Request::Read => Outcome::Unknown(text.clone()),
            // It had no effect.
            _ => return None,
        };
        let converted = Operation {
            client: operation.client,
            node: operation.node,
            call_ns: operation.call_ns,
            return_ns: operation.return_ns,
            request: request.clone(),
            outcome,
        };
        Some((at, converted))
    };
    let (indexes, history): (Vec<_>, Vec<_>) = indexes.into_iter().filter_map(convert).unzip();
    check_linearizable(&Register, entity, &indexes, &history)
}

#[cfg(test)]
mod tests;
