//! Scenarios for the order of starts, updates, stops and hooks, for resharding, and for backups.

use checker::database::Loss;
use service_machine::command::Change;
use service_machine::group::{BACKUP_OPERATION, Stage};
use service_machine::workload::{BackupPolicy, Component, hook};
use service_machine::{Desired, InstanceIntent, Operation, OperationState, Phase, Spec};

use super::world::{World, apply};
use super::{DB, component, database, shard};

const MEMBERSHIP: [&str; 3] = [hook::MEMBER_JOIN, hook::MEMBER_LEAVE, hook::PRE_TERMINATE];
const RESHARDING: [&str; 2] = [hook::SHARD_ADD, hook::SHARD_REMOVE];

fn sharded(shards: u32, hooks: &[&str]) -> Component {
    Component {
        shards,
        ..database(2, 1, hooks)
    }
}

/// A database and a proxy that comes after it, although its name sorts first.
fn with_proxy(shards: u32, command: &str) -> [Component; 2] {
    let proxy = Component {
        after: vec![DB.to_owned()],
        ..component("api", 1, &[])
    };
    [sharded(shards, &[]), proxy].map(|mut component| {
        component.spec.launch.command = vec![command.to_owned()];
        component
    })
}

fn last_backup(world: &World) -> Operation {
    let mut operations = world.records.operations.iter().rev();
    operations
        .find(|operation| operation.kind == BACKUP_OPERATION)
        .cloned()
        .unwrap_or_default()
}

#[test]
fn new_group_bootstraps_once_then_joins_its_replicas() {
    let mut world = World::new(&[database(3, 1, &[hook::MEMBER_JOIN, hook::SHARD_ADD])]);
    world.changes_owner = true;
    world.settle();
    assert_eq!(
        world.journal(&[hook::BOOTSTRAP, hook::PROMOTE, hook::MEMBER_JOIN, hook::SHARD_ADD]),
        [
            "bootstrap db-0-0",
            "promote db-0-0",
            "member_join db-0-1",
            "member_join db-0-2",
            "shard_add db-0-0"
        ]
    );
    let journal = world.journal(&[hook::MEMBER_JOIN, hook::FOLLOW]);
    let last: Vec<&String> = journal.iter().filter(|entry| entry.ends_with("db-0-2")).collect();
    assert_eq!(last, ["member_join db-0-2", "follow db-0-2"]);
}

#[test]
fn component_starts_after_its_predecessor_is_ready() {
    let mut world = World::new(&with_proxy(2, "first"));
    world.programs.hanging.insert(("db-1-1".to_owned(), hook::FOLLOW));
    world.run_for(10_000);
    assert_eq!(world.journal(&["start"]).len(), 4);
    assert!(world.records.service.status.reason.contains("db"));
    world.heal();
    world.settle();
    assert_eq!(world.journal(&["start"])[4..], ["start api-0-0"]);
}

#[test]
fn update_goes_by_component_and_shard_with_one_switchover_each() {
    for changes_owner in [false, true] {
        let mut world = World::running(&with_proxy(2, "first"));
        world.changes_owner = changes_owner;
        world.apply(&with_proxy(2, "second"));
        world.settle();
        let expected = [
            "stop db-0-1",
            "promote db-0-1",
            "stop db-0-0",
            "stop db-1-1",
            "promote db-1-1",
            "stop db-1-0",
            "stop api-0-0",
        ];
        assert_eq!(world.journal(&["stop", hook::PROMOTE]), expected);
    }
}

#[test]
fn failed_update_stops_at_one_replica_and_is_not_rolled_back() {
    let mut world = World::running(&with_proxy(2, "first"));
    let primary = world.primary();
    let mut broken = with_proxy(2, "crash");
    broken[0].spec.restarts.window_ms = 600_000;
    world.apply(&broken);
    world.run_for(90_000);
    assert_eq!(world.journal(&["stop"]), ["stop db-0-1"]);
    assert_eq!((world.primary(), world.records.service.version), (primary, 2));
    assert!(world.records.service.status.reason.contains("not rolled back"));
    world.apply(&with_proxy(2, "fixed"));
    world.settle();
}

#[test]
fn pause_and_delete_stop_components_in_reverse_order() {
    let mut world = World::running(&with_proxy(1, "first"));
    let primary = world.primary();
    for (desired, phase, directories) in [
        (Desired::Paused, Phase::Stopped, 3),
        (Desired::Deleted, Phase::Terminated, 0),
    ] {
        world.set_desired(Desired::Running);
        world.settle();
        assert_eq!(world.primary(), primary);
        world.programs.journal.clear();
        world.set_desired(desired);
        world.until(|world| world.records.service.status.phase() == phase);
        let stops: Vec<_> = world
            .programs
            .journal
            .iter()
            .filter(|(_, action, _)| action == "stop")
            .collect();
        assert!(
            stops.len() == 3 && stops[0].2 == "api-0-0" && stops[0].0 < stops[1].0,
            "{stops:?}"
        );
        assert_eq!(world.directories(), directories);
    }
}

#[test]
fn primary_is_replaced_after_its_successor_is_ready() {
    for is_drained in [false, true] {
        let mut world = World::running(&[database(2, 1, &MEMBERSHIP)]);
        let old = world.primary();
        if is_drained {
            world.host(world.instance(old).host).observed.draining = true
        } else {
            assert_eq!(world.set_intent(old, InstanceIntent::Gone), None)
        }
        world.settle();
        let journal = world.journal(&[&MEMBERSHIP[..], &["start", "stop", hook::PROMOTE]].concat());
        let actions: Vec<&str> = journal
            .iter()
            .filter_map(|entry| entry.split(' ').next())
            .collect();
        assert_eq!(
            actions,
            [
                "start",
                "member_join",
                "promote",
                "member_leave",
                "pre_terminate",
                "stop"
            ]
        );
        assert!(world.records.instance(old).is_none());
        assert_eq!(
            (world.records.volumes.len(), world.directories()),
            (1, 3),
            "its volume is retained"
        );
    }
}

