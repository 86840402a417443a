//! Tests that a copy of the map stays equal to the stored one, and of how many records that takes.

use std::cell::Cell;

use bytes::Bytes;
use machine::command::Body;
use machine::record::Space;
use machine::record::meta::{Bootstrap, Change, DeleteNamespace, MetaCommand, Node, SetFrozen};
use machine::testing::{Replica, command, refusal_of};
use machine::view::Visit;
use types::epoch::CLUSTER_VERSION;

use super::*;

/// Counts the records that are read through it.
struct CountingView<'a> {
    view: &'a dyn View,
    records: Cell<usize>,
}

impl View for CountingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.records.set(self.records.get() + 1);
        self.view.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.view.scan(from, to, reverse, &mut |key, value| {
            self.records.set(self.records.get() + 1);
            visit(key, value)
        })
    }
}

/// A meta replica and a copy of its map.
#[derive(Default)]
struct Follower {
    replica: Replica,
    index: MapIndex,
}

impl Follower {
    fn with_services(count: usize) -> Follower {
        let mut follower = Follower::default();
        let version = CLUSTER_VERSION.0;
        follower.change(Change::Bootstrap(Bootstrap {
            cluster_id: 7,
            partitions: 4,
            node: Some(Node {
                incarnation: 1,
                version,
                ..Node::default()
            }),
            version,
        }));
        (0..count).for_each(|number| follower.create(&format!("default/s{number}")));
        follower.refresh();
        follower
    }

    fn change(&mut self, change: Change) {
        let body = Body::Meta(Box::new(MetaCommand { change: Some(change) }));
        let reply = self.replica.reply(command(Space::PARTITION, body));
        assert_eq!(reply.result.as_ref().and_then(refusal_of), None);
    }

    fn create(&mut self, name: &str) {
        self.change(Change::PutNamespace(Namespace {
            name: name.to_owned(),
            ..Namespace::default()
        }));
    }

    /// Returns the number of records that it has read.
    fn refresh(&mut self) -> usize {
        let view = CountingView {
            view: &self.replica.view,
            records: Cell::new(0),
        };
        match MapUpdate::read(&view, self.index.map.cluster.as_ref()).expect("readable") {
            MapUpdate::None(_) => {}
            MapUpdate::Created(cluster, created) => self.index.add_created(*cluster, created),
            MapUpdate::Replaced(index) => self.index = index,
        }
        let stored = meta::read(&self.replica.view).expect("readable");
        assert_eq!(self.index, MapIndex::new(stored));
        view.records.get()
    }
}

#[test]
fn refresh_reads_as_much_among_many_services_as_among_few() {
    for services in [2, 200] {
        let mut follower = Follower::with_services(services);
        assert_eq!(follower.refresh(), 1, "unchanged among {services}");
        follower.create("default/z");
        follower.create("default/a");
        assert_eq!(follower.refresh(), 3, "two created among {services}");
    }
}

#[test]
fn other_changes_between_creations_are_not_missed() {
    let mut follower = Follower::with_services(3);
    follower.create("default/a");
    follower.change(Change::SetFrozen(SetFrozen { frozen: true }));
    follower.refresh();
    let deleted = follower.index.by_name["default/s1"].id;
    let name = "default/s1".to_owned();
    follower.change(Change::DeleteNamespace(DeleteNamespace { name }));
    follower.create("default/s1");
    follower.refresh();
    assert!(follower.index.ids.is_deleted(deleted.0));
}

#[test]
fn overlapping_refreshes_add_a_key_space_once() {
    let mut follower = Follower::with_services(1);
    let known = follower.index.map.cluster.clone();
    follower.create("default/a");
    follower.refresh();
    follower.create("default/b");
    let Ok(MapUpdate::Created(cluster, created)) = MapUpdate::read(&follower.replica.view, known.as_ref())
    else {
        panic!("only key spaces were created");
    };
    follower.index.add_created(*cluster, created);
    assert_eq!(follower.refresh(), 1);
}

#[test]
fn names_resolve_to_their_partition() {
    let index = Follower::with_services(0).index;
    let space = &index.by_name["default"];
    assert_eq!(
        space.partition,
        index.map.partition_of(Slot::of_namespace("default"))
    );
    assert_eq!((index.revision(), space.id), (1, NamespaceId(1)));
}
