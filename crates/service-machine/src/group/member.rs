//! A member of a group, and the events that change it. See docs/design/failover.md.
//!
//! ```text
//!                 .---------- LoseTrust, from any state ----------.
//!                 v                                               |
//! new --> Untrusted --PassBarrier--> CatchingUp --PassBarrier--> InSync --FenceForRestart--> Restarting
//!                 ^                       |                       | ^                            |
//!                 '--Stay-- Leaving <--Leave, from any state------' '------- EndRestart ---------'
//! ```
//!
//! The stored fields have more detail than [`MemberState`], and [`Member::after`] is the only code that writes them.

use super::{PlannedRestart, Tail};

/// The [`Member::round`] of a primary whose backlog may still grow. No report reaches it.
const OPEN_BACKLOG: u64 = u64::MAX;

/// An instance that takes part in replication.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Member {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    /// The incarnation whose log is a prefix of the primary's and contains every write that the member has
    /// acknowledged; 0 if that is not known. A restart therefore ends the trust.
    #[prost(uint64, tag = "2")]
    pub trusted: u64,
    /// Whether the trusted incarnation has a full copy, because it has reached `target`.
    #[prost(bool, tag = "3")]
    pub in_sync: bool,
    /// The incarnation that has been assigned to follow the current primary; 0 for none.
    #[prost(uint64, tag = "4")]
    pub follows: u64,
    /// Whether it has been assigned to follow a primary, and has not been seen fenced or stopped since.
    #[prost(bool, tag = "5")]
    pub may_acknowledge: bool,
    /// The [`super::Replication::round`] from which `target` is taken; 0 if none has been requested.
    #[prost(uint64, tag = "6")]
    pub round: u64,
    /// A position of the primary that the member has to reach, or that the others have to reach if it is leaving or
    /// is the primary.
    #[prost(uint64, optional, tag = "7")]
    pub target: Option<u64>,
    /// Whether it is being fenced and removed from the membership.
    #[prost(bool, tag = "8")]
    pub leaving: bool,
    /// What is known about the part of its log that the primary lacks.
    #[prost(enumeration = "Tail", tag = "9")]
    pub tail: i32,
    /// Whether it may have such a tail, and has not been assigned to follow the primary since. Being ahead then says
    /// nothing about the primary's data.
    #[prost(bool, tag = "10")]
    pub diverged: bool,
    /// Set from the request for its fence until it is in sync again.
    #[prost(message, optional, tag = "11")]
    pub restart: Option<PlannedRestart>,
}

/// What a failover can expect of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// Its position proves nothing.
    Untrusted,
    /// It counts for the quorum, but has no full copy.
    CatchingUp,
    /// It can be promoted.
    InSync,
    /// It is fenced for a planned restart, or has yet to catch up after that.
    Restarting,
    /// It is being fenced and dropped.
    Leaving,
}

/// Something that happens to a member.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MemberEvent {
    /// It is trusted in this incarnation, because its log is empty.
    JoinEmpty(u64),
    /// It has an earlier instance's volume, whose log may be that of any group.
    JoinWithVolume,
    /// It may have followed any primary, as after a restore of the cluster.
    JoinUnseen,
    /// This incarnation is assigned to follow the primary.
    Follow(u64),
    /// It has been seen fenced or stopped.
    StopAcknowledging,
    /// It needs the primary's position in this round.
    AwaitBarrier(u64),
    /// The primary has reported that position.
    LearnBarrier(u64),
    /// It has received the log up to the barrier.
    PassBarrier {
        /// Whether it has also applied it.
        has_applied: bool,
    },
    /// It cannot apply its log.
    Break,
    /// It has restarted, or its position has fallen back.
    LoseTrust,
    /// It begins to leave the group.
    Leave,
    /// Its departure is cancelled.
    Stay,
    /// This incarnation is fenced before it is stopped.
    FenceForRestart(u64),
    /// It has confirmed that fence at this position.
    ConfirmRestart(u64),
    /// Its next incarnation has that position.
    Return {
        /// The new incarnation.
        incarnation: u64,
        /// The position, if there is no primary that it could catch up with.
        in_sync_at: Option<u64>,
    },
    /// Its planned restart is over or void.
    EndRestart,
    /// A term ends.
    EndTerm {
        /// Whether it is seen not to have begun following.
        has_not_begun: bool,
    },
    /// This incarnation is chosen as the primary.
    Promote(u64),
    /// Another member is chosen.
    Yield {
        /// Whether that is not the last primary.
        is_new_primary: bool,
        /// What it may have that the primary lacks.
        tail: Tail,
        /// Whether its log is a prefix of a trusted one.
        keeps_trust: bool,
    },
    /// The primary has converted its data, which no other member has.
    Outdate,
    /// It is the primary, and may have acknowledged writes that no replica has.
    BeginBacklog,
    /// Enough replicas have those writes, or it is no longer the primary.
    EndBacklog,
}

