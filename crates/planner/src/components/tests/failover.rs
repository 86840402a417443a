//! Scenarios for failovers and switchovers. The fixture fails any of them that loses an acknowledged write.

use checker::database::{Loss, Role};
use service_machine::command::{Change, Restart};
use service_machine::group::RolePhase;
use service_machine::workload::{Component, Election, hook};
use service_machine::{InstanceIntent, InstanceState};

use super::world::{CUT, HOSTS, World};
use super::{database, shard};
use crate::testing::agent::PROBE;
use crate::testing::programs::elect;

/// Returns a group of three with one acknowledgement, as its primary, the replica that has all writes, and the
/// replica that lags.
pub fn with_laggard() -> (World, [u64; 3]) {
    let mut world = World::running(&[database(3, 1, &[])]);
    let members: [u64; 3] = world.members();
    world.stalled.insert(members[2]);
    world.run_for(1000);
    assert!(!world.database().is_complete(members[2]));
    (world, members)
}

/// Asserts that the group stays without a primary, and says what an operator can do.
pub fn assert_blocked(world: &mut World) {
    world.run_for(20_000);
    assert_eq!(world.group().replication.phase(), RolePhase::Fencing);
    assert!(world.records.service.status.reason.contains("--force"));
    assert_eq!(world.journal(&[hook::PROMOTE]), [""; 0]);
}

/// Asserts that the group acknowledges new writes.
pub fn assert_writable(world: &mut World) {
    let before = world.database().acknowledged().len();
    world.run_for(1000);
    assert!(world.database().acknowledged().len() > before);
}

#[test]
fn failover_promotes_the_most_advanced_replica_and_records_why() {
    let (mut world, [old, ahead, behind]) = with_laggard();
    world.kill(old, Loss::Tail);
    assert!(world.until(|world| world.primary() == ahead) <= 500);
    let change = world
        .group()
        .replication
        .changes
        .last()
        .cloned()
        .unwrap_or_default();
    assert_eq!((change.from, change.to), (old, ahead));
    assert!(change.reason.contains("process ended"), "{change:?}");
    assert!(change.positions[&ahead] > change.positions[&behind]);
    world.heal();
    world.settle();
}

#[test]
fn primary_that_restarts_empty_is_neither_bootstrapped_nor_copied() {
    let mut world = World::running(&[database(2, 1, &[])]);
    let [old, replica] = world.members();
    world.delay(replica, CUT);
    world.kill(old, Loss::Everything);
    assert_blocked(&mut world);
    world.heal();
    world.settle();
    assert_eq!(world.primary(), replica);
    assert_eq!(world.journal(&[hook::BOOTSTRAP]), [""; 0]);
}

#[test]
fn restarted_replica_does_not_count_as_fenced() {
    let (mut world, [old, ahead, _]) = with_laggard();
    world.power_off(world.instance(old).host, Loss::Nothing);
    world.kill(ahead, Loss::Position);
    assert_blocked(&mut world);
    world.heal();
    world.settle();
    assert_eq!(world.primary(), old);
}

#[test]
fn replica_counts_again_once_it_has_resynchronized() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, replica, _] = world.members();
    world.kill(replica, Loss::Everything);
    world.settle();
    world.power_off(world.instance(old).host, Loss::Nothing);
    world.until(|world| ![0, old].contains(&world.primary()));
    assert_writable(&mut world);
}

#[test]
fn after_total_power_loss_only_the_last_primary_resumes() {
    let (mut world, [old, ..]) = with_laggard();
    (1..=HOSTS).for_each(|host| world.power_off(host, Loss::Nothing));
    world.crash_controller();
    world.heal();
    world.host(world.instance(old).host).is_off = true;
    assert_blocked(&mut world);
    world.heal();
    world.settle();
    assert_eq!(world.primary(), old);
}

#[test]
fn operator_can_force_a_blocked_failover() {
    let (mut world, [old, ahead, behind]) = with_laggard();
    for id in [old, behind] {
        world.power_off(world.instance(id).host, Loss::Nothing);
    }
    world.kill(ahead, Loss::Nothing);
    assert_blocked(&mut world);
    assert!(world.switchover(shard(0), ahead, false).is_some());
    assert_eq!(world.switchover(shard(0), ahead, true), None);
    world.until(|world| world.primary() == ahead);
    world.heal();
    world.settle();
}

#[test]
fn operator_can_force_a_new_instance_once_all_members_are_gone() {
    let mut world = World::running(&[database(2, 1, &[hook::MEMBER_JOIN, hook::MEMBER_LEAVE])]);
    for id in world.members::<2>() {
        let host = world.instance(id).host;
        world.power_off(host, Loss::Nothing);
        world.hosts.remove(&host);
        world.force_removal(id);
    }
    assert_blocked(&mut world);
    let new = world.records.service.last.instance;
    let term = world.group().replication.term;
    world.database().force(term);
    assert_eq!(world.switchover(shard(0), new, true), None);
    world.settle();
    assert_eq!(
        world.journal(&[hook::PROMOTE, hook::MEMBER_JOIN, hook::FOLLOW]),
        ["promote db-0-1", "member_join db-0-0", "follow db-0-0"]
    );
}

