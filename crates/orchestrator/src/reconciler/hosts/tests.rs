//! Tests of host connections, status reports and assignment delivery.

use machine::record::meta::ClusterMap;
use planner::services::ProcessStatus;

use super::*;

/// A map with the hosts 1 and 2.
fn map() -> Arc<ClusterMap> {
    let host = |id| Host {
        id,
        cpu_milli: 4000,
        memory_bytes: 100,
        ..Host::default()
    };
    Arc::new(ClusterMap {
        hosts: vec![host(1), host(2)],
        ..ClusterMap::default()
    })
}

fn status_report(service: u32, instances: &[(u64, bool)]) -> v1::HostFacts {
    let status = |(instance, ready): &(u64, bool)| v1::InstanceFact {
        instance: *instance,
        incarnation: 1,
        state: v1::ProcessState::ProcessRunning as i32,
        ready: *ready,
        ..v1::InstanceFact::default()
    };
    v1::HostFacts {
        space: service,
        instances: instances.iter().map(status).collect(),
        cpu_milli: 1000 * instances.len() as u64,
        memory_bytes: 10,
        ..v1::HostFacts::default()
    }
}

fn assignment(service: u32, owner_epoch: u64, generation: u64, instances: &[u64]) -> v1::HostOrders {
    let order = |instance: &u64| v1::Order {
        instance: *instance,
        ..v1::Order::default()
    };
    v1::HostOrders {
        space: service,
        fence: Some(v1::Fence {
            restore_epoch: 1,
            owner_epoch,
            generation,
        }),
        orders: instances.iter().map(order).collect(),
        ..v1::HostOrders::default()
    }
}

