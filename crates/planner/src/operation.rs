//! The order in which a group with a primary carries out what is due. See docs/design/data-safety.md.
//!
//! An edit can ask for several things at once, and each two of them could otherwise meet in any step. Only the
//! [`next_operation`] may begin to disrupt a ready member, so a combined edit is a sequence of single ones.
//!
//! What disrupts nothing is not ordered: a failover, a reload, adding an instance, repairing one that is not ready, and
//! finishing a stop that has begun. Groups without roles have no order either.

/// Something that a group does to reach its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Hands off its data, and stops permanently.
    Retire,
    /// Stops all instances.
    Pause,
    /// Makes the primary wait for fewer replicas.
    LowerAcks,
    /// Adds members.
    Grow,
    /// Makes the primary wait for more replicas.
    RaiseAcks,
    /// Removes members, also those that have been replaced.
    Shrink,
    /// Restarts the members with another version.
    Roll,
    /// Restarts the members that have reloaded an option which needs that.
    RestartForOption,
    /// Converts the data to another version.
    Upgrade,
    /// Replaces a member on another host.
    Move,
}

/// The order, with its reasons:
///
/// - Nothing is worth doing to a group that stops.
/// - `acks` never exceeds the replicas: it falls before they leave, and rises after they have joined.
/// - Members leave before others restart, so the primary always has a successor that stays, and no leaver restarts in vain.
/// - A roll also gives its members their options, and an upgrade needs all of them current.
/// - A move builds a whole new copy, which should not have to be restarted or converted.
const ORDER: [Operation; 10] = [
    Operation::Retire,
    Operation::Pause,
    Operation::LowerAcks,
    Operation::Grow,
    Operation::RaiseAcks,
    Operation::Shrink,
    Operation::Roll,
    Operation::RestartForOption,
    Operation::Upgrade,
    Operation::Move,
];

/// How a group differs from its target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupView {
    /// It is handing off its data, or being deleted.
    pub retires: bool,
    /// The service is paused.
    pub pauses: bool,
    /// The `acks` of its committed record.
    pub acks: u32,
    /// The `acks` of its target.
    pub desired_acks: u32,
    /// An instance is missing, or has yet to join.
    pub has_too_few: bool,
    /// An instance is surplus, or has yet to leave.
    pub has_too_many: bool,
    /// A member may be restarted with another version.
    pub has_stale: bool,
    /// A member needs a restart for an option.
    pub has_pending_option: bool,
    /// Its data is being upgraded.
    pub upgrades: bool,
    /// A member has to leave its host.
    pub has_misplaced: bool,
}

impl GroupView {
    /// The operations that are due, in their order.
    pub fn operations(&self) -> impl Iterator<Item = Operation> {
        ORDER.into_iter().filter(|operation| match operation {
            Operation::Retire => self.retires,
            Operation::Pause => self.pauses,
            Operation::LowerAcks => self.desired_acks < self.acks,
            Operation::Grow => self.has_too_few,
            Operation::RaiseAcks => self.desired_acks > self.acks,
            Operation::Shrink => self.has_too_many,
            Operation::Roll => self.has_stale,
            Operation::RestartForOption => self.has_pending_option,
            Operation::Upgrade => self.upgrades,
            Operation::Move => self.has_misplaced,
        })
    }
}

/// The one operation that may disrupt the group now.
pub fn next_operation(view: &GroupView) -> Option<Operation> {
    view.operations().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acks_fall_before_members_leave_and_rise_after_they_join() {
        let shrinking = GroupView {
            acks: 1,
            has_too_many: true,
            has_stale: true,
            ..GroupView::default()
        };
        let expected = [Operation::LowerAcks, Operation::Shrink, Operation::Roll];
        assert_eq!(Vec::from_iter(shrinking.operations()), expected);
        let growing = GroupView {
            desired_acks: 1,
            has_too_few: true,
            ..GroupView::default()
        };
        assert_eq!(
            Vec::from_iter(growing.operations()),
            [Operation::Grow, Operation::RaiseAcks]
        );
        assert_eq!(next_operation(&GroupView::default()), None);
    }
}