#[test]
fn isolated_primary_does_not_resume_while_the_replicas_are_being_fenced() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, slow, _] = world.members();
    world.host(world.instance(old).host).is_isolated = true;
    world.delay(slow, 1000);
    world.until(|world| world.primary() == 0);
    world.until(|world| world.primary() != 0);
    assert_ne!(world.primary(), old);
}

#[test]
fn primary_cut_off_from_the_controllers_gets_no_more_acknowledgements() {
    let (mut world, [old, ahead, _]) = with_laggard();
    world.programs.is_firewalled = true;
    world.delay(old, CUT);
    assert!(world.until(|world| world.primary() == ahead) <= 4000);
    world.stalled.clear();
    assert_writable(&mut world);
    assert!(matches!(
        world.database().status(old).map(|status| status.role),
        Some(Role::Primary(_))
    ));
    world.heal();
    world.settle();
}

#[test]
fn host_that_is_silent_for_less_than_failover_after_keeps_its_primary() {
    let mut component = database(3, 1, &[]);
    component.spec.roles.as_mut().unwrap().failover_after_ms = 20_000;
    let mut world = World::running(&[component]);
    let [old, _, _] = world.members();
    world.power_off(world.instance(old).host, Loss::Nothing);
    let waited_ms = world.until(|world| world.group().replication.phase() != RolePhase::Serving);
    assert!((20_000..25_000).contains(&waited_ms), "{waited_ms}");
}

#[test]
fn failover_waits_for_a_replica_that_can_still_acknowledge() {
    let (mut world, [old, ahead, _]) = with_laggard();
    world.programs.is_firewalled = true;
    world.delay(old, CUT);
    world.until(|world| world.group().replication.checks_primary);
    world.tick();
    world.host(world.instance(ahead).host).assignment_delay_ms = CUT;
    assert_blocked(&mut world);
    assert_writable(&mut world);
    world.delay(ahead, 0);
    world.until(|world| world.primary() == ahead);
}

#[test]
fn primary_is_kept_while_the_controllers_reach_no_host() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let members: [u64; 3] = world.members();
    members.iter().for_each(|id| world.delay(*id, CUT));
    world.run_for(30_000);
    assert_writable(&mut world);
    world.heal();
    world.settle();
    assert_eq!(world.journal(&["stop", hook::FENCE]), [""; 0]);
}

#[test]
fn unresponsive_or_isolated_primary_is_replaced() {
    for is_isolated in [false, true] {
        let mut world = World::running(&[database(3, 1, &[])]);
        let old = world.primary();
        if is_isolated {
            world.host(world.instance(old).host).is_isolated = true;
        } else {
            world.programs.hanging.insert((world.name(old), PROBE));
        }
        world.until(|world| ![0, old].contains(&world.primary()));
        assert_writable(&mut world);
    }
}

/// The new replica is the only one that acknowledges writes, and the primary is cut off after each tick in turn.
#[test]
fn joining_replica_counts_before_it_can_acknowledge() {
    for ticks in 0..12 {
        let mut world = World::running(&[database(2, 1, &[hook::MEMBER_JOIN])]);
        let [old, replica] = world.members();
        world.stalled.insert(replica);
        world.apply(&[database(3, 1, &[hook::MEMBER_JOIN])]);
        world.run_for(100 * ticks);
        world.delay(old, CUT);
        world.run_for(6000);
        world.heal();
        world.settle();
    }
}

#[test]
fn leaving_replica_counts_until_the_others_have_its_writes() {
    for hooks in [&[][..], &[hook::MEMBER_LEAVE]] {
        let (mut world, [old, ahead, behind]) = with_laggard();
        assert_eq!(world.set_intent(ahead, InstanceIntent::Offline), None);
        world.run_for(2000);
        world.kill(ahead, Loss::Nothing);
        world.until(|world| world.instance(ahead).state() == InstanceState::Offline);
        world.apply(&[database(3, 1, hooks)]);
        world.run_for(2000);
        assert!(world.group().replication.member(ahead).is_some());
        world.power_off(world.instance(old).host, Loss::Nothing);
        assert_blocked(&mut world);
        world.heal();
        world.until(|world| world.primary() == old && world.group().replication.member(ahead).is_none());
        assert!(world.database().is_complete(behind));
    }
}

#[test]
fn leaving_replica_keeps_running_for_a_failover() {
    let (mut world, [old, ahead, _]) = with_laggard();
    assert_eq!(world.set_intent(ahead, InstanceIntent::Offline), None);
    world.run_for(2000);
    world.power_off(world.instance(old).host, Loss::Nothing);
    world.until(|world| world.primary() == ahead);
    world.heal();
    world.until(|world| world.instance(ahead).state() == InstanceState::Offline);
    assert_writable(&mut world);
}

