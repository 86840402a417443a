//! Kills, network partitions and restarts under load: no acknowledged write is lost and all replicas stay
//! equal.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::load::Load;
use e2e::{Cluster, native, retry, until};
use etcd_client::{Client, Compare, CompareOp, LockOptions, Txn, TxnOp};
use holdfast_client::PartitionId;

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn kill_9_of_each_node_under_load() -> Result<()> {
    let mut cluster = Cluster::start(3, 4).await?;
    let load = Load::start(cluster.endpoints(), 8);
    for position in 0..3 {
        load.progress(200, TIMEOUT).await?;
        cluster.kill(position)?;
        load.progress(200, TIMEOUT)
            .await
            .with_context(|| format!("with node {} dead", position + 1))?;
        cluster.start_node(position)?;
        cluster.wait_ready(3).await?;
    }
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_leader_is_replaced_and_rejoins() -> Result<()> {
    let cluster = Cluster::start(3, 4).await?;
    let load = Load::start(cluster.endpoints(), 8);
    for position in 0..3 {
        load.progress(100, TIMEOUT).await?;
        // Like a partitioned host, a stopped process neither responds nor resets its connections.
        cluster.signal(position, libc::SIGSTOP)?;
        load.progress(100, TIMEOUT)
            .await
            .with_context(|| format!("with node {} paused", position + 1))?;
        cluster.signal(position, libc::SIGCONT)?;
        cluster.wait_ready(3).await?;
    }
    cluster.assert_nothing_lost(load).await
}

/// A write forwarded to an unresponsive leader fails with an unknown outcome as soon as a new leader is
/// elected, so the client can retry without waiting 2.5 s for the connection to time out.
#[tokio::test(flavor = "multi_thread")]
async fn forwarded_write_stops_waiting_once_a_new_leader_is_elected() -> Result<()> {
    let quick = ["heartbeat_ms=50", "election_min_ms=200", "election_max_ms=300"];
    let quick = quick.map(|setting| format!("raft.{setting}"));
    let cluster = Cluster::start_with(&quick.each_ref().map(String::as_str), Vec::new(), 1).await?;
    let mut returned = 0;
    // A busy machine may be too slow in some rounds.
    for round in 0..4 {
        let leader = leader_of_default(&cluster).await?;
        let mut other = cluster.client((leader + 1) % 3).await?;
        // With these timeouts, any pause causes an election, which may fail this write.
        until("a write succeeds", TIMEOUT, || async {
            Ok(Some(other.clone().put("before", round.to_string(), None).await?))
        })
        .await?;
        cluster.signal(leader, libc::SIGSTOP)?;
        let write = other.put("k", round.to_string(), None);
        returned += usize::from(tokio::time::timeout(Duration::from_secs(2), write).await.is_ok());
        cluster.signal(leader, libc::SIGCONT)?;
        cluster.wait_ready(3).await?;
    }
    ensure!(returned >= 2, "only {returned} of 4 writes returned in time");
    Ok(())
}

/// The leader is paused and a new leader commits a write. Reads sent to the old leader during the pause must
/// return the new value or fail.
#[tokio::test(flavor = "multi_thread")]
async fn paused_leader_serves_no_stale_read_after_resuming() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    for round in 0..3 {
        let leader = leader_of_default(&cluster).await?;
        let mut paused = cluster.client(leader).await?;
        let writer = cluster.retrying_client((leader + 1) % 3).await?;
        let old = format!("old {round}");
        writer.clone().put("k", old.clone(), None).await?;
        let found = retry(async || paused.get("k", None).await).await?;
        ensure!(found.kvs()[0].value() == old.as_bytes(), "{found:?}");
        cluster.signal(leader, libc::SIGSTOP)?;
        let new = format!("new {round}");
        until("a new leader accepts the write", TIMEOUT, || {
            let mut writer = writer.clone();
            let new = new.clone();
            async move { Ok(Some(writer.put("k", new, None).await?)) }
        })
        .await?;
        let reads = (0..32).map(|_| {
            let mut paused = paused.clone();
            tokio::spawn(async move { tokio::time::timeout(TIMEOUT, paused.get("k", None)).await })
        });
        let reads: Vec<_> = reads.collect();
        cluster.signal(leader, libc::SIGCONT)?;
        for read in reads {
            if let Ok(Ok(found)) = read.await? {
                let fresh = found.kvs()[0].value() == new.as_bytes();
                assert!(fresh, "a stale read: {found:?}");
            }
        }
        cluster.wait_ready(3).await?;
        let found = retry(async || paused.get("k", None).await).await?;
        let fresh = found.kvs()[0].value() == new.as_bytes();
        assert!(fresh, "a stale read: {found:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_kill_of_all_nodes_loses_nothing() -> Result<()> {
    let mut cluster = Cluster::start(3, 4).await?;
    let load = Load::start(cluster.endpoints(), 8);
    for _ in 0..2 {
        load.progress(300, TIMEOUT).await?;
        for position in 0..3 {
            cluster.kill(position)?;
        }
        for position in 0..3 {
            cluster.start_node(position)?;
        }
        cluster.wait_ready(3).await?;
    }
    load.progress(100, TIMEOUT).await?;
    cluster.assert_nothing_lost(load).await
}

/// A graceful stop is invisible to clients of other nodes. A client of the stopping node gets a response to
/// every request it has sent, then an HTTP/2 GOAWAY, and moves to another node when the port refuses
/// connections. A refused connection does not count as a failure, because the request was never sent; every
/// other error does. `make bench` measures how long requests pause.
///
/// With `HOLDFAST_OLDER=BINARY`, this tests an upgrade from that build.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_request() -> Result<()> {
    let mut cluster = Cluster::start_old_version(3, 4).await?;
    let load = Load::start(cluster.endpoints(), 6);
    for position in 0..3 {
        load.progress(100, TIMEOUT).await?;
        cluster.stop(position).await?;
        load.progress(100, TIMEOUT).await?;
        cluster.start_node(position)?;
        cluster.wait_ready(3).await?;
    }
    let failed = load.failed();
    ensure!(failed.is_empty(), "{} requests failed: {failed:#?}", failed.len());
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_keeps_its_state_after_a_kill() -> Result<()> {
    let mut cluster = Cluster::start(1, 2).await?;
    let load = Load::start(cluster.endpoints(), 4);
    load.progress(200, TIMEOUT).await?;
    cluster.kill(0)?;
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    load.progress(50, TIMEOUT).await?;
    cluster.assert_nothing_lost(load).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_survives_failover_and_expires_on_time() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let leader = leader_of_default(&cluster).await?;
    let other = (leader + 1) % 3;
    let mut client = cluster.retrying_client(other).await?;
    // The lease begins between `requested` and `granted`.
    let requested = tokio::time::Instant::now();
    let lease = client.lease_grant(12, None).await?.id();
    let options = etcd_client::PutOptions::new().with_lease(lease);
    client.put("leased", "here", Some(options)).await?;
    let granted = tokio::time::Instant::now();
    // Fails over late in the lease's life, so that a reset TTL would far exceed the bound below.
    until("most of the TTL has elapsed", TIMEOUT, || {
        let mut client = client.clone();
        async move { Ok((client.lease_time_to_live(lease, None).await?.ttl() <= 3).then_some(())) }
    })
    .await?;
    cluster.kill(leader)?;
    let left = until("the lease is readable after the failover", TIMEOUT, || {
        let mut client = client.clone();
        async move { Ok(Some(client.lease_time_to_live(lease, None).await?.ttl())) }
    })
    .await?;
    // After a slow election, the partition clock resumes from the last logged tick, which is a second or more old.
    ensure!(left <= 5, "the failover reset the TTL from 3 s to {left} s");
    let limit = Duration::from_secs(18).saturating_sub(granted.elapsed());
    until("the key expires with its lease", limit, || {
        let mut client = client.clone();
        async move { Ok(client.get("leased", None).await?.kvs().is_empty().then_some(())) }
    })
    .await?;
    let lived = requested.elapsed();
    ensure!(
        lived >= Duration::from_secs(11),
        "a 12 s lease expired early, after {lived:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_from_memory_survives_its_leader() -> Result<()> {
    const TTL_S: i64 = 8;
    let mut cluster = Cluster::start(3, 1).await?;
    let leader = leader_of_default(&cluster).await?;
    let mut client = cluster.retrying_client((leader + 1) % 3).await?;
    let lease = client.lease_grant(TTL_S, None).await?.id();
    let options = etcd_client::PutOptions::new().with_lease(lease);
    client.put("leased", "here", Some(options)).await?;
    client.lease_keep_alive(lease).await?;
    until("the logged renewal is two seconds old", TIMEOUT, || {
        let mut client = client.clone();
        async move { Ok((client.lease_time_to_live(lease, None).await?.ttl() < TTL_S - 2).then_some(())) }
    })
    .await?;
    let renewed = tokio::time::Instant::now();
    client.lease_keep_alive(lease).await?;
    cluster.kill(leader)?;
    until("the key expires with its lease", TIMEOUT, || {
        let mut client = client.clone();
        async move { Ok(client.get("leased", None).await?.kvs().is_empty().then_some(())) }
    })
    .await?;
    let lived = renewed.elapsed();
    assert!(
        lived.as_secs() >= TTL_S as u64,
        "the lease ended {lived:?} after its renewal"
    );
    Ok(())
}

/// The key that the lock guards. It holds the last writer's fencing token, padded so that values sort like
/// tokens.
const GUARDED: &str = "guarded";

fn padded(token: i64) -> String {
    format!("{token:020}")
}

/// A held lock. Its fencing token is the create revision of its key.
struct HeldLock {
    key: Vec<u8>,
    token: i64,
}

/// Acquires the lock. Retrying with the same lease is safe.
async fn lock(client: &Client, lease: i64) -> Result<HeldLock> {
    until("the lock is acquired", TIMEOUT, || async {
        let mut client = client.clone();
        let held = client
            .lock("lock", Some(LockOptions::new().with_lease(lease)))
            .await?;
        let found = client.get(held.key(), None).await?;
        let token = found
            .kvs()
            .first()
            .context("the lock was lost")?
            .create_revision();
        let key = held.key().to_vec();
        Ok(Some(HeldLock { key, token }))
    })
    .await
}

impl HeldLock {
    /// Writes the guarded key and returns whether the write was applied. With `check_lock` the condition is
    /// that the lock is still held; otherwise, that no later holder has written.
    async fn write(&self, client: &mut Client, check_lock: bool) -> Result<bool> {
        let fence = if check_lock {
            Compare::create_revision(self.key.clone(), CompareOp::Equal, self.token)
        } else {
            Compare::value(GUARDED, CompareOp::Less, padded(self.token + 1))
        };
        let put = TxnOp::put(GUARDED, padded(self.token), None);
        Ok(client
            .txn(Txn::new().when([fence]).and_then([put]))
            .await?
            .succeeded())
    }

    /// Retries `write` until it gets a response.
    async fn write_with_retry(&self, client: &Client, check_lock: bool) -> Result<bool> {
        until("the transaction gets a response", TIMEOUT, || async {
            Ok(Some(self.write(&mut client.clone(), check_lock).await?))
        })
        .await
    }
}

/// Acquires the lock and checks that its holder can write. Renews the lease until then.
async fn lock_and_write(client: &Client, lease: i64) -> Result<HeldLock> {
    let acquire = async {
        let held = lock(client, lease).await?;
        for check_lock in [true, false] {
            ensure!(
                held.write_with_retry(client, check_lock).await?,
                "the holder was fenced"
            );
        }
        Ok(held)
    };
    let renew = async {
        let mut ticker = tokio::time::interval(Duration::from_millis(200));
        loop {
            ticker.tick().await;
            // The next renewal makes up for one that fails.
            let _ = client.clone().lease_keep_alive(lease).await;
        }
    };
    tokio::select! {
        held = acquire => held,
        never = renew => never,
    }
}

/// Pauses a node. Signals are delivered asynchronously, so its threads could otherwise still serve a request.
async fn pause(cluster: &Cluster, position: usize) -> Result<()> {
    cluster.signal(position, libc::SIGSTOP)?;
    until("every thread of the node has stopped", TIMEOUT, || async {
        for thread in std::fs::read_dir(format!("/proc/{}/task", cluster.pid(position)?))? {
            let status = std::fs::read_to_string(thread?.path().join("status"))?;
            ensure!(status.contains("T (stopped)"), "{status}");
        }
        Ok(Some(()))
    })
    .await
}

/// The lock holder's node is paused, first a follower and then the leader. The lease expires, and another
/// client acquires the lock and writes. The first client's writes, during and after the pause, must be
/// rejected.
#[tokio::test(flavor = "multi_thread")]
async fn fencing_rejects_writes_of_a_former_lock_holder() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    cluster
        .retrying_client(0)
        .await?
        .put(GUARDED, padded(0), None)
        .await?;
    for pause_leader in [false, true] {
        let leader = leader_of_default(&cluster).await?;
        let paused = if pause_leader { leader } else { (leader + 1) % 3 };
        let mut first = cluster.client(paused).await?;
        let mut second = cluster.retrying_client((leader + 2) % 3).await?;
        let long = second.lease_grant(60, None).await?;
        let short = retry(async || first.lease_grant(3, None).await).await?;
        let held = lock_and_write(&first, short.id()).await?;
        pause(&cluster, paused).await?;
        let late = [true, false].repeat(4).into_iter().map(|check_lock| {
            let mut first = first.clone();
            let key = held.key.clone();
            let token = held.token;
            tokio::spawn(async move { HeldLock { key, token }.write(&mut first, check_lock).await })
        });
        let late: Vec<_> = late.collect();
        let next = lock(&second, long.id()).await?;
        ensure!(next.token > held.token, "{} after {}", next.token, held.token);
        ensure!(
            next.write_with_retry(&second, true).await?,
            "the new holder was fenced"
        );
        cluster.signal(paused, libc::SIGCONT)?;
        for late in late {
            // The request may have timed out.
            let written = late.await?.unwrap_or(false);
            let text = format_args!("token {} wrote after {}", held.token, next.token);
            assert!(!written, "{text}");
        }
        cluster.wait_ready(3).await?;
        for check_lock in [true, false] {
            let written = held.write_with_retry(&first, check_lock).await?;
            let text = format_args!("token {} wrote after {}", held.token, next.token);
            assert!(!written, "{text}");
        }
        for position in 0..3 {
            let found = cluster
                .retrying_client(position)
                .await?
                .get(GUARDED, None)
                .await?;
            let value = found.kvs()[0].value();
            let fresh = value == padded(next.token).as_bytes();
            assert!(fresh, "a stale read: {found:?}");
        }
        second.unlock(next.key.clone()).await?;
    }
    Ok(())
}

/// Position of the node that leads the partition of namespace `default`.
async fn leader_of_default(cluster: &Cluster) -> Result<usize> {
    let client = native::client(cluster)?;
    let namespaces = client.map().await?.namespaces;
    let default = namespaces.iter().find(|namespace| namespace.name == "default");
    let partition = PartitionId(default.context("no default namespace")?.partition);
    Ok(native::leader(&client, partition).await?.0 as usize - 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_hosts_fail_over_and_rejoin() -> Result<()> {
    let Some(cluster) = Cluster::start_on_hosts(3, 4).await? else {
        return Ok(());
    };
    let load = Load::start(cluster.endpoints(), 8);
    let network = cluster.network.as_ref().context("no network")?;
    for host in 1..=3 {
        load.progress(100, TIMEOUT).await?;
        network.partition(host)?;
        load.progress(100, TIMEOUT)
            .await
            .with_context(|| format!("with host {host} partitioned"))?;
        network.heal(host)?;
        cluster.wait_ready(3).await?;
    }
    cluster.assert_nothing_lost(load).await
}
