//! Matches the steps that a rerun asks for with those that are recorded.
//!
//! Steps are matched by what they do and not by their position, because concurrent ones may begin in another order. That
//! cannot tell equal steps of two concurrent branches apart. So the results are also returned in their original order, each
//! once the steps that had begun before it have been asked for, which makes the branches ask in the original order too.

use crate::v1::{self, JournalStepKind as Kind};
use crate::{Error, ErrorKind};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// How long a rerun may take to ask for its next recorded step, while a concurrent one that is new waits.
pub(crate) const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);

/// The deprecated patch with which each SDK begins a journal. A journal without it finishes under the rules that it began with:
/// steps may differ in nothing but their order, and the arguments of a `run` count only in a durable handler.
pub(crate) const RULES: &str = "holdfast-rules-2";

type Turn = (u32, usize);
/// The turn of a result that no recorded step follows.
const LAST_TURN: Turn = (u32::MAX, 0);

/// The recorded steps of an invocation.
#[derive(Default)]
pub(crate) struct Replay {
    /// Those that the run has not asked for, by kind, target and method.
    unclaimed: BTreeMap<(i32, String, String), VecDeque<v1::JournalStep>>,
    /// A description of those among them that it must ask for, by number.
    required: BTreeMap<u32, String>,
    /// For each result that a step follows, that step's number and the result's position in its list.
    turns: BTreeMap<u32, Turn>,
    /// The turns of the steps that were asked for, and whose results have not been returned.
    held: BTreeSet<Turn>,
    /// The steps that have changed something, or may have.
    effective: BTreeSet<u32>,
    /// Whether an earlier run for the request has continued as new, which has committed its effects.
    is_continued: bool,
    /// The calls whose outcome is unknown.
    open_calls: BTreeSet<u32>,
    /// The messages that the run has queued with another argument.
    changed_messages: BTreeSet<u32>,
    /// The sleeps, waits and children, for which a handler waits of its own accord.
    waits: BTreeSet<u32>,
    /// The patches that the run has asked for, and whether it takes their new branches.
    patches: BTreeMap<String, bool>,
}

fn describe(step: &v1::JournalStep) -> String {
    match step.kind() {
        Kind::JournalCall => format!("a call of {} {}", step.target, step.method),
        Kind::JournalRead => format!("a read of {} {}", step.target, step.method),
        Kind::JournalRun => format!("the step {:?}", step.method),
        Kind::JournalSleep => "a sleep".to_owned(),
        Kind::JournalBackoff => format!("a retry of {:?}", step.method),
        Kind::JournalWait => format!("a wait for {:?}", step.method),
        Kind::JournalPatch | Kind::JournalDeprecatedPatch => format!("the patch {:?}", step.method),
        Kind::JournalSend => format!("the message or signal {:?} to {}", step.method, step.target),
        Kind::JournalChild => format!("the start of the child {} {}", step.target, step.method),
    }
}

fn key(step: &v1::JournalStep) -> (i32, String, String) {
    let kind = match step.kind() {
        Kind::JournalDeprecatedPatch => Kind::JournalPatch.into(),
        _ => step.kind,
    };
    (kind, step.target.clone(), step.method.clone())
}

/// Returns the step that marks a patch.
pub(crate) fn marker(name: &str, is_deprecated: bool) -> v1::JournalStep {
    let kind = if is_deprecated {
        Kind::JournalDeprecatedPatch
    } else {
        Kind::JournalPatch
    };
    v1::JournalStep {
        kind: kind.into(),
        method: name.to_owned(),
        result: Some(v1::OwnerResponse::default()),
        ..Default::default()
    }
}

/// Which branch of a patch a run takes.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Branch {
    Old,
    New,
    /// The new one, for which the journal needs a marker.
    Unmarked,
}

