//! Watches deliver events in order, without gaps or duplicates: for slow watchers, for many watchers, and
//! across node failures.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::{Cluster, until};
use etcd_client::{Client, Error, EventType, LeaseKeepAliveStream, LeaseKeeper, WatchOptions, WatchStream};
use tokio::time::{Instant, timeout};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the events with revisions `next` to `last` and asserts that they are consecutive.
async fn read_all(stream: &mut WatchStream, mut next: i64, last: i64) -> Result<()> {
    while next <= last {
        let response = timeout(TIMEOUT, stream.message())
            .await
            .context("no event in time")??;
        let response = response.with_context(|| format!("the stream ended before revision {next}"))?;
        if response.canceled() {
            bail!("cancelled at {next}: {}", response.cancel_reason());
        }
        for event in response.events() {
            let revision = event.kv().context("an event without a key")?.mod_revision();
            assert!(revision == next, "got revision {revision}, expected {next}");
            next += 1;
        }
    }
    Ok(())
}

/// Watches the prefix `w/` from now on. Returns once the server has created the watch.
async fn watch_from_now(client: &mut Client) -> Result<WatchStream> {
    let mut stream = client
        .watch("w/", Some(WatchOptions::new().with_prefix()))
        .await?;
    let response = timeout(TIMEOUT, stream.message())
        .await??
        .context("stream ended")?;
    ensure!(response.created(), "{response:?}");
    Ok(stream)
}

/// Returns the revisions of the first and the last put.
async fn put_many(client: &Client, count: usize, size: usize) -> Result<(i64, i64)> {
    let mut first = None;
    let mut last = 0;
    for n in 0..count {
        last = put_with_retry(client, &format!("w/{}", n % 100), size).await?;
        first.get_or_insert(last);
    }
    Ok((first.context("nothing written")?, last))
}

