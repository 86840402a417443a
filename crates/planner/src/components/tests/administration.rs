//! Scenarios for what an operator sets or asks for: maintenance, priorities, validation, and drains that meet a crash.

use checker::database::Loss;
use service_machine::group::RolePhase;
use service_machine::workload::{Component, FailoverPriority, FileTemplate, PRIMARY, hook};
use service_machine::{Change, InstanceIntent, InstanceState, ReasonKind};

use super::failover::assert_writable;
use super::world::World;
use super::{database, shard};

fn with_priorities(priorities: &[(u32, u32)]) -> Component {
    let mut component = database(3, 1, &[]);
    let entry = |(ordinal, priority): &(u32, u32)| FailoverPriority {
        ordinals: vec![*ordinal],
        site: String::new(),
        priority: *priority,
    };
    component.spec.roles.as_mut().expect("roles").priorities = priorities.iter().map(entry).collect();
    component
}

fn by_ordinal(world: &World) -> [u64; 3] {
    let mut members = world.members();
    members.sort_by_key(|id| world.instance(*id).ordinal);
    members
}

#[test]
fn maintenance_promotes_no_other_member_until_it_ends() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let old = world.primary();
    world.commit(Change::SetMaintenance(true));
    world.kill(old, Loss::Nothing);
    world.settle();
    assert_eq!(world.primary(), old);
    world.power_off(world.instance(old).host, Loss::Nothing);
    world.run_for(30_000);
    assert_eq!(world.group().replication.primary, old);
    world.commit(Change::SetMaintenance(false));
    world.until(|world| ![0, old].contains(&world.primary()));
    assert_writable(&mut world);
}

#[test]
fn primary_that_restarts_without_a_position_is_replaced_during_maintenance() {
    for priorities in [&[][..], &[(1, 0)]] {
        let mut world = World::running(&[with_priorities(priorities)]);
        let [old, _, behind] = by_ordinal(&world);
        world.commit(Change::SetMaintenance(true));
        world.stalled.insert(behind);
        world.run_for(1000);
        world.kill(old, Loss::Position);
        world.until(|world| ![0, old].contains(&world.primary()));
        world.heal();
        world.settle();
        assert_eq!(world.instance(world.primary()).role, PRIMARY);
        assert_writable(&mut world);
    }
}

#[test]
fn primary_that_returns_with_less_data_waits_during_maintenance() {
    let mut world = World::running(&[database(3, 1, &[])]);
    world.run_for(1000);
    world.commit(Change::SetMaintenance(true));
    world.kill(world.primary(), Loss::Tail);
    world.run_for(20_000);
    assert_eq!(world.group().replication.phase(), RolePhase::Fencing);
    let reason = &world.records.service.status.reason;
    assert!(reason.contains("less data"), "{reason}");
}

#[test]
fn maintenance_holds_an_update_but_not_a_switchover() {
    let mut component = database(3, 1, &[]);
    let mut world = World::running(&[component.clone()]);
    let [_, replica, _] = world.members();
    world.commit(Change::SetMaintenance(true));
    component.spec.launch.command = vec!["second".to_owned()];
    world.apply(&[component]);
    world.run_for(5000);
    assert_eq!(world.group().status.reason_kind(), ReasonKind::Maintenance);
    assert_eq!(world.switchover(shard(0), replica, false), None);
    world.until(|world| world.primary() == replica);
    assert_eq!(world.journal(&["stop"]), [""; 0]);
    world.commit(Change::SetMaintenance(false));
    world.settle();
}

#[test]
fn priority_decides_between_equal_replicas() {
    for preferred in [1, 2] {
        let mut world = World::running(&[with_priorities(&[(preferred, 5)])]);
        let members = by_ordinal(&world);
        assert_eq!(world.switchover(shard(0), 0, false), None);
        world.settle();
        assert_eq!(world.primary(), members[preferred as usize]);
        assert_eq!(world.switchover(shard(0), members[0], false), None);
        world.settle();
        world.kill(members[0], Loss::Nothing);
        world.settle();
        assert_eq!(world.primary(), members[preferred as usize]);
    }
}