impl Replay {
    pub(crate) fn new(invocation: &v1::InvocationInfo) -> Replay {
        let mut replay = Replay {
            is_continued: invocation.continued,
            ..Replay::default()
        };
        for step in &invocation.journal {
            replay.note_step(step);
            for (position, earlier) in step.follows.iter().enumerate() {
                replay.turns.entry(*earlier).or_insert((step.number, position));
            }
            let is_optional = invocation.optional_from.is_some_and(|first| step.number >= first);
            if !matches!(step.kind(), Kind::JournalRead | Kind::JournalDeprecatedPatch) && !is_optional {
                replay.required.insert(step.number, describe(step));
            }
            replay
                .unclaimed
                .entry(key(step))
                .or_default()
                .push_back(step.clone());
        }
        replay
    }

    /// Whether a recorded step needs nothing more.
    pub(crate) fn has_ended(step: &v1::JournalStep) -> bool {
        step.result.is_some()
            || (matches!(step.kind(), Kind::JournalSleep | Kind::JournalBackoff) && step.delay_ms == 0)
    }

    /// Takes the first recorded step that does the same as `asked`. The length of a sleep may differ. If the handler is not
    /// durable, a call's argument may differ too, provided that the call has the same position among the handler's calls.
    pub(crate) fn claim(&mut self, asked: &v1::JournalStep, is_durable: bool) -> Option<v1::JournalStep> {
        if self.unclaimed.is_empty() {
            return None;
        }
        let compares_arguments = is_durable || self.has_rules();
        let candidates = self.unclaimed.get_mut(&key(asked))?;
        let is_similar = |step: &v1::JournalStep| match step.kind() {
            Kind::JournalCall | Kind::JournalRead => !is_durable && step.request_id == asked.request_id,
            Kind::JournalSleep => true,
            Kind::JournalRun => !compares_arguments,
            Kind::JournalBackoff
            | Kind::JournalWait
            | Kind::JournalPatch
            | Kind::JournalDeprecatedPatch
            | Kind::JournalSend
            | Kind::JournalChild => false,
        };
        let position = candidates.iter().position(|step| step.digest == asked.digest);
        let step = candidates.remove(position.or_else(|| candidates.iter().position(is_similar))?)?;
        self.required.remove(&step.number);
        self.held.extend(self.turns.get(&step.number));
        Some(step)
    }

    /// Returns whether a message that the handler queues has already left. If only its argument differs, the error that follows says so.
    pub(crate) fn claim_message(&mut self, asked: &v1::JournalStep) -> bool {
        if self.claim(asked, true).is_some() {
            return true;
        }
        let namesake = self.unclaimed.get(&key(asked)).and_then(VecDeque::front);
        self.changed_messages.extend(namesake.map(|step| step.number));
        if let Some(description) = namesake.and_then(|step| self.required.get_mut(&step.number)) {
            *description = format!(
                "{}, which has left with another argument than this run has given it",
                describe(asked)
            );
        }
        false
    }

    /// Whether the first step that the run must still ask for is such a message.
    pub(crate) fn expects_changed_message(&self) -> bool {
        let first = self.required.first_key_value();
        first.is_some_and(|(number, _)| self.changed_messages.contains(number))
    }

    /// The recorded readings of the clock that the run has not asked for, by their keys.
    pub(crate) fn times(&self) -> BTreeMap<String, u64> {
        let steps = self.unclaimed.values().flatten();
        steps
            .filter_map(|step| Some((step.request_id.clone(), crate::steps::time_of(step)?)))
            .collect()
    }

    /// Whether a step is a sleep, a wait or a child.
    pub(crate) fn is_wait(&self, number: u32) -> bool {
        self.waits.contains(&number)
    }

    /// Whether the run has taken the patch [`RULES`].
    pub(crate) fn has_rules(&self) -> bool {
        self.patches.get(RULES) == Some(&true)
    }

