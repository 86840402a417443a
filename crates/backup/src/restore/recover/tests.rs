//! Recovery from data directories whose logs are written by hand, to cover states that a kill rarely produces.

use std::path::Path;
use std::sync::mpsc;

use machine::command::{BATCH_FORMAT, Body, PutRequest};
use machine::record::meta::{Bootstrap, Node};
use machine::record::{Space, kv};
use machine::{Batch, Command};
use node::identity::{DataDir, FirstStart};
use proto::peer::entry::Payload;
use raft::convert::encode;
use storage::rocks::{DirDisk, Options};
use storage::{Disk, LogOwner, LogRecord, Stores};
use types::{Incarnation, NamespaceId, NodeId, ReplicaId, Slot};

use super::*;

fn open(path: &Path, identity: &Identity) -> Stores {
    let owner = LogOwner {
        cluster: identity.cluster,
        node: identity.node,
    };
    let finish: storage::CallbackDispatcher =
        Arc::new(|batch| batch.into_iter().for_each(|(done, result)| done(result)));
    Arc::new(DirDisk::new(path, Options::default()))
        .open(owner, finish, Arc::new(|text| panic!("{text}")))
        .unwrap()
}

fn batch(command: Command) -> Payload {
    Payload::Normal(encode(&Batch {
        format: BATCH_FORMAT,
        commands: vec![command],
        ..Batch::default()
    }))
}

fn space(name: &str, id: u32) -> Space {
    Space::new(Slot::of_namespace(name), NamespaceId(id))
}

fn put(space: Space, key: &'static str) -> Payload {
    let body = Some(Body::Put(PutRequest {
        key: key.into(),
        ..PutRequest::default()
    }));
    batch(Command {
        slot: space.slot.0.into(),
        namespace: space.namespace.0,
        body,
        ..Command::default()
    })
}

fn voters(replicas: &[u64]) -> Payload {
    let configs = vec![peer::VoterSet {
        replicas: replicas.to_vec(),
    }];
    Payload::Membership(peer::Membership {
        configs,
        members: Vec::new(),
    })
}

/// Writes the directory of node `node`, which holds replica `node` of the meta partition and `10 + node` of the
/// only data partition. `entries` are the terms and payloads that follow the first membership. Nothing is
/// flushed or known to be committed.
fn survivor(root: &Path, node: u64, entries: Vec<(u64, Payload)>) -> PathBuf {
    let path = root.join(format!("node-{node}"));
    let identity = Identity {
        cluster: ClusterId(7),
        node: NodeId(node),
        incarnation: Incarnation(1),
    };
    DataDir::lock(&path)
        .unwrap()
        .create(
            &identity,
            &FirstStart::Bootstrap(node::identity::Partitioning::fixed(1)),
        )
        .unwrap();
    let version = CLUSTER_VERSION.0;
    let first = Some(Node {
        id: 1,
        incarnation: 1,
        version,
        ..Node::default()
    });
    let bootstrap = meta::Change::Bootstrap(Bootstrap {
        cluster_id: 7,
        partitions: 1,
        node: first,
        version,
    });
    let meta = vec![(1, voters(&[1, 2, 3])), (1, batch(node::meta_command(bootstrap)))];
    let data = [vec![(1, voters(&[11, 12, 13]))], entries].concat();
    let stores = open(&path, &identity);
    for (partition, replica, entries) in [(0, node, meta), (1, 10 + node, data)] {
        stores
            .partitions
            .open(PartitionId(partition), ReplicaId(replica))
            .unwrap();
        let record = |(index, (term, payload))| {
            let log_id = Some(peer::LogId {
                term,
                replica: 1,
                index,
            });
            LogRecord {
                index,
                data: encode(&peer::Entry {
                    log_id,
                    payload: Some(payload),
                }),
            }
        };
        let (done, synced) = mpsc::channel();
        let done = Box::new(move |result| done.send(result).unwrap());
        stores
            .log
            .append(ReplicaId(replica), (0..).zip(entries).map(record).collect(), done);
        synced.recv().unwrap().unwrap();
    }
    path
}

async fn plan(paths: &[&PathBuf]) -> Recovery {
    Recovery::plan(paths.iter().copied().cloned().collect(), None, &Env::production())
        .await
        .unwrap()
}

/// Runs the recovery, checks the invariants of both partitions, and returns the data partition's store and the
/// new map.
async fn recover(root: &Path, recovery: &Recovery) -> (Arc<dyn PartitionStore>, ClusterMap) {
    let config = &mut node::Config::default();
    config.node.data_dir = root.join("new");
    let host = Host::production(config, Env::production());
    let identity = recovery.run(&[], &host, &Arc::default()).await.unwrap();
    let partitions = open(&root.join("new"), &identity).partitions;
    let stores = partitions.list().unwrap().into_iter();
    let stores: Vec<_> = stores
        .map(|(id, replica)| partitions.open(id, replica).unwrap())
        .collect();
    for store in &stores {
        assert_eq!(state_machine::MACHINE.check(&*store.latest()).unwrap(), [""; 0]);
    }
    (stores[1].clone(), meta::read(&*stores[0].latest()).unwrap())
}

