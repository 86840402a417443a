//! Linearizability checker.
//!
//! A history is linearizable if each operation can be assigned an instant between its call and its return
//! such that all responses match a sequential model. This is Wing and Gong's search in Lowe's just-in-time
//! form. It processes calls and returns in time order and tracks a set of configurations, each consisting of
//! a model state and the pending operations that have already taken effect. An operation must have taken
//! effect when it returns, so the search then tries every way to linearize it and drops the configurations
//! that allow none. If no configuration remains, the history is not linearizable, and that operation is the
//! first one that cannot be explained.
//!
//! An operation with an unknown outcome stays pending forever: it may take effect at any time after its call,
//! or never. The cost is driven by the number of concurrently pending operations, not by the length of the
//! history. Split a history by key ([`by_key`]) and keep each key's history short.
//!
//! # Windows
//!
//! The history is not split into windows, because the search has the same effect: whenever no operation is
//! pending, only the set of possible states carries over. Splitting anywhere else, such as at a read, would
//! be unsound, since a pending operation may take effect after the split. Operations with an unknown outcome
//! accumulate, so workloads move to a new key every few seconds.
//!
//! # Search budget
//!
//! The budget counts model steps instead of time, so that the verdict does not depend on the machine's speed.
//!
//! # Validation
//!
//! The unit tests compare this checker with a brute-force search, and the suite `second-opinion` compares it with
//! porcupine-rs. That test is a separate workspace in `second-opinion/`: the dependencies of porcupine-rs
//! (criterion, regex, rayon) take a minute to build and would change the features of serde and regex-automata
//! in test builds only, so most of the workspace would be built twice.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::Verdict;
use crate::history::{Operation, Outcome, check_well_formed};

/// The sequential specification that a history is checked against.
pub trait Model {
    type Request;
    type Response;
    type State: Clone + Ord;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// Returns the state after the operation, or `None` if the model would have responded differently. A
    /// missing response (unknown outcome) matches any result.
    fn step(
        &self,
        state: &Self::State,
        request: &Self::Request,
        response: Option<&Self::Response>,
    ) -> Option<Self::State>;
}

/// Evidence that a history is not linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counterexample<S> {
    /// History index of the first operation whose response cannot be explained.
    pub operation: usize,
    /// A linearization that explains all earlier responses.
    pub prefix: Vec<usize>,
    /// The states that the system may have been in when the operation returned.
    pub states: Vec<S>,
}

/// Maximum number of concurrently pending operations.
pub const MAX_PENDING: usize = u128::BITS as usize;

/// A partial linearization as a linked list, newest operation first. Configurations share common prefixes.
type Path = Option<Rc<Link>>;

struct Link {
    operation: usize,
    before: Path,
}

fn extend_path(path: &Path, operation: usize) -> Path {
    Some(Rc::new(Link {
        operation,
        before: path.clone(),
    }))
}

fn path_to_order(path: &Path) -> Vec<usize> {
    let mut order = Vec::new();
    let mut next = path.as_ref();
    while let Some(link) = next {
        order.push(link.operation);
        next = link.before.as_ref();
    }
    order.reverse();
    order
}

// Drops iteratively: the default recursive drop would overflow the stack on a long path.
impl Drop for Link {
    fn drop(&mut self) {
        let mut next = self.before.take();
        while let Some(link) = next {
            match Rc::try_unwrap(link) {
                Ok(mut unshared) => next = unshared.before.take(),
                Err(_) => return,
            }
        }
    }
}

/// Maps each configuration (a bitmask of the pending slots that have taken effect, and the resulting state)
/// to a linearization that reaches it.
type Configurations<S> = BTreeMap<(u128, S), Path>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Call,
    Return,
}

/// Checks one history. The verdict is inconclusive if the search needs more than `steps` model steps.
pub fn check<M: Model>(
    model: &M,
    history: &[Operation<M::Request, M::Response>],
    steps: u64,
) -> Verdict<Counterexample<M::State>> {
    if let Err(malformed) = check_well_formed(history) {
        return malformed.into();
    }
    let mut search = Search {
        model,
        history,
        pending: [None; MAX_PENDING],
        configurations: Configurations::from([((0, model.initial()), None)]),
        steps_left: steps,
    };
    for (event, operation) in events(history) {
        let decided = match event {
            Event::Call => search.on_call(operation),
            Event::Return => search.on_return(operation),
        };
        if let Some(verdict) = decided {
            return verdict;
        }
    }
    Verdict::Valid
}