    /// Decides a patch for the whole run. A journal that has got past this point without a marker was written by the old branch.
    pub(crate) fn branch(&mut self, patch: &str) -> Branch {
        let branch = match self.patches.get(patch).copied() {
            Some(true) => Branch::New,
            Some(false) => Branch::Old,
            None if self.claim(&marker(patch, false), true).is_some() => Branch::New,
            None if self.remaining() > 0 => Branch::Old,
            None => Branch::Unmarked,
        };
        self.patches.insert(patch.to_owned(), branch != Branch::Old);
        branch
    }

    /// The markers that the run has not asked for.
    fn markers(&self) -> impl Iterator<Item = &v1::JournalStep> {
        let steps = self
            .unclaimed
            .iter()
            .filter(|((kind, ..), _)| *kind == i32::from(Kind::JournalPatch));
        steps.flat_map(|(_, steps)| steps)
    }

    /// See [`crate::steps::Steps::marked_patches`].
    pub(crate) fn marked_patches(&self) -> Option<Vec<String>> {
        (self.remaining() > 0).then(|| self.markers().map(|step| step.method.clone()).collect())
    }

    /// The patch that the run would have to ask for next, which suggests that newer code has written the journal.
    pub(crate) fn expected_patch(&self) -> Option<String> {
        let (first, _) = self.required.first_key_value()?;
        Some(self.markers().find(|step| step.number == *first)?.method.clone())
    }

    /// Describes a run that has asked for a step that is not recorded, instead of those that are.
    pub(crate) fn mismatch(&self, asked: &v1::JournalStep) -> String {
        let mut namesakes = self.unclaimed.get(&key(asked)).into_iter().flatten();
        match namesakes.find(|step| self.required.contains_key(&step.number)) {
            Some(step) => format!(
                "the arguments of {} have changed since it was recorded as step {}",
                describe(asked),
                step.number
            ),
            None => {
                let expected = self.expected().unwrap_or_default();
                format!(
                    "the handler has asked for {} that is not recorded, while {expected}",
                    describe(asked)
                )
            }
        }
    }

    /// Describes a run that has ended before it has asked for the `expected` step.
    pub(crate) fn early_end(error: Option<impl ToString>, expected: &str) -> String {
        let how = error.map(|error| format!(" with the error {:?}", error.to_string()));
        format!("the handler has ended{}, but {expected}", how.unwrap_or_default())
    }

    /// Whether the handler may get the result of this step now.
    pub(crate) fn is_turn_of(&self, number: u32) -> bool {
        let turn = self.turns.get(&number).unwrap_or(&LAST_TURN);
        let first_required = self.required.first_key_value().map(|(number, _)| *number);
        first_required.is_none_or(|first| first >= turn.0)
            && self.held.first().is_none_or(|first| first >= turn)
    }

    /// Notes that the handler gets a result, and stops waiting for those before it. Returns whether a recorded step follows it.
    pub(crate) fn take_turn(&mut self, number: u32) -> bool {
        let turn = self.turns.get(&number).unwrap_or(&LAST_TURN);
        while self.held.first().is_some_and(|first| first <= turn) {
            self.held.pop_first();
        }
        *turn != LAST_TURN
    }

    /// The number of steps that the run must still ask for.
    pub(crate) fn remaining(&self) -> usize {
        self.required.len()
    }

    /// Describes the first of them.
    pub(crate) fn expected(&self) -> Option<String> {
        let (number, step) = self.required.first_key_value()?;
        Some(format!("step {number} of its journal is {step}"))
    }

    pub(crate) fn note_step(&mut self, step: &v1::JournalStep) {
        if matches!(
            step.kind(),
            Kind::JournalRead | Kind::JournalBackoff | Kind::JournalPatch | Kind::JournalDeprecatedPatch
        ) {
            return;
        }
        if matches!(
            step.kind(),
            Kind::JournalSleep | Kind::JournalWait | Kind::JournalChild
        ) {
            self.waits.insert(step.number);
        }
        self.effective.insert(step.number);
        match &step.result {
            Some(result) => self.note_result(step, result.error.clone().map(Error::from).as_ref()),
            None if step.kind() == Kind::JournalCall => drop(self.open_calls.insert(step.number)),
            None => {}
        }
    }