#[tokio::test]
async fn later_term_wins_over_a_longer_log_and_unconfirmed_entries_are_applied() {
    let root = tempfile::tempdir().unwrap();
    let default = space("default", 1);
    let shared = (1, put(default, "shared"));
    let deposed = vec![
        shared.clone(),
        (1, put(default, "stale")),
        (1, put(default, "stale")),
    ];
    let deposed = survivor(root.path(), 1, deposed);
    let follower = survivor(root.path(), 2, vec![shared, (2, put(default, "acknowledged"))]);
    assert!(!plan(&[&follower]).await.report().partitions[1].complete);
    let recovery = plan(&[&follower, &deposed]).await;
    let data = &recovery.report().partitions[1];
    assert_eq!(
        (data.complete, data.index, data.unconfirmed_entries),
        (true, 2, 3)
    );
    let (store, map) = recover(root.path(), &recovery).await;
    let has = |key: &str| {
        kv::head(&*store.latest(), default, key.as_bytes())
            .unwrap()
            .is_some()
    };
    assert!(has("shared") && has("acknowledged") && !has("stale"));
    let cluster = map.cluster.unwrap();
    assert!(cluster.id != 7 && cluster.restore_epoch > recovery.report().restore_epoch);
}

#[tokio::test]
async fn directories_of_different_histories_are_refused() {
    // The new history ends before the committed entry, at it, or after it.
    for length in 1..=3 {
        let root = tempfile::tempdir().unwrap();
        let entry = |term| (term, put(space("default", 1), "key"));
        let holder = survivor(root.path(), 1, vec![entry(1); 2]);
        let identity = DataDir::lock(&holder).unwrap().identity().unwrap().unwrap();
        let committed = peer::LogId {
            term: 1,
            replica: 1,
            index: 2,
        };
        let stores = open(&holder, &identity);
        stores.log.save_committed(ReplicaId(11), encode(&committed));
        drop(stores);
        let forgetful = survivor(root.path(), 2, vec![entry(2); length]);
        let planned = Recovery::plan(vec![holder, forgetful], None, &Env::production()).await;
        assert!(matches!(planned, Err(RecoverError::Forked { .. })), "{length}");
    }
}

#[tokio::test]
async fn pending_membership_change_can_hide_acknowledged_writes() {
    let root = tempfile::tempdir().unwrap();
    let paths = [1, 2].map(|node| survivor(root.path(), node, vec![(1, voters(&[11, 13, 14]))]));
    let recovery = plan(&[&paths[0], &paths[1]]).await;
    let complete = recovery
        .report()
        .partitions
        .iter()
        .map(|partition| partition.complete);
    assert_eq!(complete.collect::<Vec<_>>(), [true, false]);
}

#[tokio::test]
async fn namespace_that_is_newer_than_the_surviving_map_is_kept() {
    let root = tempfile::tempdir().unwrap();
    let newer = space("newer", 2);
    let recovery = plan(&[&survivor(root.path(), 1, vec![(1, put(newer, "key"))])]).await;
    let (store, map) = recover(root.path(), &recovery).await;
    let name = &map.namespaces[1].name;
    assert!(
        recovery.report().warnings[0].ends_with(name),
        "{:?}",
        recovery.report()
    );
    assert_eq!(space(name, map.namespaces[1].id), newer);
    assert!(kv::head(&*store.latest(), newer, b"key").unwrap().is_some());
}

#[tokio::test]
async fn corrupt_state_is_rebuilt_from_the_log_and_corrupt_log_keeps_its_prefix() {
    let root = tempfile::tempdir().unwrap();
    let default = space("default", 1);
    let path = survivor(root.path(), 1, vec![(1, put(default, "needle"))]);
    std::fs::write(path.join("partitions/1/11-1/CURRENT"), "garbage").unwrap();
    let report = plan(&[&path]).await.report().clone();
    assert!(report.warnings[0].contains("the state is corrupt"), "{report:?}");
    assert_eq!(report.partitions[1].namespaces[0].keys, Some(1));

    let files = std::fs::read_dir(path.join("log"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let wal = files
        .filter(|path| path.extension().is_some_and(|end| end == "log"))
        .max()
        .unwrap();
    let mut bytes = std::fs::read(&wal).unwrap();
    let at = bytes.windows(6).position(|window| window == b"needle").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&wal, bytes).unwrap();
    let report = plan(&[&path]).await.report().clone();
    assert!(
        report.warnings[0].contains("cannot read the end of the log"),
        "{report:?}"
    );
    assert_eq!(report.lost(), [1]);
}
