//! What an operator expects of the changes that a cluster makes to a group's voters by itself.
//!
//! The inputs are the configurations in a group's committed log, the contents of the disks, and where the machines stand.
//! Whether a placement exists is decided by trying all of them, so nothing here follows the planner's reasoning.

/// A voter in a committed configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voter {
    pub replica: u64,
    /// The zone of its machine. Empty if that has none.
    pub zone: String,
    /// Whether it has lost data, or the cluster has ever given up on its node.
    pub has_failed: bool,
}

/// Whether `left` of `voters` can still decide.
fn is_majority(left: usize, voters: usize) -> bool {
    left > voters - left
}

/// Whether voters in these zones keep a majority whichever zone is lost.
pub fn survives_every_zone(zones: &[&str]) -> bool {
    let left = |lost: &str| zones.iter().filter(|zone| **zone != lost).count();
    let mut named = zones.iter().filter(|zone| !zone.is_empty());
    named.all(|lost| is_majority(left(lost), zones.len()))
}

/// Whether some choice of `voters` among the machines in these zones survives the loss of any zone.
pub fn can_survive_every_zone(machines: &[&str], voters: usize) -> bool {
    let mut choices = (0..1u32 << machines.len()).filter(|choice| choice.count_ones() as usize == voters);
    choices.any(|choice| {
        let chosen = (0..machines.len()).filter(|machine| (choice >> machine) & 1 == 1);
        survives_every_zone(&chosen.map(|machine| machines[machine]).collect::<Vec<_>>())
    })
}

/// The voters that a group gets if it asks for `requested`: that many, unless there are too few machines, or only three
/// would survive the loss of a zone.
pub fn expected_voters(machines: &[&str], requested: usize) -> usize {
    let three_are_safer = can_survive_every_zone(machines, 3) && !can_survive_every_zone(machines, requested);
    if machines.len() < requested || three_are_safer {
        machines.len().min(3)
    } else {
        requested
    }
}

/// Whether a group with voters in these zones survives the loss of one that no `requested` voters on the machines would.
/// It then does not grow, because of [`check_zones`].
pub fn growth_costs_a_zone(machines: &[&str], voters: &[&str], requested: usize) -> bool {
    let outside = |zones: &[&str], lost: &str| zones.iter().filter(|zone| **zone != lost).count();
    let mut named = machines.iter().filter(|zone| !zone.is_empty());
    named.any(|lost| {
        is_majority(outside(voters, lost), voters.len())
            && !is_majority(outside(machines, lost).min(requested), requested)
    })
}

/// Whether a group of five keeps its voter in the zone `lost`, beside voters in the zones `others`. It does if that zone
/// has another, and each of the `spares` would give a different one the majority.
pub fn keeps_lost_voter(lost: &str, others: &[&str], spares: &[&str]) -> bool {
    let voters_in = |zone: &str| {
        others
            .iter()
            .filter(|other| **other == zone && !zone.is_empty())
            .count()
    };
    others.len() == 4
        && voters_in(lost) > 0
        && spares.iter().all(|spare| *spare != lost && voters_in(spare) == 2)
}

/// *Target*: no group shrinks below the `expected` number of voters, however many nodes are unreachable.
pub fn check_target(before: &[Voter], after: &[Voter], expected: usize) -> Result<(), String> {
    if after.len() < before.len().min(expected) {
        return Err(format!(
            "Target: the group shrank from {} to {} voters, but should have {expected}",
            before.len(),
            after.len()
        ));
    }
    Ok(())
}

/// *Zones*: a group that would have survived the loss of a zone still does. One with fewer than three voters survives
/// nothing for certain, and may take any voter.
pub fn check_zones(before: &[Voter], after: &[Voter]) -> Result<(), String> {
    let becomes_fatal = |lost: &&str| {
        let left_before = before
            .iter()
            .filter(|voter| voter.zone != *lost && !voter.has_failed);
        let left_after = after.iter().filter(|voter| voter.zone != *lost);
        is_majority(left_before.count(), before.len()) && !is_majority(left_after.count(), after.len())
    };
    let zones = after.iter().map(|voter| voter.zone.as_str());
    match zones.filter(|zone| !zone.is_empty()).find(becomes_fatal) {
        Some(zone) if before.len() >= 3 => Err(format!("Zones: the loss of zone {zone} has become fatal")),
        _ => Ok(()),
    }
}