/// Returns calls and returns in time order. At equal timestamps calls come first, which treats the operations
/// as concurrent and can only allow more linearizations.
fn events<A, R>(history: &[Operation<A, R>]) -> Vec<(Event, usize)> {
    let mut events = Vec::with_capacity(2 * history.len());
    for (index, operation) in history.iter().enumerate() {
        match operation.outcome {
            Outcome::Failed(_) => {}
            Outcome::Unknown(_) => events.push((operation.call_ns, Event::Call, index)),
            Outcome::Ok(_) => {
                events.push((operation.call_ns, Event::Call, index));
                events.push((operation.return_ns, Event::Return, index));
            }
        }
    }
    events.sort_unstable();
    events
        .into_iter()
        .map(|(_, event, index)| (event, index))
        .collect()
}

struct Search<'h, M: Model> {
    model: &'h M,
    history: &'h [Operation<M::Request, M::Response>],
    pending: [Option<usize>; MAX_PENDING],
    configurations: Configurations<M::State>,
    steps_left: u64,
}

impl<M: Model> Search<'_, M> {
    fn on_call(&mut self, operation: usize) -> Option<Verdict<Counterexample<M::State>>> {
        match self.pending.iter().position(Option::is_none) {
            Some(slot) => {
                self.pending[slot] = Some(operation);
                None
            }
            None => Some(Verdict::Unknown(format!(
                "more than {MAX_PENDING} operations are pending concurrently"
            ))),
        }
    }

    fn on_return(&mut self, operation: usize) -> Option<Verdict<Counterexample<M::State>>> {
        let slot = self.pending.iter().position(|open| *open == Some(operation));
        let slot = slot.expect("a well-formed history has each call before its return");
        let bit = 1u128 << slot;
        let mut visited = BTreeSet::new();
        let mut next = Configurations::new();
        let mut todo: Vec<((u128, M::State), Path)> = self
            .configurations
            .iter()
            .map(|(key, path)| (key.clone(), path.clone()))
            .collect();
        while let Some(((done, state), path)) = todo.pop() {
            if done & bit != 0 {
                next.entry((done & !bit, state)).or_insert(path);
                continue;
            }
            if !visited.insert((done, state.clone())) {
                continue;
            }
            for (other, open) in self.pending.iter().enumerate() {
                let Some(open) = open.filter(|_| done & (1 << other) == 0) else {
                    continue;
                };
                if self.steps_left == 0 {
                    return Some(Verdict::Unknown("search budget exhausted".into()));
                }
                self.steps_left -= 1;
                let candidate = &self.history[open];
                if let Some(state) = self.model.step(&state, &candidate.request, candidate.response()) {
                    todo.push(((done | 1 << other, state), extend_path(&path, open)));
                }
            }
        }
        if next.is_empty() {
            return Some(Verdict::Violated(self.counterexample(operation)));
        }
        self.configurations = next;
        self.pending[slot] = None;
        None
    }

    fn counterexample(&self, operation: usize) -> Counterexample<M::State> {
        let longest = self
            .configurations
            .values()
            .map(path_to_order)
            .max_by_key(Vec::len);
        let states: BTreeSet<_> = self
            .configurations
            .keys()
            .map(|(_, state)| state.clone())
            .collect();
        Counterexample {
            operation,
            prefix: longest.unwrap_or_default(),
            states: states.into_iter().collect(),
        }
    }
}

/// Groups the indexes of a history's operations by key.
pub fn by_key<A, R, K: Ord>(
    history: &[Operation<A, R>],
    mut key: impl FnMut(&A) -> K,
) -> BTreeMap<K, Vec<usize>> {
    let mut keys: BTreeMap<K, Vec<usize>> = BTreeMap::new();
    for (index, operation) in history.iter().enumerate() {
        keys.entry(key(&operation.request)).or_default().push(index);
    }
    keys
}

#[cfg(test)]
mod tests;