#[test]
fn scaling_down_keeps_the_primary() {
    let mut world = World::running(&[database(4, 1, &MEMBERSHIP)]);
    let [.., last]: [u64; 4] = world.members();
    assert_eq!(world.switchover(shard(0), last, false), None);
    world.settle();
    world.apply(&[database(2, 1, &MEMBERSHIP)]);
    world.settle();
    assert_eq!(world.primary(), last);
    assert_eq!(
        world.journal(&[hook::PROMOTE, hook::MEMBER_LEAVE]),
        ["promote db-0-3", "member_leave db-0-3", "member_leave db-0-3"]
    );
}

#[test]
fn shards_are_added_from_the_lowest_and_removed_from_the_highest() {
    let mut world = World::running(&[sharded(1, &RESHARDING)]);
    world.changes_owner = true;
    for shards in [3, 1] {
        world.apply(&[sharded(shards, &RESHARDING)]);
        world.settle();
    }
    assert_eq!(
        world.journal(&RESHARDING),
        [
            "shard_add db-1-0",
            "shard_add db-2-0",
            "shard_remove db-2-0",
            "shard_remove db-1-0"
        ]
    );
    assert_eq!(
        (world.records.volumes.len(), world.directories()),
        (4, 6),
        "their volumes are retained"
    );
}

#[test]
fn shard_keeps_its_instances_until_it_is_empty() {
    let mut world = World::running(&[sharded(2, &RESHARDING)]);
    world
        .programs
        .failing
        .insert(("db-1-0".to_owned(), hook::SHARD_REMOVE));
    world.apply(&[sharded(1, &RESHARDING)]);
    world.run_for(30_000);
    assert_eq!(world.journal(&["stop"]), [""; 0]);
    let reason = &world.records.service.status.reason;
    assert!(
        reason.contains("shard_remove") && reason.contains("disk full"),
        "{reason}"
    );
    world.kill(world.records.groups[&shard(1)].replication.primary, Loss::Nothing);
    world.settle();
    assert_eq!(
        world.journal(&RESHARDING),
        ["shard_remove db-1-1"],
        "the new primary continues"
    );
}

#[test]
fn hanging_lifecycle_hook_blocks_only_its_group_and_can_be_skipped() {
    let mut world = World::new(&[sharded(2, &MEMBERSHIP)]);
    world
        .programs
        .hanging
        .insert(("db-0-1".to_owned(), hook::MEMBER_JOIN));
    world.run_for(10_000);
    assert!(!world.group().started && world.records.groups[&shard(1)].started);
    assert!(world.records.service.status.reason.contains("member_join"));
    assert!(world.propose(Change::SkipHook(shard(1))).is_some());
    world.commit(Change::SkipHook(shard(0)));
    world.settle();
    assert_eq!(world.group().stage(), Stage::Active);
}

#[test]
fn backup_dumps_a_replica_of_each_shard_once() {
    let mut world = World::running(&[sharded(2, &[hook::DUMP])]);
    world.changes_owner = true;
    world.programs.hanging.insert(("db-1-1".to_owned(), hook::DUMP));
    world.commit(Change::StartBackup(Default::default()));
    world.run_for(5000);
    assert_eq!(world.plan.finished_backup, None);
    assert_eq!(last_backup(&world).text, "1 of 2 shards uploaded");
    world.heal();
    world.until(|world| world.plan.finished_backup == Some(last_backup(world).id));
    assert_eq!(world.journal(&[hook::DUMP]), ["dump db-0-1", "dump db-1-1"]);
}

#[test]
fn failing_dump_fails_the_backup() {
    let mut world = World::running(&[sharded(2, &[hook::DUMP])]);
    world.programs.failing.insert(("db-1-1".to_owned(), hook::DUMP));
    world.commit(Change::StartBackup(Default::default()));
    world.until(|world| last_backup(world).state() == OperationState::Failed);
    assert!(last_backup(&world).text.contains("disk full"));
    world.settle();
    assert!(world.records.groups.values().all(|group| group.task.is_none()));
}

#[test]
fn first_backup_is_due_at_once_and_the_next_after_its_interval() {
    let components = vec![sharded(1, &[hook::DUMP])];
    let mut world = World::new(&components);
    let backup = Some(BackupPolicy {
        every_ms: 20_000,
        ..BackupPolicy::default()
    });
    world.commit(apply(Spec {
        components,
        backup,
        ..Spec::default()
    }));
    for is_first in [true, false, false] {
        let waited_ms = world.until(|world| world.plan.starts_backup);
        assert!(
            if is_first {
                waited_ms < 10_000
            } else {
                waited_ms == 20_000
            },
            "{waited_ms}"
        );
        world.commit(Change::StartBackup(Default::default()));
        world.plan.starts_backup = false;
        world.programs.failing.insert(("db-0-1".to_owned(), hook::DUMP));
    }
}

#[test]
fn only_the_first_shards_of_a_restored_service_load_the_backup() {
    let restored = |shards| {
        let components = vec![sharded(shards, &[hook::LOAD])];
        let restore_from = "default/old/1".to_owned();
        apply(Spec {
            components,
            restore_from,
            ..Spec::default()
        })
    };
    let mut world = World::new(&[sharded(1, &[hook::LOAD])]);
    for shards in [1, 2] {
        world.commit(restored(shards));
        world.settle();
    }
    assert_eq!(
        world.journal(&[hook::LOAD, hook::BOOTSTRAP]),
        ["load db-0-0", "bootstrap db-1-0"]
    );
}