#[tokio::test(start_paused = true)]
async fn removing_a_host_closes_its_connection() {
    let hosts = Arc::new(Hosts::default());
    let removed = hosts.connect(1, v1::HostHello::default());
    let stays = hosts.connect(2, v1::HostHello::default());
    hosts.remove(1);
    removed.closed().await;
    assert_eq!(hosts.known(), [2]);
    hosts.disconnect(1, &removed);
    assert_eq!(hosts.connected(), [2]);
    assert!(
        tokio::time::timeout(RECONNECT_GRACE, stays.closed())
            .await
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn host_is_unreachable_only_after_grace_period() {
    let hosts = Arc::new(Hosts::default());
    assert!(!hosts.is_unreachable(1), "this controller has just started");
    let connection = hosts.connect(1, v1::HostHello::default());
    tokio::time::advance(RECONNECT_GRACE).await;
    assert!(!hosts.is_unreachable(1) && hosts.is_unreachable(2));
    hosts.disconnect(1, &connection);
    assert!(!hosts.is_unreachable(1) && hosts.connected().is_empty());
    tokio::time::advance(RECONNECT_GRACE).await;
    assert!(hosts.is_unreachable(1));
}

#[tokio::test(start_paused = true)]
async fn reconnect_closes_old_connection_and_ignores_its_disconnect() {
    let hosts = Arc::new(Hosts::default());
    let old = hosts.connect(1, v1::HostHello::default());
    let new = hosts.connect(1, v1::HostHello::default());
    assert_eq!(old.next().await, None);
    hosts.disconnect(1, &old);
    assert_eq!(hosts.connected(), [1]);
    hosts.close_all();
    assert_eq!(new.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn reported_usage_reduces_free_capacity() {
    let hosts = Arc::new(Hosts::default());
    let _connection = hosts.connect(1, v1::HostHello::default());
    hosts.record_report(1, status_report(5, &[(1, true), (2, false)]));
    hosts.record_report(1, status_report(6, &[(1, true)]));
    let observed = hosts.observe(&map(), 0);
    assert_eq!(
        (observed[&1].free_cpu_milli, observed[&1].free_memory_bytes),
        (1000, 80)
    );
    assert_eq!((observed[&1].starting, observed[&2].free_cpu_milli), (1, 4000));
    assert_eq!(hosts.hosts_with(5), BTreeSet::from([1]));
    hosts.record_report(1, status_report(5, &[]));
    assert!(hosts.hosts_with(5).is_empty());
    assert_eq!(hosts.instances_on(1), 1);
    hosts.record_report(1, status_report(6, &[(1, false), (2, false)]));
    let observed = &hosts.observe(&map(), 0)[&1];
    assert_eq!((observed.free_cpu_milli, observed.free_memory_bytes), (2000, 90));
    assert_eq!((observed.starting, observed.stopping), (2, 0));
    let mut report = status_report(7, &[(1, false), (2, false), (3, true)]);
    report.instances[0].stopping = true;
    hosts.record_report(1, report);
    let observed = &hosts.observe(&map(), 0)[&1];
    assert_eq!((observed.starting, observed.stopping), (3, 1));
    hosts.record_report(1, status_report(7, &[]));
    assert_eq!(hosts.observe(&map(), 0)[&1].stopping, 0);
}

#[tokio::test(start_paused = true)]
async fn instance_status_comes_only_from_assigned_host() {
    let hosts = Arc::new(Hosts::default());
    let _connections = (
        hosts.connect(1, v1::HostHello::default()),
        hosts.connect(2, v1::HostHello::default()),
    );
    hosts.record_report(1, status_report(5, &[(1, true), (2, true)]));
    hosts.record_report(2, status_report(5, &[(1, false)]));
    let on = |id, host| Instance {
        id,
        host,
        ..Instance::default()
    };
    let observed = hosts.instances(5, &[on(1, 2), on(2, 2), on(3, 1)]);
    assert_eq!(observed.keys().copied().collect::<Vec<u64>>(), [1]);
    assert_eq!(observed[&1].process, ProcessStatus::Running { ready: false });
}

#[tokio::test(start_paused = true)]
async fn assignments_are_coalesced_and_deduplicated() {
    let connection = HostConnection::default();
    connection.send_assignment(assignment(5, 1, 1, &[1]));
    connection.send_assignment(assignment(5, 1, 2, &[1, 2]));
    connection.send_assignment(assignment(6, 1, 1, &[]));
    let summary = |what: Option<v1::ToHost>| match what.and_then(|message| message.what) {
        Some(v1::to_host::What::Orders(orders)) => (orders.space, orders.orders.len()),
        other => panic!("{other:?}"),
    };
    assert_eq!(summary(connection.next().await), (5, 2));
    assert_eq!(summary(connection.next().await), (6, 0));
    // An unchanged assignment is skipped for the same owner, but sent for a new one.
    connection.send_assignment(assignment(5, 1, 9, &[1, 2]));
    connection.send_assignment(assignment(6, 2, 1, &[]));
    assert_eq!(summary(connection.next().await), (6, 0));
    connection.send_deleted(5);
    let forget = v1::to_host::What::Forget(v1::HostForget { spaces: vec![5] });
    assert_eq!(
        connection.next().await.and_then(|message| message.what),
        Some(forget)
    );
    connection.close();
    assert_eq!(connection.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn partial_reports_have_the_effect_of_full_ones() {
    let report = |position: u64, action: v1::RoleAction, ready: bool| {
        let mut report = status_report(7, &[(1, ready), (2, true)]);
        report.instances[0].role = Some(v1::RoleStatus {
            position,
            action: action as i32,
            ..v1::RoleStatus::default()
        });
        report
    };
    let hosts = Arc::new(Hosts::default());
    let mut previous = report(5, v1::RoleAction::RoleFollow, true);
    for host in [1, 2] {
        hosts.connect(host, v1::HostHello::default());
        hosts.record_report(host, previous.clone());
    }
    for (position, action, is_routine) in [
        (6, v1::RoleAction::RoleFollow, true),
        (4, v1::RoleAction::RoleFollow, false),
        (4, v1::RoleAction::RoleFence, false),
        (9, v1::RoleAction::RoleFence, false),
    ] {
        let next = report(position, action, true);
        let changes = next.changes_since(&previous).expect("only a role has changed");
        assert_eq!(changes.instances.len() + changes.positions.len(), 1);
        assert_eq!(hosts.record_report(1, changes), is_routine);
        assert_eq!(hosts.record_report(2, next.clone()), is_routine);
        let observed = hosts.observe(&map(), 7);
        assert_eq!(observed[&1].report, observed[&2].report);
        previous = next;
    }
    assert_eq!(
        report(9, v1::RoleAction::RoleFence, false).changes_since(&previous),
        None
    );
}

#[tokio::test(start_paused = true)]
async fn partial_assignments_are_merged_until_sent_and_hide_no_full_one() {
    let connection = HostConnection::default();
    let next = async || match connection.next().await.and_then(|message| message.what) {
        Some(v1::to_host::What::Orders(orders)) => orders,
        other => panic!("{other:?}"),
    };
    let started = |instance: u64| {
        let mut changes = assignment(7, 1, 2, &[instance]);
        changes.orders[0].runs = true;
        changes.partial = true;
        changes
    };
    let running = |orders: &v1::HostOrders| orders.orders.iter().filter(|order| order.runs).count();
    let full = assignment(7, 1, 1, &[1, 2, 3]);
    connection.send_assignment(full.clone());
    connection.send_partial(started(1));
    let mut known = next().await;
    assert_eq!((known.partial, running(&known)), (false, 1));
    connection.send_partial(started(2));
    connection.send_partial(started(3));
    known.update(next().await);
    assert_eq!(running(&known), 3);
    connection.send_assignment(full.clone());
    assert_eq!(next().await, full);
}

#[tokio::test(start_paused = true)]
async fn shared_roster_follows_connections_and_time() {
    let hosts = Arc::new(Hosts::default());
    let map = map();
    let first = || hosts.observe(&map, 0)[&1].clone();
    assert!(first().reachability_unknown);
    let connection = hosts.connect(1, v1::HostHello::default());
    assert!(first().is_reachable());
    hosts.set_silent(1, &connection, Some(Duration::ZERO));
    assert_eq!(first().silent_ms, 1);
    hosts.set_silent(1, &connection, None);
    assert_eq!(first().silent_ms, 0);
    tokio::time::advance(RECONNECT_GRACE).await;
    hosts.disconnect(1, &connection);
    assert!(first().agent_exited);
    tokio::time::advance(RECONNECT_GRACE / 2).await;
    assert!(first().is_reachable() && first().silent_ms >= 2500);
    assert_eq!(hosts.reconnecting(), [1]);
    tokio::time::advance(RECONNECT_GRACE / 2).await;
    assert!(first().unreachable);
    hosts.connect(1, v1::HostHello::default());
    assert!(first().just_connected);
    tokio::time::advance(Duration::from_secs(10)).await;
    assert!(!first().just_connected);
}

#[tokio::test(start_paused = true)]
async fn changes_name_each_report_that_has_changed_even_if_it_has_changed_back() {
    let hosts = Hosts::default();
    hosts.take_changes(5);
    hosts.connect(1, v1::HostHello::default());
    let ready = status_report(5, &[(1, true), (2, true)]);
    hosts.record_report(1, ready.clone());
    assert_eq!(hosts.take_changes(5).arrived, BTreeSet::from([1]));
    hosts.record_report(1, status_report(5, &[(1, true), (2, false)]));
    hosts.record_report(1, ready);
    hosts.record_report(1, status_report(6, &[(3, true)]));
    assert_eq!(hosts.take_changes(5).reported.instances, BTreeSet::from([2]));
    assert_eq!(hosts.take_changes(5), HostChanges::default());
    // A new connection clears the reports.
    hosts.connect(1, v1::HostHello::default());
    assert_eq!(hosts.take_changes(5).reported.instances, BTreeSet::from([1, 2]));
    assert!(hosts.hosts_with(5).is_empty());
}