    pub(crate) fn note_result(&mut self, step: &v1::JournalStep, error: Option<&Error>) {
        self.open_calls.remove(&step.number);
        // A `run` is invalid if it has succeeded with a result that cannot be stored.
        let is_unstorable =
            |error: &Error| error.kind == ErrorKind::Invalid && step.kind() == Kind::JournalRun;
        let is_post = matches!(step.kind(), Kind::JournalSend | Kind::JournalChild);
        if !is_post && error.is_some_and(|error| error.kind != ErrorKind::Rejected && !is_unstorable(error)) {
            self.effective.remove(&step.number);
        }
    }

    pub(crate) fn has_effects(&self) -> bool {
        self.is_continued || !self.effective.is_empty()
    }

    pub(crate) fn has_open_calls(&self) -> bool {
        !self.open_calls.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: u32, target: &str, digest: u64, request_id: &str) -> v1::JournalStep {
        v1::JournalStep {
            number,
            target: target.into(),
            digest,
            request_id: request_id.into(),
            ..Default::default()
        }
    }

    #[test]
    fn steps_are_claimed_by_content_in_any_order() {
        let journal = vec![
            call(0, "a/1", 1, "first"),
            call(1, "a/1", 2, "second"),
            call(2, "a/2", 1, "third"),
        ];
        let mut replay = Replay::new(&v1::InvocationInfo {
            journal,
            ..Default::default()
        });
        let mut claim = |asked, is_durable| replay.claim(&asked, is_durable).map(|step| step.number);
        assert_eq!(claim(call(0, "a/1", 2, "first"), true), Some(1));
        assert_eq!(claim(call(0, "a/1", 3, "first"), true), None);
        assert_eq!(claim(call(0, "a/1", 3, "second"), false), None);
        assert_eq!(claim(call(0, "a/1", 3, "first"), false), Some(0));
        assert_eq!(
            replay.expected().unwrap(),
            "step 2 of its journal is a call of a/2 "
        );
    }

    #[test]
    fn the_arguments_of_a_run_count_in_any_handler_whose_journal_has_the_rules() {
        let pay = |digest| v1::JournalStep {
            kind: Kind::JournalRun.into(),
            ..call(1, "", digest, "")
        };
        let takes_another = |journal| {
            let mut replay = Replay::new(&v1::InvocationInfo {
                journal,
                ..Default::default()
            });
            replay.branch(RULES);
            replay.claim(&pay(2), false).is_some()
        };
        assert!(takes_another(vec![pay(1)]));
        assert!(!takes_another(vec![marker(RULES, true), pay(1)]));
    }

    #[test]
    fn a_patch_is_old_only_before_recorded_steps_and_stays_so() {
        let patch = |number, name| v1::JournalStep {
            number,
            ..marker(name, false)
        };
        let mut replay = Replay::new(&v1::InvocationInfo {
            journal: vec![patch(0, "marked"), call(1, "a/1", 1, "")],
            ..Default::default()
        });
        assert_eq!(replay.expected_patch().as_deref(), Some("marked"));
        assert!(replay.branch("marked") == Branch::New && replay.branch("early") == Branch::Old);
        assert!(
            replay
                .mismatch(&call(0, "a/1", 2, ""))
                .starts_with("the arguments of a call")
        );
        replay.claim(&call(0, "a/1", 1, ""), true);
        assert!(replay.branch("early") == Branch::Old);
        assert!(replay.branch("late") == Branch::Unmarked && replay.branch("late") == Branch::New);
    }

    #[test]
    fn steps_after_a_forgotten_failure_are_optional() {
        let journal = vec![call(0, "a/1", 1, ""), call(2, "a/2", 1, "")];
        let replay = Replay::new(&v1::InvocationInfo {
            journal,
            optional_from: Some(1),
            ..Default::default()
        });
        assert_eq!(replay.remaining(), 1);
    }
}