/// *Add first*: a replica gets a vote only once its disk has the group's data. A configuration has one voter set, or two
/// during joint consensus. Together with *Target*, no voter leaves before its replacement is of use.
pub fn check_add_first(
    before: &[Vec<Voter>],
    after: &[Vec<Voter>],
    has_caught_up: impl Fn(u64) -> bool,
) -> Result<(), String> {
    let is_new = |voter: &&Voter| before.iter().flatten().all(|old| old.replica != voter.replica);
    let mut promoted = after.iter().flatten().filter(is_new);
    match promoted.find(|voter| !has_caught_up(voter.replica)) {
        Some(voter) => Err(format!(
            "Add first: replica {} votes, but has not caught up",
            voter.replica
        )),
        None => Ok(()),
    }
}

/// *Authority*: a group changes only with the consent of its previous configuration. The voters that have not stored the
/// change must be unable to continue without it.
pub fn check_authority(before: &[Vec<Voter>], has_stored: impl Fn(u64) -> bool) -> Result<(), String> {
    let can_ignore = |voters: &Vec<Voter>| {
        let unaware = voters.iter().filter(|voter| !has_stored(voter.replica));
        is_majority(unaware.count(), voters.len())
    };
    if before.iter().all(can_ignore) {
        return Err("Authority: a quorum of the previous voters has not stored the change".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One voter for each letter, numbered from 1. The letter is its zone, in upper case if the voter has failed.
    fn voters(zones: &str) -> Vec<Voter> {
        let voter = |(replica, zone): (u64, char)| Voter {
            replica,
            zone: zone.to_lowercase().to_string(),
            has_failed: zone.is_uppercase(),
        };
        (1..).zip(zones.chars()).map(voter).collect()
    }

    #[test]
    fn five_voters_are_expected_unless_three_are_safer() {
        assert_eq!(expected_voters(&["a", "a", "b", "b", "c"], 5), 5);
        assert_eq!(expected_voters(&["a", "a", "b", "b", "c"], 3), 3);
        assert_eq!(expected_voters(&["a", "a", "a", "b", "c"], 5), 3);
        assert_eq!(expected_voters(&["a", "a", "a", "b", "b"], 5), 5);
        assert_eq!(expected_voters(&[""; 5], 5), 5);
        assert_eq!(expected_voters(&[""; 4], 5), 3);
        assert_eq!(expected_voters(&[""], 3), 1);
    }

    #[test]
    fn only_a_surplus_may_be_dropped() {
        assert!(check_target(&voters("abC"), &voters("ab"), 3).is_err());
        assert!(check_target(&voters("aabbC"), &voters("aab"), 5).is_err());
        assert_eq!(check_target(&voters("aabbc"), &voters("abc"), 3), Ok(()));
        assert_eq!(check_target(&voters("a"), &voters("ab"), 3), Ok(()));
    }

    #[test]
    fn change_may_not_make_a_zone_fatal() {
        assert!(check_zones(&voters("abc"), &voters("abb")).is_err());
        assert!(check_zones(&voters("abc"), &voters("abcc")).is_err());
        assert!(check_zones(&voters("aab"), &voters("abb")).is_err());
        assert_eq!(check_zones(&voters("abC"), &voters("abb")), Ok(()));
        assert_eq!(check_zones(&voters("abc"), &voters("aabbc")), Ok(()));
    }

    #[test]
    fn only_new_voters_must_have_caught_up() {
        let before = [voters("abc")];
        let after = [voters("abc"), voters("abcd")];
        assert_eq!(check_add_first(&before, &after, |replica| replica == 4), Ok(()));
        assert!(check_add_first(&before, &after, |replica| replica != 4).is_err());
    }

    #[test]
    fn change_needs_the_previous_quorum() {
        let before = [voters("aabbc")];
        assert_eq!(check_authority(&before, |replica| replica <= 3), Ok(()));
        assert!(check_authority(&before, |replica| replica <= 2).is_err());
    }

    #[test]
    fn a_group_stays_small_only_for_a_zone_that_it_survives() {
        let machines = ["a", "a", "a", "b", "b"];
        assert!(growth_costs_a_zone(&machines, &["a", "b", "b"], 5));
        assert!(!growth_costs_a_zone(&machines, &["a", "a", "b"], 5));
        assert!(!growth_costs_a_zone(
            &["a", "a", "b", "b", "c"],
            &["a", "b", "c"],
            5
        ));
    }

    #[test]
    fn a_lost_voter_is_kept_only_if_every_spare_would_make_a_majority() {
        let others = ["a", "b", "b", "c"];
        assert!(keeps_lost_voter("a", &others, &["b"]));
        assert!(!keeps_lost_voter("a", &others, &["b", "c"]));
        assert!(!keeps_lost_voter("c", &["a", "a", "b", "b"], &["b"]));
        assert!(!keeps_lost_voter("a", &["a", "b"], &["b"]));
    }
}
