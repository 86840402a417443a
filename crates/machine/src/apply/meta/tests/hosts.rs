//! Tests of host registration and of service key spaces in the cluster map.

use crate::record::meta::{Host, PutHost, RemoveHost, SetHostLeaving};

use super::*;

fn host(name: &str, uid: u64, replace: bool) -> Change {
    let host = Host {
        name: name.into(),
        uid,
        cpu_milli: uid,
        ..Host::default()
    };
    Change::PutHost(PutHost { host, replace })
}

#[test]
fn host_is_identified_by_uid_and_has_a_unique_name() {
    let mut replica = cluster();
    assert_eq!(id(change(&mut replica, host("a", 10, false))), 1);
    assert_eq!(id(change(&mut replica, host("b", 20, false))), 2);
    let before = revision(&replica);
    assert_eq!(id(change(&mut replica, host("a", 10, false))), 1);
    assert_eq!(revision(&replica), before, "nothing has changed");
    let leaving = SetHostLeaving {
        host: 1,
        leaving: true,
    };
    assert_eq!(change(&mut replica, Change::SetHostLeaving(leaving)), Ok(None));
    assert_eq!(id(change(&mut replica, host("c", 10, false))), 1);
    let list_hosts = |replica: &Replica| -> Vec<(u64, String, bool)> {
        let hosts = map(replica).hosts.into_iter();
        hosts.map(|host| (host.id, host.name, host.leaving)).collect()
    };
    assert_eq!(
        list_hosts(&replica),
        [(1, "c".into(), true), (2, "b".into(), false)]
    );
    let refused = change(&mut replica, host("b", 30, false));
    assert_eq!(refused, Err(RefusalKind::AlreadyExists));
    assert_eq!(
        id(change(&mut replica, host("b", 30, true))),
        3,
        "ids are not reused"
    );
    for _ in 0..2 {
        let remove = Change::RemoveHost(RemoveHost { host: 1 });
        assert_eq!(change(&mut replica, remove), Ok(None));
    }
    assert_eq!(list_hosts(&replica), [(3, "b".into(), false)]);
    let unknown = SetHostLeaving {
        host: 1,
        leaving: true,
    };
    assert_eq!(
        change(&mut replica, Change::SetHostLeaving(unknown)),
        Err(RefusalKind::NotFound)
    );
    for (name, uid) in [("", 1), ("a/b", 1), ("a", 0)] {
        assert_eq!(
            change(&mut replica, host(name, uid, true)),
            Err(RefusalKind::Invalid)
        );
    }
}

#[test]
fn limit_on_hosts_rises_with_the_cluster_version() {
    use crate::record::key::{self, Kind};
    use types::limits::{HOSTS, OLDER_HOSTS};

    for (version, limit) in [(14, OLDER_HOSTS), (15, HOSTS)] {
        let mut replica = cluster_of(version);
        for id in 100..99 + limit as u64 {
            let stored = Host {
                id,
                uid: id,
                name: id.to_string(),
                ..Host::default()
            };
            replica.view.put(
                key::number(Space::PARTITION, Kind::Host, id),
                crate::record::encode(&stored),
            );
        }
        // The state hash lacks those records, so `Replica` would reject the result.
        let commands = [host("last", 1, false), host("surplus", 2, false)].map(|change| {
            let change = Some(change);
            command(Space::PARTITION, Body::Meta(Box::new(MetaCommand { change })))
        });
        let batch = crate::Batch {
            format: crate::command::BATCH_FORMAT,
            commands: commands.into(),
            ..crate::Batch::default()
        };
        let position = crate::LogPosition {
            term: 1,
            index: replica.index + 1,
        };
        let outcome = replica
            .machine
            .apply(&replica.view, position, &batch)
            .expect("memory never fails");
        let results = outcome.replies.iter().filter_map(|reply| reply.result.as_ref());
        assert_eq!(
            Vec::from_iter(results.map(refusal_of)),
            [None, Some(RefusalKind::LimitReached)]
        );
    }
}

#[test]
fn namespace_must_outlive_its_services() {
    let mut replica = cluster_of(types::epoch::CLUSTER_VERSION.0);
    let put = |name: &str| {
        Change::PutNamespace(Namespace {
            name: name.into(),
            ..Namespace::default()
        })
    };
    let delete = |name: &str| Change::DeleteNamespace(DeleteNamespace { name: name.into() });
    assert_eq!(change(&mut replica, put("blue/web")), Err(RefusalKind::NotFound));
    change(&mut replica, put("blue")).expect("is new");
    change(&mut replica, put("blue/web")).expect("is new");
    assert_eq!(change(&mut replica, delete("blue")), Err(RefusalKind::Stale));
    change(&mut replica, delete("blue/web")).expect("exists");
    change(&mut replica, delete("blue")).expect("has no services left");
}
