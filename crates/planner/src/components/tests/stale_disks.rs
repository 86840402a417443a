//! Scenarios in which a last primary returns with an older copy of its disk, or a replica with writes of an earlier primary.

use checker::database::Loss;
use service_machine::group::{RolePhase, Tail};
use service_machine::workload::hook;

use super::failover::{assert_blocked, assert_writable, with_laggard};
use super::random::for_each_seed;
use super::world::{HOSTS, World};
use super::{database, shard};

/// Powers off all hosts. The primary loses the second half of its log.
fn power_off_with_stale_primary(world: &mut World) {
    world.power_off(world.instance(world.primary()).host, Loss::Tail);
    (1..=HOSTS).for_each(|host| world.power_off(host, Loss::Nothing));
}

#[test]
fn restarted_replica_that_is_ahead_vetoes_the_last_primary() {
    let (mut world, [_, ahead, _]) = with_laggard();
    power_off_with_stale_primary(&mut world);
    world.heal();
    assert_blocked(&mut world);
    assert!(world.records.service.status.reason.contains("less data"));
    assert_eq!(world.switchover(shard(0), ahead, true), None);
    world.settle();
    assert_eq!(world.primary(), ahead);
}

#[test]
fn primary_without_a_position_is_not_said_to_have_less_data() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, stopped, _] = world.members();
    world.power_off(world.instance(stopped).host, Loss::Position);
    world.run_for(1000);
    world.kill(primary, Loss::Position);
    world.run_for(20_000);
    let reason = &world.records.service.status.reason;
    assert!(reason.contains("a restart has reset the position"), "{reason}");
}

#[test]
fn primary_with_the_latest_marker_resumes_although_a_replica_has_restarted() {
    for has_no_keys in [false, true] {
        let mut world = World::running(&[database(3, 1, &[])]);
        world.programs.has_markers = true;
        world.programs.has_no_keys = has_no_keys;
        let [primary, stopped, _] = world.members();
        world.power_off(world.instance(stopped).host, Loss::Position);
        world.run_for(1000);
        world.kill(primary, Loss::Position);
        world.run_for(20_000);
        world.heal();
        world.settle();
        assert_eq!(world.primary(), primary);
        assert_writable(&mut world);
    }
}

#[test]
fn later_marker_vetoes_a_primary_although_no_member_has_a_position() {
    let mut world = World::running(&[database(3, 1, &[])]);
    world.programs.has_markers = true;
    world.programs.forgets_positions = true;
    world.run_for(1000);
    power_off_with_stale_primary(&mut world);
    world.heal();
    assert_blocked(&mut world);
    assert!(world.records.service.status.reason.contains("less data"));
}

#[test]
fn offset_of_a_restarted_redis_vetoes_nothing() {
    let mut redis = database(3, 1, &[]);
    let roles = redis.spec.roles.as_mut().unwrap();
    roles
        .probe
        .push(r#"print "position=" info["master_repl_offset"]"#.to_owned());
    let mut world = World::running(&[redis]);
    world.run_for(1000);
    let primary = world.primary();
    world.power_off(world.instance(primary).host, Loss::Position);
    (1..=HOSTS).for_each(|host| world.power_off(host, Loss::Nothing));
    world.heal();
    world.settle();
    assert_eq!(world.primary(), primary);
    assert_writable(&mut world);
}

#[test]
fn last_primary_waits_for_replicas_that_are_slow_to_be_fenced() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [_, first, second] = world.members();
    power_off_with_stale_primary(&mut world);
    world.heal();
    for id in [first, second] {
        world.programs.hanging.insert((world.name(id), hook::FENCE));
    }
    world.run_for(60_000);
    world.heal();
    assert_blocked(&mut world);
}

#[test]
fn unacknowledged_tail_of_a_deposed_primary_vetoes_nothing() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let old = world.primary();
    let host = world.instance(old).host;
    world.host(host).is_isolated = true;
    world.delay(old, super::world::CUT);
    world.until(|world| ![0, old].contains(&world.primary()));
    world.run_for(2000);
    let new = world.primary();
    let member = *world.group().replication.member(old).expect("a member");
    assert_eq!((member.tail(), member.diverged), (Tail::Unacknowledged, true));
    let mut position = |id| world.database().status(id).map(|status| status.position);
    assert!(position(old) > position(new));
    (1..=HOSTS).for_each(|host| world.power_off(host, Loss::Nothing));
    world.crash_controller();
    world.run_for(10_000);
    world.heal();
    world.settle();
    assert_eq!(world.primary(), new);
    assert_writable(&mut world);
}

#[test]
fn tail_vetoes_nothing_while_its_member_has_not_begun_to_follow() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let old = world.primary();
    let host = world.instance(old).host;
    world.host(host).is_isolated = true;
    world.delay(old, super::world::CUT);
    world.until(|world| ![0, old].contains(&world.primary()));
    world.run_for(2000);
    let new = world.primary();
    world.heal();
    world.programs.hanging.insert((world.name(old), hook::FOLLOW));
    world.until(|world| {
        world
            .group()
            .replication
            .member(old)
            .is_some_and(|member| !member.diverged)
    });
    let mut position = |id| world.database().status(id).map(|status| status.position);
    assert!(position(old) > position(new));
    world.kill(new, Loss::Nothing);
    world.run_for(1000);
    world.heal();
    world.settle();
    assert_eq!(world.primary(), new);
    assert_writable(&mut world);
}

#[test]
fn stale_primary_loses_no_write_in_whatever_order_the_hosts_return() {
    for_each_seed(0..40, |run| {
        run.world.settle();
        run.world.run_for(5000);
        let has_replicas = run.world.group().instances.len() > 1;
        power_off_with_stale_primary(&mut run.world);
        if run.random.once_in(2) {
            run.world.crash_controller();
        }
        for _ in 0..HOSTS {
            let host = 1 + run.random.below(HOSTS);
            run.world.host(host).is_off = false;
            run.world.run_for(run.random.pick(&[0, 300, 4000, 20_000]));
        }
        run.heal();
        run.world.run_for(20_000);
        assert_eq!(
            run.world.group().replication.phase() == RolePhase::Fencing,
            has_replicas
        );
        run.recover();
    });
}
