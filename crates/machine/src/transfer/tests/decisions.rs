//! The meta partition's side of a move.

use types::epoch::CLUSTER_VERSION;
use types::{PartitionId, limits};

use super::moving;
use crate::command::Body;
use crate::outcome::RefusalKind;
use crate::record::meta::{
    self, AbortAttempt, Bootstrap, Change, ClusterMap, CommitAttempt, MetaCommand, MoveChange, MoveCommand,
    MoveState, Node, RecoverPartition, Recovery, SlotMove, StartAttempt,
};
use crate::record::{Space, snapshot};
use crate::testing::{Replica, SPACE, command, refusal_of};

const STALE: Option<RefusalKind> = Some(RefusalKind::Stale);

struct Meta(Replica);

impl Meta {
    fn new() -> Meta {
        let mut meta = Meta(Replica::default());
        let node = Node {
            incarnation: 1,
            version: CLUSTER_VERSION.0,
            ..Node::default()
        };
        let bootstrap = Bootstrap {
            cluster_id: 1,
            partitions: 2,
            node: Some(node),
            version: CLUSTER_VERSION.0,
        };
        assert_eq!(meta.change(Change::Bootstrap(bootstrap)), None);
        meta
    }

    fn change(&mut self, change: Change) -> Option<RefusalKind> {
        let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
        refusal_of(&self.0.reply(command(Space::PARTITION, body)).result.unwrap())
    }

    fn moves(&mut self, change: MoveChange) -> Option<RefusalKind> {
        self.change(Change::Moves(MoveCommand { change: Some(change) }))
    }

    fn create(&mut self, source: u32, target: u32) -> Option<RefusalKind> {
        self.moves(MoveChange::Create(SlotMove {
            source,
            target,
            slots: moving(),
            ..SlotMove::default()
        }))
    }

    fn start(&mut self, id: u64) -> Option<RefusalKind> {
        self.moves(MoveChange::Start(StartAttempt { id, founder: 1 }))
    }

    fn commit(&mut self, epoch: u64) -> Option<RefusalKind> {
        let verified_index = 77;
        self.moves(MoveChange::Commit(CommitAttempt {
            epoch,
            verified_index,
        }))
    }

    fn abort(&mut self, epoch: u64) -> Option<RefusalKind> {
        let error = "interrupted".to_owned();
        self.moves(MoveChange::Abort(AbortAttempt {
            epoch,
            error,
            replaces_target: false,
        }))
    }

    fn snapshots(&mut self, change: snapshot::Change) {
        let command = snapshot::Command { change: Some(change) };
        assert_eq!(self.change(Change::Snapshots(command)), None);
    }

    /// Begins a set with the partitions that the cluster had at first.
    fn begin_set(&mut self) {
        let requested = |partition| snapshot::RequestedPartition {
            partition,
            min_index: 0,
        };
        self.snapshots(snapshot::Change::Begin(snapshot::Begin {
            with_set: true,
            partitions: (0..=2).map(requested).collect(),
            ..Default::default()
        }));
    }

    fn map(&self) -> ClusterMap {
        meta::read(&self.0.view).unwrap()
    }

    /// What the source and the target of an attempt conclude.
    fn outcomes(&self, epoch: u64) -> [Option<bool>; 2] {
        [false, true].map(|is_target| self.map().outcome(epoch, &moving(), is_target))
    }
}

#[test]
fn attempt_is_either_committed_or_aborted() {
    let mut meta = Meta::new();
    assert_eq!(meta.create(2, 1), STALE);
    assert_eq!(meta.create(1, 2), None);
    assert_eq!(meta.create(1, 0), STALE);
    assert_eq!(meta.outcomes(1), [None; 2]);
    assert_eq!((meta.start(1), meta.start(1)), (None, STALE));
    assert_eq!(meta.outcomes(1), [None; 2]);
    assert_eq!((meta.abort(1), meta.commit(1)), (None, STALE));
    assert_eq!(meta.outcomes(1), [Some(false); 2]);
    assert_eq!((meta.start(1), meta.commit(1)), (None, STALE));
    assert_eq!(
        (meta.commit(2), meta.commit(2), meta.abort(2)),
        (None, None, STALE)
    );
    assert_eq!(meta.moves(MoveChange::Cancel(1)), STALE);
    assert_eq!(meta.outcomes(2), [Some(true); 2]);
    assert_eq!(meta.outcomes(1)[1], Some(false));
    assert_eq!(meta.map().partition_of(SPACE.slot), PartitionId(2));

    assert_eq!(
        (meta.create(2, 0), meta.start(2), meta.commit(3)),
        (None, None, None)
    );
    assert_eq!(meta.outcomes(2)[0], Some(true));
}