#[test]
fn barred_replica_passes_on_its_writes_but_never_serves() {
    let mut world = World::running(&[with_priorities(&[(1, 0)])]);
    let [old, barred, behind] = by_ordinal(&world);
    assert!(world.switchover(shard(0), barred, false).is_some());
    world.stalled.insert(behind);
    world.run_for(1000);
    world.power_off(world.instance(old).host, Loss::Nothing);
    world.until(|world| world.primary() == barred);
    world.stalled.clear();
    world.until(|world| {
        assert_ne!(world.instance(barred).role, PRIMARY);
        world.primary() == behind
    });
    assert_writable(&mut world);
}

#[test]
fn primary_that_becomes_barred_hands_over() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, ..] = by_ordinal(&world);
    world.apply(&[with_priorities(&[(0, 0)])]);
    world.settle();
    assert_ne!(world.primary(), old);
}

#[test]
fn rejected_version_is_rolled_back_before_it_stops_a_member() {
    let mut component = database(3, 1, &[hook::VALIDATE]);
    let mut world = World::running(&[component.clone()]);
    world
        .programs
        .failing
        .insert((world.name(world.primary()), hook::VALIDATE));
    component.spec.launch.command = vec!["second".to_owned()];
    world.apply(&[component.clone()]);
    world.settle();
    assert_eq!(
        (world.records.service.version, world.journal(&["stop"]).len()),
        (1, 0)
    );
    world.heal();
    world.apply(&[component]);
    world.settle();
    assert_eq!(
        world.journal(&[hook::VALIDATE, "stop"])[..2],
        ["validate db-0-0", "stop db-0-2"]
    );
}

#[test]
fn primary_that_crashes_while_it_is_drained_is_restarted_to_hand_over() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, replica, _] = world.members();
    let replacement = world.records.service.last.instance + 1;
    world.stalled.insert(replacement);
    world.host(world.instance(old).host).observed.draining = true;
    world.until(|world| world.instance(old).intent() == InstanceIntent::Gone);
    world.kill(old, Loss::Nothing);
    world.kill(replica, Loss::Nothing);
    world.until(|world| world.primary() == 0);
    world.until(|world| world.primary() == old);
    world.heal();
    world.settle();
    assert_ne!(world.primary(), old);
}

#[test]
fn version_that_is_applied_during_a_failover_is_validated_too() {
    let mut component = database(3, 1, &[hook::VALIDATE]);
    let mut world = World::running(&[component.clone()]);
    for member in world.members::<3>() {
        world
            .programs
            .failing
            .insert((world.name(member), hook::VALIDATE));
    }
    world.kill(world.primary(), Loss::Nothing);
    world.until(|world| world.group().replication.phase() != RolePhase::Serving);
    component.spec.launch.command = vec!["second".to_owned()];
    world.apply(&[component]);
    world.until(|world| {
        assert!(
            world
                .members::<3>()
                .iter()
                .all(|id| world.instance(*id).version == 1)
        );
        world.records.service.version == 1
    });
}

#[test]
fn replica_that_has_just_lost_its_link_is_not_restarted_for_a_file() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, replica, other] = world.members();
    for id in [old, other] {
        world.host(world.instance(id).host).report_delay_ms = 1200;
    }
    world.run_for(2000);
    world.kill(old, Loss::Nothing);
    world.until(|world| world.instance(replica).state() == InstanceState::NotReady);
    world.outdated.insert(replica);
    world.until(|world| {
        assert_ne!(world.instance(replica).state(), InstanceState::Terminating);
        ![0, old].contains(&world.primary())
    });
}

#[test]
fn error_of_a_member_that_only_waits_for_its_restart_does_not_fail_the_version() {
    let mut component = database(3, 1, &[hook::RECONFIGURE]);
    let mut world = World::running(&[component.clone()]);
    world.commit(Change::SetMaintenance(true));
    world.outdated.extend(world.members::<3>());
    component
        .spec
        .files
        .insert("settings".to_owned(), FileTemplate::default());
    world.apply(&[component]);
    world.run_for(15_000);
    let members = world.members::<3>();
    assert!(members.iter().any(|id| world.instance(*id).is_reloading()));
    world.programs.complaining.extend(members);
    world.run_for(1000);
    assert_eq!(world.records.service.version, 2);
}