impl Member {
    /// An untrusted member that follows no primary.
    pub fn new(instance: u64) -> Member {
        Member {
            instance,
            ..Member::default()
        }
    }

    /// The typed view of its fields.
    pub fn state(&self) -> MemberState {
        if self.leaving {
            MemberState::Leaving
        } else if self.restart.is_some() {
            MemberState::Restarting
        } else if self.in_sync {
            MemberState::InSync
        } else if self.trusted != 0 {
            MemberState::CatchingUp
        } else {
            MemberState::Untrusted
        }
    }

    /// Whether it is a primary with a backlog, and has not been asked where that ends.
    pub fn has_open_backlog(&self) -> bool {
        self.round == OPEN_BACKLOG
    }

    /// Whether `event` can happen in its state.
    pub fn accepts(&self, event: MemberEvent) -> bool {
        let state = self.state();
        match event {
            MemberEvent::JoinEmpty(_) | MemberEvent::JoinWithVolume | MemberEvent::JoinUnseen => {
                *self == Member::new(self.instance)
            }
            MemberEvent::Follow(_) | MemberEvent::Leave => state != MemberState::Leaving,
            MemberEvent::Stay => state == MemberState::Leaving,
            MemberEvent::AwaitBarrier(_) => self.round == 0 || self.has_open_backlog(),
            MemberEvent::LearnBarrier(_) => self.round != 0 && self.target.is_none(),
            MemberEvent::PassBarrier { .. } => self.target.is_some() && self.follows != 0,
            MemberEvent::FenceForRestart(_) => state == MemberState::InSync,
            MemberEvent::ConfirmRestart(_) | MemberEvent::Return { .. } => state == MemberState::Restarting,
            MemberEvent::StopAcknowledging
            | MemberEvent::Break
            | MemberEvent::LoseTrust
            | MemberEvent::EndRestart
            | MemberEvent::EndTerm { .. }
            | MemberEvent::Promote(_)
            | MemberEvent::Yield { .. }
            | MemberEvent::Outdate
            | MemberEvent::BeginBacklog
            | MemberEvent::EndBacklog => true,
        }
    }