#[test]
fn failed_split_leaves_a_partition_that_is_retired_and_never_reused() {
    let mut meta = Meta::new();
    meta.create(1, 0);
    for epoch in 1..=u64::from(limits::MOVE_ATTEMPTS) {
        assert_eq!(meta.start(1), None);
        assert_eq!(meta.moves(MoveChange::Retire(3)), STALE);
        assert_eq!(meta.abort(epoch), None);
    }
    assert_eq!(meta.map().moves()[0].state(), MoveState::Failed);
    assert_eq!(
        meta.map().empty_partitions().collect::<Vec<_>>(),
        [PartitionId(3)]
    );
    let retired = [0, 1, 3].map(|id| meta.moves(MoveChange::Retire(id)));
    assert_eq!(retired, [STALE, STALE, None]);
    assert!(meta.map().is_retired(PartitionId(3)) && !meta.map().is_retired(PartitionId(4)));
    assert_eq!((meta.create(1, 0), meta.start(2)), (None, None));
    assert_eq!(meta.map().moves()[1].target, 4);
}

#[test]
fn target_whose_founder_is_lost_is_replaced() {
    let mut meta = Meta::new();
    meta.create(1, 0);
    meta.start(1);
    meta.moves(MoveChange::Abort(AbortAttempt {
        epoch: 1,
        error: String::new(),
        replaces_target: true,
    }));
    assert_eq!((meta.start(1), meta.moves(MoveChange::Retire(3))), (None, None));
    assert_eq!(meta.map().moves()[0].target, 4);
}

#[test]
fn set_sees_no_move_and_waits_for_the_slots_of_an_earlier_one() {
    let mut meta = Meta::new();
    let cancel = |job| snapshot::Change::Cancel(snapshot::JobRef { job });
    meta.create(1, 0);
    meta.begin_set();
    assert_eq!(meta.start(1), STALE);
    meta.snapshots(cancel(1));
    assert_eq!(meta.start(1), None);
    meta.begin_set();
    assert_eq!(meta.commit(1), STALE);
    meta.snapshots(cancel(2));
    assert_eq!(meta.commit(1), None);
    meta.begin_set();
    let task = snapshot::task(&meta.0.view, 3).unwrap().unwrap();
    assert_eq!(task.waiters[0].min_index, 77);
}

#[test]
fn recovery_lists_its_target_only_once_it_is_committed() {
    let mut meta = Meta::new();
    assert_eq!((meta.create(1, 2), meta.start(1)), (None, None));
    let recover = |slots| {
        let part = SlotMove {
            slots,
            recovery: Some(Recovery {
                node: 1,
                ..Recovery::default()
            }),
            ..SlotMove::default()
        };
        MoveChange::Recover(RecoverPartition {
            partition: 1,
            generation: 1,
            parts: vec![part],
        })
    };
    assert_eq!(meta.moves(recover(moving())), STALE, "it must cover all slots");
    let all = meta.map().slots_of(PartitionId(1)).collect();
    assert_eq!(meta.moves(recover(all)), None);
    assert_eq!(meta.commit(1), STALE, "the earlier move is cancelled");

    assert_eq!(meta.start(2), None);
    let building = meta.map();
    assert!(building.partition(PartitionId(3)).is_none() && !building.is_retired(PartitionId(3)));
    assert_eq!((meta.abort(2), meta.start(2)), (None, None));
    assert!(
        meta.map().is_retired(PartitionId(3)),
        "each attempt has its own target"
    );
    assert_eq!(meta.commit(3), None);

    let map = meta.map();
    assert_eq!(
        map.partitions.iter().map(|known| known.id).collect::<Vec<_>>(),
        [0, 2, 4]
    );
    assert_eq!(map.partition_of(SPACE.slot), PartitionId(4));
    assert!(map.restore_epoch_of(SPACE.slot) > 1 && map.restore_epoch_of(types::Slot(4095)) == 1);
    assert_eq!(
        meta.outcomes(1)[1],
        Some(false),
        "the cancelled move's target gives the slots up"
    );
}
