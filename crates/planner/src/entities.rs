//! Assigns the shards of an entity application to its members: evenly, and with as few moves as possible.

use std::collections::{BTreeMap, BTreeSet};

use entity_machine::{Assign, EntityQueryResult, Member};

/// How long the shards stay with one version while callers need handlers of two.
const TURN_MS: u64 = 3000;

/// Plans from the result of an `Application` query. Returns `None` if nothing needs to change.
pub fn plan_shards(observed: &EntityQueryResult) -> Option<Assign> {
    let current: Vec<u64> = observed
        .application
        .shards
        .iter()
        .map(|shard| shard.owner)
        .collect();
    let members = observed.members.iter();
    let (live, expired): (Vec<_>, Vec<_>) =
        members.partition(|member| member.deadline_ms > observed.clock_ms);
    let mut owners = current.clone();
    owners.resize(
        observed
            .options
            .map_or(current.len(), |options| options.shards as usize),
        0,
    );

    // Staying matters more than current code, because a draining member is about to exit.
    let missing = wanted_handlers(&live, observed.clock_ms);
    let rank = |member: &Member| {
        (
            !member.draining,
            can_read_all(member, &observed.usage.schemas),
            missing.iter().all(|name| has(member, name)),
        )
    };
    let best = live.iter().map(|member| rank(member)).max();
    let candidates = live.iter().filter(|member| Some(rank(member)) == best);
    let mut counts: BTreeMap<u64, usize> = candidates.map(|member| (member.id, 0)).collect();
    for owner in &mut owners {
        match counts.get_mut(owner) {
            Some(count) => *count += 1,
            None => *owner = 0,
        }
    }
    for owner in &mut owners {
        let Some((&idlest, &fewest)) = counts.iter().min_by_key(|(_, count)| **count) else {
            break;
        };
        if *owner == 0 {
            *owner = idlest;
            counts.insert(idlest, fewest + 1);
        }
    }
    while let Some((busiest, idlest)) = imbalance(&counts) {
        *owners.iter_mut().rfind(|owner| **owner == busiest)? = idlest;
        counts.entry(busiest).and_modify(|count| *count -= 1);
        counts.entry(idlest).and_modify(|count| *count += 1);
    }
    let has_members = !observed.members.is_empty();
    (has_members && (owners != current || !expired.is_empty())).then(|| Assign {
        generation: observed.application.generation,
        owners,
        expired: expired.iter().map(|member| member.id).collect(),
    })
}

fn has(member: &Member, name: &String) -> bool {
    // Code does not declare its patches, so a member is presumed to have one until it finds otherwise.
    if name.starts_with('$') {
        return !member.missing.contains(name);
    }
    member.schemas.contains_key(name) || member.methods.contains(name)
}

/// Returns the types and handlers that the owners should have. If no member has all that were asked for, they take turns.
fn wanted_handlers<'a>(live: &[&'a Member], clock_ms: u64) -> Vec<&'a String> {
    let missing: BTreeSet<&String> = live.iter().flat_map(|member| &member.missing).collect();
    let has_all = |member: &&Member| !member.draining && missing.iter().all(|name| has(member, name));
    if missing.is_empty() || live.iter().any(has_all) {
        return missing.into_iter().collect();
    }
    let turn = (clock_ms / TURN_MS) as usize % missing.len();
    missing.into_iter().skip(turn).take(1).collect()
}

/// Whether none of the member's types has stored state of a newer schema. A type that it lacks may have been retired.
fn can_read_all(member: &Member, stored: &BTreeMap<String, u32>) -> bool {
    let mut schemas = member.schemas.iter();
    schemas.all(|(kind, schema)| stored.get(kind).is_none_or(|stored| stored <= schema))
}

/// The members with the most and the fewest shards, if moving one would even them out.
fn imbalance(counts: &BTreeMap<u64, usize>) -> Option<(u64, u64)> {
    let (busiest, most) = counts.iter().max_by_key(|(_, count)| **count)?;
    let (idlest, fewest) = counts.iter().min_by_key(|(_, count)| **count)?;
    (*most > fewest + 1).then_some((*busiest, *idlest))
}

#[cfg(test)]
mod tests;