#[test]
fn switchover_loses_nothing_even_without_acknowledgements() {
    let mut world = World::running(&[database(3, 0, &[])]);
    let [_, _, candidate] = world.members();
    world.stalled.insert(candidate);
    world.run_for(1000);
    assert_eq!(world.switchover(shard(0), candidate, false), None);
    world.run_for(2000);
    assert_eq!(world.primary(), 0);
    let written = world.database().acknowledged().clone();
    world.heal();
    world.settle();
    assert_eq!(world.primary(), candidate);
    assert!(world.database().acknowledged().is_superset(&written));
}

#[test]
fn switchover_waits_for_the_first_probe_of_a_restarted_agent() {
    for probe_recovers in [true, false] {
        let mut world = World::running(&[database(3, 0, &[])]);
        let [old, _, candidate] = world.members();
        world.run_for(11_000);
        world.programs.hanging.insert((world.name(candidate), PROBE));
        let host = world.instance(candidate).host;
        world.host(host).agent.restart();
        assert_eq!(world.switchover(shard(0), candidate, false), None);
        world.run_for(500);
        if !probe_recovers {
            world.until(|world| world.group().switchover.is_none());
        }
        world.heal();
        world.settle();
        assert_eq!(world.primary(), if probe_recovers { candidate } else { old });
    }
}

#[test]
fn primary_resumes_if_the_candidate_does_not_catch_up() {
    let (mut world, [old, _, behind]) = with_laggard();
    assert_eq!(world.switchover(shard(0), behind, false), None);
    world.run_for(12_000);
    assert_eq!(world.primary(), old);
    let change = world
        .group()
        .replication
        .changes
        .last()
        .cloned()
        .unwrap_or_default();
    assert!(change.reason.contains("did not catch up"), "{change:?}");
    assert_writable(&mut world);
}

#[test]
fn switchover_survives_the_loss_of_either_side_at_every_step() {
    for (ticks, victim) in (0..8).flat_map(|ticks| [(ticks, 0), (ticks, 1)]) {
        let (mut world, members) = with_laggard();
        world.changes_owner = true;
        assert_eq!(world.switchover(shard(0), members[1], false), None);
        world.run_for(100 * ticks);
        world.kill(members[victim], Loss::Everything);
        world.heal();
        world.settle();
    }
}

#[test]
fn hanging_role_hook_blocks_only_its_group() {
    let mut world = World::running(&[Component {
        shards: 2,
        ..database(3, 1, &[])
    }]);
    let [old, replica, _] = world.members();
    let other = world.records.groups[&shard(1)].replication.primary;
    world.programs.hanging.insert((world.name(replica), hook::FENCE));
    for id in [old, other] {
        world.kill(id, Loss::Everything);
    }
    world.run_for(5000);
    let replication = &world.records.groups[&shard(1)].replication;
    assert!(replication.phase() == RolePhase::Serving && replication.primary != other);
    assert_eq!(world.primary(), 0);
    assert!(world.records.service.status.reason.starts_with("db-0"));
    world.heal();
    world.settle();
}

#[test]
fn self_elected_primary_with_the_highest_epoch_is_believed() {
    let mut component = database(3, 0, &[hook::MEMBER_JOIN, hook::SWITCHOVER]);
    component
        .spec
        .roles
        .iter_mut()
        .for_each(|roles| roles.set_election(Election::Instances));
    let mut world = World::running(&[component]);
    let [old, second, third] = world.members();
    // Members that elect their own primary can lose the writes of one that they have deposed.
    world.troubled.insert(old, u64::MAX);
    world.database().excuse(old, true);
    world.database().promote(second, 2);
    world.until(|world| world.primary() == second);
    world.run_for(1000);
    assert_eq!(
        world.instance(old).state(),
        InstanceState::NotReady,
        "it still claims the role"
    );
    elect(world.database(), second, 2);
    world.settle();
    assert_eq!(world.switchover(shard(0), third, false), None);
    world.settle();
    assert_eq!(world.primary(), third);
    assert_eq!(
        world.journal(&[hook::FENCE, hook::PROMOTE, hook::SWITCHOVER]),
        ["switchover db-0-1"]
    );
}

#[test]
fn a_rollout_spares_the_replica_that_is_first_to_report_a_lost_primary() {
    for late in [1, 2] {
        let mut world = World::running(&[database(3, 1, &[])]);
        let members: [u64; 3] = world.members();
        world.delay(members[late], 1000);
        world.run_for(2000);
        world.power_off(world.instance(members[0]).host, Loss::Tail);
        world.run_for(300);
        world.commit(Change::Restart(Restart { restarts: 1 }));
        world.until(|world| members[1..].contains(&world.primary()));
        world.run_for(3000);
        assert_writable(&mut world);
    }
}