    /// The member after an event that it [accepts](Member::accepts).
    #[must_use]
    pub fn after(mut self, event: MemberEvent) -> Member {
        debug_assert!(self.accepts(event), "{event:?} cannot happen to {self:?}");
        match event {
            MemberEvent::JoinEmpty(incarnation) => self.trusted = incarnation,
            MemberEvent::JoinWithVolume => {
                self.set_tail(Tail::Unknown);
                self.diverged = true;
            }
            MemberEvent::JoinUnseen => self.may_acknowledge = true,
            MemberEvent::Follow(incarnation) => {
                self.follows = incarnation;
                self.may_acknowledge = true;
                if std::mem::take(&mut self.diverged) && !self.in_sync {
                    self.forget_barrier();
                }
            }
            MemberEvent::StopAcknowledging => self.may_acknowledge = false,
            MemberEvent::AwaitBarrier(round) => self.round = round,
            MemberEvent::LearnBarrier(position) => self.target = Some(position),
            MemberEvent::PassBarrier { has_applied } => {
                self.trusted = self.follows;
                self.in_sync |= has_applied;
                self.set_tail(Tail::None);
            }
            MemberEvent::Break => self.fall_out_of_sync(),
            MemberEvent::LoseTrust => {
                self.trusted = 0;
                self.follows = 0;
                self.fall_out_of_sync();
            }
            MemberEvent::Leave | MemberEvent::Stay => {
                self.leaving = event == MemberEvent::Leave;
                self.in_sync &= self.leaving;
                self.restart = None;
                self.follows = 0;
                self.forget_barrier();
            }
            MemberEvent::FenceForRestart(incarnation) => {
                self.follows = 0;
                self.restart = Some(PlannedRestart {
                    incarnation,
                    position: None,
                });
            }
            MemberEvent::ConfirmRestart(position) => {
                self.restart.get_or_insert_default().position = Some(position)
            }
            MemberEvent::Return {
                incarnation,
                in_sync_at,
            } => {
                self.trusted = incarnation;
                self.in_sync |= in_sync_at.is_some();
                self.target = in_sync_at.or(self.target);
            }
            MemberEvent::EndRestart => self.restart = None,
            MemberEvent::EndTerm { has_not_begun } => {
                // Its position is then still one in an earlier primary's log.
                self.diverged |= has_not_begun && self.follows != 0 && self.tail() != Tail::None;
                self.follows = 0;
            }
            MemberEvent::Promote(incarnation) => {
                self = Member::new(self.instance);
                self.trusted = incarnation;
                self.in_sync = true;
            }
            MemberEvent::Yield {
                is_new_primary,
                tail,
                keeps_trust,
            } => self.yield_to(is_new_primary, tail, keeps_trust),
            MemberEvent::BeginBacklog => {
                self.round = OPEN_BACKLOG;
                self.target = None;
            }
            MemberEvent::EndBacklog => self.forget_barrier(),
            MemberEvent::Outdate => {
                self = Member {
                    leaving: self.leaving,
                    diverged: true,
                    ..Member::new(self.instance)
                }
            }
        }
        self
    }

    fn yield_to(&mut self, is_new_primary: bool, tail: Tail, keeps_trust: bool) {
        self.restart = None;
        self.set_tail(self.tail().max(tail));
        self.diverged |= is_new_primary && self.tail() != Tail::None;
        if !keeps_trust {
            self.trusted = 0;
            self.in_sync = false;
        }
        if !self.in_sync || self.leaving {
            self.forget_barrier();
        }
    }

    /// The barrier of a leaving member is for the others, so it stays.
    fn fall_out_of_sync(&mut self) {
        self.in_sync = false;
        if !self.leaving {
            self.forget_barrier();
        }
    }

    fn forget_barrier(&mut self) {
        self.round = 0;
        self.target = None;
    }
}

#[cfg(test)]
mod tests {
    use super::MemberEvent::*;
    use super::*;

    #[test]
    fn a_replica_passes_through_every_state() {
        let barrier = |has_applied| PassBarrier { has_applied };
        let back = Return {
            incarnation: 2,
            in_sync_at: Some(9),
        };
        let mut member = Member::new(1);
        for (event, state) in [
            (Follow(1), MemberState::Untrusted),
            (AwaitBarrier(1), MemberState::Untrusted),
            (LearnBarrier(5), MemberState::Untrusted),
            (barrier(false), MemberState::CatchingUp),
            (barrier(true), MemberState::InSync),
            (FenceForRestart(1), MemberState::Restarting),
            (ConfirmRestart(9), MemberState::Restarting),
            (LoseTrust, MemberState::Restarting),
            (back, MemberState::Restarting),
            (EndRestart, MemberState::InSync),
            (Leave, MemberState::Leaving),
            (Stay, MemberState::CatchingUp),
        ] {
            member = member.after(event);
            assert_eq!(member.state(), state, "after {event:?}");
        }
    }

    #[test]
    fn trust_needs_a_barrier_and_a_leaver_follows_no_primary() {
        let member = Member::new(1).after(Follow(1));
        assert!(!member.accepts(PassBarrier { has_applied: true }));
        assert!(!member.accepts(FenceForRestart(1)));
        assert!(!member.after(Leave).accepts(Follow(1)));
    }
}
