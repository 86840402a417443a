//! One key space of a snapshot, as the commands that make another one of it in a cluster that runs.
//!
//! ```text
//! Begin -> leases, whose time stands still -> pairs -> leases again, with the time that is left -> Publish
//! ```
//! So it does not matter to a lease how long the keys take. Sessions stay behind: who holds one has it with the old key space.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use types::limits;

use crate::command::{Restore, RestoreBegin, RestoreFill, RestoreStep, RestoredLease};
use crate::outcome::Empty;
use crate::record::key::{self, Kind};
use crate::record::kv::{self, Namespace, Pair};
use crate::record::lease::Lease;
use crate::record::{Space, decode, state};
use crate::view::{View, ViewError};

/// What a small record costs beside its bytes: it becomes several.
const RECORD_BYTES: usize = 128;

/// Where a copy is.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Next {
    Begin,
    /// From a record's key on.
    Leases(Bytes),
    Pairs(Bytes),
    Deadlines(Bytes),
    Publish,
    Nothing,
}

/// A key space on its way.
#[derive(Debug, Clone)]
pub struct SpaceCopy {
    source: Space,
    numbers: Namespace,
    clock_ms: u64,
    token: u64,
    steps: u64,
    next: Next,
}

impl SpaceCopy {
    /// Of the key space `source` in `view`. `token` is drawn at random. `None`: it was being restored itself, and is not whole.
    pub fn new(view: &dyn View, source: Space, token: u64) -> Result<Option<SpaceCopy>, ViewError> {
        let numbers = kv::namespace(view, source)?;
        let clock_ms = state::read(view)?.clock_ms;
        Ok(numbers.restoring().is_none().then_some(SpaceCopy {
            source,
            numbers,
            clock_ms,
            token,
            steps: 0,
            next: Next::Begin,
        }))
    }

    /// The numbers of the key space that is copied.
    pub fn numbers(&self) -> &Namespace {
        &self.numbers
    }

    /// The next command, of the same view; `None` after the last.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<Restore>, ViewError> {
        let first = |kind| key::family(self.source, kind).0;
        let (step, next) = match &self.next {
            Next::Begin => {
                let revision = self.numbers.revision;
                let begin = RestoreStep::Begin(RestoreBegin { revision });
                (begin, Next::Leases(first(Kind::Lease)))
            }
            Next::Leases(from) => {
                let (leases, more) = self.leases(view, from, false)?;
                let next = more.map_or_else(|| Next::Pairs(first(Kind::Head)), Next::Leases);
                (leases, next)
            }
            Next::Pairs(from) => {
                let (mut pairs, more) = some::<Pair>(view, from, self.source, Kind::Head)?;
                // History stays behind.
                pairs.iter_mut().for_each(|pair| pair.previous = None);
                let leases = Vec::new();
                let next = more.map_or_else(|| Next::Deadlines(first(Kind::Lease)), Next::Pairs);
                (RestoreStep::Fill(RestoreFill { leases, pairs }), next)
            }
            Next::Deadlines(from) => {
                let (leases, more) = self.leases(view, from, true)?;
                (leases, more.map_or(Next::Publish, Next::Deadlines))
            }
            Next::Publish => (RestoreStep::Publish(Empty {}), Next::Nothing),
            Next::Nothing => return Ok(None),
        };
        self.next = next;
        self.steps += 1;
        Ok(Some(Restore {
            token: self.token,
            number: self.steps - 1,
            step: Some(step),
        }))
    }

    /// The command that ends it before its end.
    pub fn give_up(&self) -> Restore {
        Restore {
            token: self.token,
            number: self.steps,
            step: Some(RestoreStep::GiveUp(Empty {})),
        }
    }

    fn leases(
        &self,
        view: &dyn View,
        from: &[u8],
        running: bool,
    ) -> Result<(RestoreStep, Option<Bytes>), ViewError> {
        let (leases, more) = some::<Lease>(view, from, self.source, Kind::Lease)?;
        let restored = |lease: Lease| RestoredLease {
            id: lease.id,
            ttl_s: lease.ttl_s,
            remaining_ms: match running {
                true => lease.deadline_ms.saturating_sub(self.clock_ms),
                false => limits::LEASE_TTL_MAX_S.unsigned_abs() * 1000,
            },
        };
        let fill = RestoreFill {
            leases: leases.into_iter().map(restored).collect(),
            pairs: Vec::new(),
        };
        Ok((RestoreStep::Fill(fill), more))
    }
}

/// Records of a family from a key on, as many as one step carries, and the key of the next.
fn some<M: Message + Default>(
    view: &dyn View,
    from: &[u8],
    source: Space,
    kind: Kind,
) -> Result<(Vec<M>, Option<Bytes>), ViewError> {
    let (mut met, mut met_bytes, mut next) = (Vec::new(), 0, None);
    view.scan(from, &key::family(source, kind).1, false, &mut |key, value| {
        // A large one goes alone: with others it might be too large for a command.
        met_bytes += value.len() + RECORD_BYTES;
        if met_bytes > limits::RESTORE_STEP_BYTES && !met.is_empty() {
            next = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        met.push(decode("a record", Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })?;
    Ok((met.into_iter().collect::<Result<_, _>>()?, next))
}
