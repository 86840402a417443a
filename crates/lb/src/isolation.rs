//! Withdraws a primary that may have been replaced without this load balancer's knowledge.
//!
//! A host that is cut off takes its load balancer with it. The other side elects a new primary, while the clients on this side go
//! on reading from the old one. An outage of the controllers looks the same from here, but must not stop a database. The replicas
//! tell the two apart: without controllers they are still reachable, and behind a partition they are not.
//!
//! | The endpoint watch | The replicas' hosts | The primary |
//! |---|---|---|
//! | Works | Are not checked | Is what the controllers say |
//! | Has failed | At least one responds, if only with a refusal | Stays |
//! | Has failed | None responds | Loses its role here, which closes its connections and queues new ones |
//!
//! A group with a single replica is left alone, because one host with that replica and the only controller would take it down.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use env::Net;
use futures::future::join_all;
use holdfast_client::v1;
use tokio::time::sleep;

use crate::groups::GroupKey;
use crate::proxy::Proxy;

const PRIMARY: &str = "primary";
const REPLICA: &str = "replica";
const MIN_REPLICAS: usize = 2;
/// Time limit for one connection, and the pause between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Failed checks in a row that withdraw a primary.
const CHECKS_TO_WITHDRAW: u32 = 2;
/// Successful checks in a row that restore it. When a partition heals, the watch has this long to name the new primary.
const CHECKS_TO_RESTORE: u32 = 15;

/// Keeps checking the primaries that have a listener. Drop it at the next full list of endpoints, which undoes its effects.
pub async fn check_primaries(proxy: &Proxy) {
    let traffic = proxy.table.borrow().traffic.clone();
    let groups: BTreeSet<GroupKey> = (traffic.listeners.iter())
        .filter(|listener| listener.role == PRIMARY)
        .map(|listener| (listener.component.clone(), listener.shard))
        .collect();
    join_all(groups.into_iter().map(|group| check_group(proxy, group))).await;
}

async fn check_group(proxy: &Proxy, (component, shard): GroupKey) {
    let members = proxy.groups.select(Some(&component), Some(shard));
    let members = members.unwrap_or_default();
    let endpoints = || members.iter().map(|member| &member.endpoint);
    let Some(primary) = endpoints().find(|endpoint| endpoint.role == PRIMARY) else {
        return;
    };
    let replicas: Vec<&str> = endpoints()
        .filter(|endpoint| endpoint.role == REPLICA && !endpoint.unknown)
        .map(|endpoint| endpoint.address.as_str())
        .collect();
    if replicas.len() < MIN_REPLICAS {
        return;
    }
    let publish = |role: &str| {
        proxy.groups.apply(&v1::EndpointsChange {
            endpoints: vec![v1::Endpoint {
                role: role.to_owned(),
                ..primary.clone()
            }],
            ..v1::EndpointsChange::default()
        });
    };
    let net = &*proxy.env.net;
    let instance = primary.instance;
    loop {
        wait_for_streak(CHECKS_TO_WITHDRAW, || async {
            !any_responds(net, &replicas).await
        })
        .await;
        tracing::warn!(
            instance,
            "cannot reach a controller or a replica; withdrawing the primary, which may have been replaced"
        );
        publish("");
        wait_for_streak(CHECKS_TO_RESTORE, || any_responds(net, &replicas)).await;
        tracing::info!(instance, "a replica is reachable again; restoring the primary");
        publish(PRIMARY);
    }
}

/// Waits until `check` has succeeded `length` times in a row.
async fn wait_for_streak<F: Future<Output = bool>>(length: u32, check: impl Fn() -> F) {
    let mut streak = 0;
    while streak < length {
        sleep(INTERVAL).await;
        streak = if check().await { streak + 1 } else { 0 };
    }
}

/// A local error, such as a lack of file descriptors, is no evidence of a partition.
async fn any_responds(net: &dyn Net, addresses: &[&str]) -> bool {
    use ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    for address in addresses {
        let error = net
            .connect(address, INTERVAL)
            .await
            .err()
            .map(|error| error.kind());
        if !matches!(error, Some(TimedOut | HostUnreachable | NetworkUnreachable)) {
            return true;
        }
    }
    false
}