/// Puts a value of `size` bytes and returns its revision. An election can leave the outcome of a put unknown.
/// If the retry applies it twice, watchers get one more event.
async fn put_with_retry(client: &Client, key: &str, size: usize) -> Result<i64> {
    until("the put succeeds", TIMEOUT, || async {
        let response = client.clone().put(key, vec![b'v'; size], None).await?;
        Ok(Some(response.header().context("header")?.revision()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_watchers_miss_nothing_and_cost_bounded_memory() -> Result<()> {
    const WATCHERS: usize = 20;
    const VALUE_BYTES: usize = 128 * 1024;
    const PUTS: usize = 1500;
    /// Allowed memory growth: the event ring, and a few responses per watcher.
    const BOUND_BYTES: u64 = 96 * 1024 * 1024;
    // The defaults depend on the host, and larger caches would still be filling up after the baseline.
    let caches = [
        "storage.cache_bytes=33554432",
        "storage.write_buffers_bytes=100663296",
    ];
    // In a larger cluster, a change of leader would alter the memory use of the node that is measured.
    let cluster = Cluster::start_single(&caches, 1).await?;
    let writer = cluster.client(0).await?;
    // Fills the caches of the stores and the log first, so that they are part of the baseline. Without a watch on
    // the node, its puts would read no previous values, and leave the block cache empty.
    let _other_keys = cluster.client(0).await?.watch("other", None).await?;
    put_many(&writer, PUTS, VALUE_BYTES).await?;
    let pid = cluster.pid(0)?;
    let before = resident_bytes(pid)?;
    let mut slow = Vec::new();
    for _ in 0..WATCHERS {
        // Each watcher has its own connection, and so its own flow control.
        slow.push(watch_from_now(&mut cluster.client(0).await?).await?);
    }
    // The watchers do not read these events yet. That is twice the bound for one watcher, and forty times for
    // all.
    let (first, last) = put_many(&writer, PUTS, VALUE_BYTES).await?;
    wait_watched(&cluster, 0, last).await?;
    let more = resident_bytes(pid)?.saturating_sub(before);
    eprintln!("{WATCHERS} slow watchers: {} MiB more", more >> 20);
    ensure!(
        more < BOUND_BYTES,
        "{WATCHERS} slow watchers cost {more} bytes, more than {BOUND_BYTES}"
    );
    for stream in &mut slow {
        read_all(stream, first, last).await?;
    }
    Ok(())
}

/// Waits until a node has delivered `revision` to a watcher.
async fn wait_watched(cluster: &Cluster, position: usize, revision: i64) -> Result<()> {
    let mut client = cluster.client(position).await?;
    let options = WatchOptions::new().with_start_revision(revision).with_prefix();
    let mut stream = client.watch("w/", Some(options)).await?;
    while timeout(TIMEOUT, stream.message())
        .await??
        .context("stream ended")?
        .events()
        .is_empty()
    {}
    Ok(())
}

/// The resident set size of a process.
fn resident_bytes(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: u64 = line.context("no VmRSS")?.trim().trim_end_matches(" kB").parse()?;
    Ok(kib * 1024)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_watch_does_not_see_earlier_acknowledged_writes() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    for n in 0..30usize {
        let writer = cluster.retrying_client(n % 3).await?;
        writer.clone().put("w/old", n.to_string(), None).await?;
        let mut stream = watch_from_now(&mut cluster.client((n + 1) % 3).await?).await?;
        let (first, last) = put_many(&writer, 3, 10).await?;
        read_all(&mut stream, first, last)
            .await
            .with_context(|| format!("round {n}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_survives_leader_failure() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let leader = wait_placement(&cluster).await?.leader;
    let watcher = (leader + 1) % 3;
    let writer = (leader + 2) % 3;
    let writer = cluster.client(writer).await?;
    let mut stream = watch_from_now(&mut cluster.client(watcher).await?).await?;
    let (first, _) = put_many(&writer, 200, 100).await?;
    cluster.kill(leader)?;
    put_with_retry(&writer, "w/death", 0).await?;
    let (_, last) = put_many(&writer, 200, 100).await?;
    read_all(&mut stream, first, last).await
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_watchers_get_every_event() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    let mut clients = Vec::new();
    for position in 0..3 {
        clients.push(cluster.client(position).await?);
    }
    let mut streams = Vec::new();
    for n in 0..1000 {
        let client = &mut clients[n % 3];
        streams.push(watch_from_now(client).await?);
    }
    let writer = cluster.client(0).await?;
    let (first, last) = put_many(&writer, 200, 256).await?;
    let readers = streams
        .into_iter()
        .map(|mut stream| async move { read_all(&mut stream, first, last).await });
    for result in futures::future::join_all(readers).await {
        result?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_share_a_stream_and_are_cancelled_independently() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let mut client = cluster.client(0).await?;
    let mut stream = client
        .watch("a", Some(WatchOptions::new().with_watch_id(1)))
        .await?;
    stream
        .watch("b", Some(WatchOptions::new().with_watch_id(2)))
        .await?;
    stream
        .watch("b", Some(WatchOptions::new().with_watch_id(2)))
        .await?;
    let mut created = 0;
    let mut refused = 0;
    while created + refused < 3 {
        let response = timeout(TIMEOUT, stream.message())
            .await??
            .context("stream ended")?;
        if response.canceled() {
            refused += 1;
        } else if response.created() {
            created += 1;
        }
    }
    ensure!(
        (created, refused) == (2, 1),
        "a duplicate watch id was accepted: {created} created, {refused} refused"
    );
    stream.cancel(1).await?;
    let cancelled = timeout(TIMEOUT, stream.message())
        .await??
        .context("stream ended")?;
    ensure!(cancelled.canceled() && cancelled.watch_id() == 1, "{cancelled:?}");
    client.put("a", "1", None).await?;
    client.put("b", "1", None).await?;
    client.delete("b", None).await?;
    let mut kinds = Vec::new();
    while kinds.len() < 2 {
        let response = timeout(TIMEOUT, stream.message())
            .await??
            .context("stream ended")?;
        ensure!(
            response.watch_id() == 2,
            "an event of a cancelled watch: {response:?}"
        );
        kinds.extend(response.events().iter().map(etcd_client::Event::event_type));
    }
    ensure!(kinds == [EventType::Put, EventType::Delete], "{kinds:?}");
    stream.request_progress().await?;
    let progress = timeout(TIMEOUT, stream.message())
        .await??
        .context("stream ended")?;
    let revision = progress.header().context("header")?.revision();
    ensure!(
        progress.watch_id() == -1 && progress.events().is_empty() && revision == 4,
        "{progress:?}"
    );
    Ok(())
}

/// The placement of a cluster's only data partition, as node positions.
struct Placement {
    leader: usize,
    followers: Vec<usize>,
    /// Nodes without a replica.
    others: Vec<usize>,
}

/// The list shows no leader during an election, or if the leader is slow to report.
async fn wait_placement(cluster: &Cluster) -> Result<Placement> {
    until("the partition has a leader", TIMEOUT, || async {
        find_placement(cluster).map(Some)
    })
    .await
}

fn find_placement(cluster: &Cluster) -> Result<Placement> {
    let list = cluster.json(0, &["partitions", "list"])?;
    let partition = &list["partitions"][1];
    let leader = partition["leader_node"].as_u64().context("no leader")? as usize;
    let replicas = partition["replicas"].as_array().context("no replicas")?;
    let holds = |node: usize| replicas.iter().any(|r| r["node"].as_u64() == Some(node as u64));
    let (holders, others): (Vec<usize>, Vec<usize>) = (1..=cluster.nodes.len()).partition(|n| holds(*n));
    let position = |nodes: Vec<usize>| nodes.into_iter().map(|n| n - 1).collect::<Vec<_>>();
    Ok(Placement {
        leader: leader.checked_sub(1).context("no leader")?,
        followers: position(holders.into_iter().filter(|n| *n != leader).collect()),
        others: position(others),
    })
}

/// Opens a watch on node `position` that ends when there is no leader.
async fn watch_requiring_leader(cluster: &Cluster, position: usize) -> Result<WatchStream> {
    let endpoint = &cluster.nodes[position].client;
    watch_from_now(&mut e2e::etcd::connect_requiring_leader(endpoint).await?).await
}

/// Renews a lease once on an open stream.
async fn renew(keeper: &mut LeaseKeeper, responses: &mut LeaseKeepAliveStream) -> Result<()> {
    keeper.keep_alive().await?;
    let response = timeout(TIMEOUT, responses.message())
        .await
        .context("no response in time")??;
    let ttl = response.context("the stream ended")?.ttl();
    ensure!(ttl > 0, "the lease has expired");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_replica_serves_streams_across_leader_failure() -> Result<()> {
    let mut cluster = Cluster::start(4, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    let Placement {
        leader,
        followers,
        others,
    } = wait_placement(&cluster).await?;
    let outside = *others.first().context("every node has a replica")?;
    // This is the node's first request for the partition, so it has to find the leader.
    let mut with_leader = watch_requiring_leader(&cluster, outside).await?;
    let mut client = cluster.client(outside).await?;
    let status = client.status().await?;
    ensure!(
        status.leader() == leader as u64 + 1 && status.raft_term() > 0,
        "{status:?}"
    );
    let mut plain = watch_from_now(&mut client).await?;
    let lease = client.lease_grant(10, None).await?.id();
    let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
    let writer = cluster.client(followers[0]).await?;
    let (first, _) = put_many(&writer, 100, 100).await?;
    renew(&mut keeper, &mut responses).await?;

    cluster.kill(leader)?;
    put_with_retry(&writer, "w/death", 0).await?;
    let killed = Instant::now();
    let mut last = first;
    // Longer than a stream survives without a leader, and longer than the lease's TTL.
    while killed.elapsed() < Duration::from_secs(12) {
        last = put_many(&writer, 20, 100).await?.1;
        renew(&mut keeper, &mut responses).await?;
    }
    read_all(&mut with_leader, first, last)
        .await
        .context("with a leader required")?;
    read_all(&mut plain, first, last).await?;
    let left = client.lease_time_to_live(lease, None).await?.ttl();
    ensure!(left > 0, "a lease that was kept alive has expired");
    let status = client.status().await?;
    ensure!(
        status.leader() != leader as u64 + 1 && status.leader() > 0 && status.errors().is_empty(),
        "{status:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_follows_a_partition_that_moves() -> Result<()> {
    let cluster = Cluster::start(5, 1).await?;
    let placement = wait_placement(&cluster).await?;
    let [outside, target] = placement.others[..] else {
        bail!("{:?} have no replica", placement.others);
    };
    let mut with_leader = watch_requiring_leader(&cluster, outside).await?;
    let mut plain = watch_from_now(&mut cluster.client(outside).await?).await?;
    let writer = cluster.client(placement.followers[0]).await?;
    let (first, _) = put_many(&writer, 100, 100).await?;
    let from = placement.leader + 1;
    let to = target + 1;
    let from = from.to_string();
    let to = to.to_string();
    cluster.holdfast(0, &["partitions", "move", "1", "--from", &from, "--to", &to])?;
    wait_replica_moved(&cluster, placement.leader, &writer).await?;
    let (_, last) = put_many(&writer, 100, 100).await?;
    read_all(&mut with_leader, first, last)
        .await
        .context("with a leader required")?;
    read_all(&mut plain, first, last).await
}

/// Writes until node `position` holds no replica.
async fn wait_replica_moved(cluster: &Cluster, position: usize, writer: &Client) -> Result<()> {
    until("the replica has moved", TIMEOUT, || async {
        put_many(writer, 10, 100).await?;
        Ok(find_placement(cluster)?.others.contains(&position).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_when_a_replica_moves_to_its_node() -> Result<()> {
    let cluster = Cluster::start(4, 1).await?;
    let placement = wait_placement(&cluster).await?;
    let outside = *placement.others.first().context("every node has a replica")?;
    let mut with_leader = watch_requiring_leader(&cluster, outside).await?;
    let writer = cluster.client(placement.followers[0]).await?;
    let (first, _) = put_many(&writer, 300, 1000).await?;
    // The watcher's node is the only one that can take the replica.
    cluster.holdfast(0, &["nodes", "drain", &(placement.leader + 1).to_string()])?;
    wait_replica_moved(&cluster, placement.leader, &writer).await?;
    let mut past = cluster
        .client(outside)
        .await?
        .watch(
            "w/",
            Some(WatchOptions::new().with_prefix().with_start_revision(first)),
        )
        .await?;
    let (_, last) = put_many(&writer, 100, 100).await?;
    read_all(&mut with_leader, first, last)
        .await
        .context("with a leader required")?;
    read_all(&mut past, first, last).await
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_require_a_leader_end_without_one() -> Result<()> {
    let mut cluster = Cluster::start(4, 1).await?;
    let placement = wait_placement(&cluster).await?;
    let outside = *placement.others.first().context("every node has a replica")?;
    let mut streams = Vec::new();
    for position in [placement.followers[0], outside] {
        streams.push((position, watch_requiring_leader(&cluster, position).await?));
    }
    cluster.kill(placement.followers[1])?;
    cluster.kill(placement.leader)?;
    for (position, mut stream) in streams {
        let end = timeout(TIMEOUT, stream.message()).await;
        let end = end.with_context(|| format!("the stream on node {} did not end", position + 1))?;
        let Err(Error::GRpcStatus(status)) = end else {
            bail!("{end:?}");
        };
        ensure!(status.message() == "etcdserver: no leader", "{status:?}");
    }
    Ok(())
}
