//! Tests of the assignment of shards.

use entity_machine::{EntityOptions, Shard};

use super::*;

fn application(owners: &[u64], members: &[u64]) -> EntityQueryResult {
    let mut observed = EntityQueryResult::default();
    observed.application.shards = owners.iter().map(|&owner| Shard { owner, epoch: 1 }).collect();
    observed.options = Some(EntityOptions {
        shards: 6,
        ..Default::default()
    });
    let member = |&id| Member {
        id,
        deadline_ms: 1,
        schemas: [("cart".into(), 1)].into(),
        ..Default::default()
    };
    observed.members = members.iter().map(member).collect();
    observed
}

fn owners(observed: &EntityQueryResult) -> Vec<u64> {
    plan_shards(observed).expect("a plan").owners
}

#[test]
fn shards_are_spread_with_few_moves() {
    assert_eq!(owners(&application(&[], &[1, 2])), [1, 2, 1, 2, 1, 2]);
    assert_eq!(
        owners(&application(&[1, 2, 1, 2, 1, 2], &[1, 2, 3])),
        [1, 2, 1, 2, 3, 3]
    );
    assert_eq!(
        plan_shards(&application(&[1, 2, 3, 4, 1, 2], &[1, 2, 3, 4])),
        None
    );
    assert_eq!(plan_shards(&application(&[], &[])), None);
}

#[test]
fn expired_member_is_replaced_and_removed() {
    let mut observed = application(&[1, 2, 3, 1, 2, 3], &[1, 2, 3]);
    observed.members[0].deadline_ms = 0;
    assert_eq!(owners(&observed), [2, 2, 3, 3, 2, 3]);
    assert_eq!(plan_shards(&observed).expect("a plan").expired, [1]);
    observed.clock_ms = 1;
    assert_eq!(owners(&observed), [0; 6]);
}

#[test]
fn draining_member_keeps_its_shards_only_while_it_is_needed() {
    let mut observed = application(&[1, 2, 1, 2, 1, 2], &[1, 2]);
    observed.members[0].draining = true;
    assert_eq!(owners(&observed), [2; 6]);
    observed.members[1].draining = true;
    assert_eq!(plan_shards(&observed), None);
}

#[test]
fn shards_follow_a_handler_that_was_asked_for() {
    let mut observed = application(&[1, 2, 1, 2, 1, 2], &[1, 2]);
    observed.members[1].methods.push("cart.share".into());
    assert_eq!(plan_shards(&observed), None);
    observed.members[0].missing.push("cart.share".into());
    assert_eq!(owners(&observed), [2; 6]);
    observed.members[0].methods.push("cart.wish".into());
    observed.members[1].missing.push("cart.wish".into());
    observed
        .members
        .iter_mut()
        .for_each(|member| member.deadline_ms = u64::MAX);
    assert_eq!(owners(&observed), [2; 6]);
    observed.clock_ms = TURN_MS;
    assert_eq!(owners(&observed), [1; 6]);
}

#[test]
fn shards_leave_a_member_that_lacks_a_patch() {
    let mut observed = application(&[1, 2, 1, 2, 1, 2], &[1, 2]);
    observed.members[0].missing.push("$audit".into());
    assert_eq!(owners(&observed), [2; 6]);
    observed.members[1].missing.push("$audit".into());
    assert_eq!(plan_shards(&observed), None);
}

#[test]
fn old_code_gets_shards_only_if_there_is_no_new_code() {
    let mut observed = application(&[1, 2, 1, 2, 1, 2], &[1, 2]);
    observed.members[1].schemas.insert("cart".into(), 2);
    assert_eq!(plan_shards(&observed), None);
    observed.usage.schemas.insert("cart".into(), 2);
    assert_eq!(owners(&observed), [2; 6]);
    observed.members[1].deadline_ms = 0;
    assert_eq!(owners(&observed), [1; 6]);
}
