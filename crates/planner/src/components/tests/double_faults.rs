//! Scenarios in which a failure meets another failure, a planned change or an operator's request.

use checker::database::Loss;
use service_machine::group::{RolePhase, Stage};
use service_machine::workload::{Component, VolumePolicy, hook};
use service_machine::{InstanceIntent, InstanceState, Spec};

use super::failover::{assert_blocked, assert_writable, with_laggard};
use super::world::{CUT, World, apply};
use super::{database, shard};
use crate::testing::agent::PROBE;

#[test]
fn restarted_primary_does_not_overwrite_replicas_that_it_cannot_be_compared_with() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, first, second] = world.members();
    world.delay(first, CUT);
    world.delay(second, CUT);
    world.kill(old, Loss::Tail);
    assert_blocked(&mut world);
    world.heal();
    world.settle();
    assert_ne!(world.primary(), old);
}

#[test]
fn restarted_primary_resumes_although_a_replica_cannot_be_probed() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, _, broken] = world.members();
    world.programs.hanging.insert((world.name(broken), PROBE));
    world.kill(old, Loss::Nothing);
    world.until(|world| world.primary() == 0);
    assert!(world.until(|world| world.primary() == old) <= 10_000);
    assert_writable(&mut world);
}

#[test]
fn raising_acks_needs_force_because_it_shrinks_the_quorum() {
    let mut world = World::running(&[database(3, 0, &[])]);
    world.apply(&[database(3, 1, &[])]);
    let refusal = world.propose(apply(Spec {
        components: vec![database(3, 2, &[])],
        ..Spec::default()
    }));
    assert!(refusal.is_some_and(|refusal| refusal.text.contains("--force")));
}

#[test]
fn primary_waits_for_acknowledgements_only_once_a_replica_can_give_them() {
    for command in ["first", "second"] {
        let mut world = World::running(&[database(1, 0, &[])]);
        let mut replicated = database(3, 1, &[]);
        replicated.spec.launch.command = vec![command.to_owned()];
        world.apply(&[replicated]);
        let primary = world.primary();
        world.until(|world| {
            let version = world.instance(primary).version;
            let has_replica = world
                .group()
                .replication
                .replicas()
                .any(|replica| replica.in_sync);
            assert!(version == 1 || has_replica, "commits would hang");
            version == 2
        });
        world.settle();
    }
}

#[test]
fn expelled_replica_that_is_promoted_hands_over_before_it_stops() {
    let mut world = World::running(&[database(3, 1, &[hook::MEMBER_LEAVE])]);
    let [old, first, second] = world.members();
    let mut both = [first, second];
    both.sort_by_key(|id| world.instance(*id).ordinal);
    let [behind, leaving] = both;
    world.stalled.insert(behind);
    world.run_for(1000);
    world.apply(&[database(2, 1, &[hook::MEMBER_LEAVE])]);
    world.until(|world| world.instance(leaving).has_completed(hook::MEMBER_LEAVE));
    world.kill(old, Loss::Nothing);
    world.until(|world| world.primary() == leaving);
    world.heal();
    world.settle();
    let change = world.group().replication.changes.last().expect("a change");
    assert!(
        change.from == leaving && change.reason.contains("switchover"),
        "{change:?}"
    );
}

#[test]
fn draining_replica_that_is_promoted_hands_over_before_it_stops() {
    let mut component = database(3, 1, &[]);
    component.spec.traffic.drain_ms = Some(3000);
    let mut world = World::running(&[component.clone()]);
    let [old, first, second] = world.members();
    component.spec.launch.command = vec!["second".to_owned()];
    world.apply(&[component]);
    let is_draining = |world: &World, id| world.instance(id).state() == InstanceState::Draining;
    world.until(|world| is_draining(world, first) || is_draining(world, second));
    let (draining, other) = if is_draining(&world, first) {
        (first, second)
    } else {
        (second, first)
    };
    world.stalled.insert(other);
    world.run_for(300);
    world.power_off(world.instance(old).host, Loss::Nothing);
    world.host(world.instance(old).host).is_off = false;
    world.until(|world| world.primary() == draining);
    world.stalled.clear();
    world.until(|world| world.group().replication.primary != draining);
    let change = world.group().replication.changes.last().expect("a change");
    assert!(change.reason.contains("switchover"), "{change:?}");
    world.settle();
}

#[test]
fn force_towards_a_dead_instance_does_not_block_the_last_primary() {
    let (mut world, [old, ahead, behind]) = with_laggard();
    for id in [old, behind] {
        world.power_off(world.instance(id).host, Loss::Nothing);
    }
    world.kill(ahead, Loss::Nothing);
    assert_blocked(&mut world);
    assert_eq!(world.switchover(shard(0), behind, true), None);
    world.host(world.instance(old).host).is_off = false;
    world.until(|world| world.primary() == old);
    world.heal();
    world.settle();
    assert_eq!(world.primary(), old);
}

#[test]
fn no_member_is_replaced_while_the_group_has_no_primary() {
    let mut component = database(3, 1, &[]);
    component.spec.volume = Some(VolumePolicy {
        retain_ms: None,
        replace_after_ms: 15_000,
    });
    let mut world = World::running(&[component]);
    let [old, ahead, behind] = world.members();
    world.stalled.insert(behind);
    world.run_for(1000);
    for id in [old, ahead] {
        world.power_off(world.instance(id).host, Loss::Nothing);
    }
    assert_blocked(&mut world);
    world.host(world.instance(old).host).observed.draining = true;
    world.run_for(20_000);
    for id in [old, ahead] {
        assert_eq!(world.instance(id).intent(), InstanceIntent::Same);
        assert!(world.set_intent(id, InstanceIntent::Gone).is_some());
    }
    world.heal();
    world.settle();
}

#[test]
fn candidate_whose_promotion_hangs_is_replaced() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [_, candidate, _] = world.members();
    world
        .programs
        .hanging
        .insert((world.name(candidate), hook::PROMOTE));
    assert_eq!(world.switchover(shard(0), candidate, false), None);
    world.until(|world| world.group().replication.phase() == RolePhase::Promoting);
    world.until(|world| ![0, candidate].contains(&world.primary()));
    assert_writable(&mut world);
}

#[test]
fn shard_whose_removal_is_reverted_is_no_longer_an_initial_one() {
    let sharded = |shards| Component {
        shards,
        ..database(2, 1, &[hook::SHARD_ADD, hook::SHARD_REMOVE])
    };
    let mut world = World::running(&[sharded(2)]);
    let primary = world.name(world.records.groups[&shard(1)].replication.primary);
    world.programs.hanging.insert((primary, hook::SHARD_REMOVE));
    world.apply(&[sharded(1)]);
    world.until(|world| world.records.groups[&shard(1)].stage() == Stage::Removing);
    world.apply(&[sharded(2)]);
    world.settle();
    assert_eq!(world.records.groups[&shard(1)].initial_shards, 0);
}
