//! Expensive requests: they do not hold up other partitions, exhaust memory or take quadratic time.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::native::client;
use e2e::{Cluster, until};
use etcd_client::{
    Client, DeleteOptions, GetOptions, PutOptions, SortOrder, SortTarget, Txn, TxnOp, WatchOptions,
};
use futures::{StreamExt, TryStreamExt};
use holdfast_client::NewNamespace;
use tokio::time::{Instant, timeout};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes `count` keys under `prefix`, a thousand per revision.
async fn fill(kv: &mut Client, prefix: &str, count: usize, lease: i64) -> Result<()> {
    for first in (0..count).step_by(1000) {
        let put = |n| {
            TxnOp::put(
                format!("{prefix}{n:06}"),
                "v",
                Some(PutOptions::new().with_lease(lease)),
            )
        };
        let puts: Vec<_> = (first..first + 1000).map(put).collect();
        kv.txn(Txn::new().and_then(puts)).await?;
    }
    Ok(())
}

/// Creates namespaces until one is in another partition than `default`.
async fn other_partition(cluster: &Cluster) -> Result<Client> {
    let api = client(cluster)?;
    let namespaces = api.namespaces().await?;
    let busy = namespaces.first().context("no default namespace")?.partition;
    for n in 0.. {
        let created = api
            .put_namespace(NewNamespace::named(format!("other-{n}")))
            .await?;
        if created.partition != busy {
            return Ok(api.kv(&created.name).await?);
        }
    }
    unreachable!()
}

/// Checks that puts through `other` continue while `request` runs. If it blocked the node, one put would take
/// about as long as the request itself.
async fn assert_isolated<T>(
    what: &str,
    other: &mut Client,
    request: impl Future<Output = Result<T, etcd_client::Error>> + Send + 'static,
) -> Result<T>
where
    T: Send + 'static,
{
    let started = Instant::now();
    let request = tokio::spawn(request);
    let mut longest = Duration::ZERO;
    while !request.is_finished() {
        let sent = Instant::now();
        other.put("key", "value", None).await?;
        longest = longest.max(sent.elapsed());
    }
    let text = format!(
        "{what} took {:?}, the slowest put elsewhere {longest:?}",
        started.elapsed()
    );
    eprintln!("{text}");
    // The latency of a put also depends on the machine's load, so this is a deadline and not an assertion.
    ensure!(
        longest < started.elapsed() * 2 / 3,
        "deadline has elapsed: {text}"
    );
    Ok(request.await??)
}

#[tokio::test(flavor = "multi_thread")]
async fn large_deletions_do_not_hold_up_other_partitions() -> Result<()> {
    let cluster = Cluster::start_single(&["limits.request_timeout_ms=60000"], 2).await?;
    // The harness's client would give up before the node's request timeout.
    let mut kv = Client::connect([&cluster.nodes[0].client], None).await?;
    let mut other = other_partition(&cluster).await?;
    let lease = kv.lease_grant(600, None).await?.id();
    fill(&mut kv, "leased/", 100_000, lease).await?;
    fill(&mut kv, "plain/", 170_000, 0).await?;
    let mut busy = kv.clone();
    let delete = async move {
        busy.delete("plain/", Some(DeleteOptions::new().with_prefix()))
            .await
    };
    assert_eq!(
        assert_isolated("the delete", &mut other, delete).await?.deleted(),
        170_000
    );
    let mut busy = kv.clone();
    assert_isolated("the revocation", &mut other, async move {
        busy.lease_revoke(lease).await
    })
    .await?;
    assert_eq!(
        kv.get("", Some(GetOptions::new().with_all_keys().with_count_only()))
            .await?
            .count(),
        0
    );
    Ok(())
}

fn peak_memory_bytes(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    Ok(line
        .context("no VmHWM")?
        .trim_end_matches("kB")
        .trim()
        .parse::<u64>()?
        << 10)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_oversized_reads_share_one_memory_budget() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let mut kv = cluster.client(0).await?;
    for n in 0..260 {
        kv.put(format!("large/{n:03}"), vec![n as u8; 1 << 20], None)
            .await?;
    }
    let prefix = || GetOptions::new().with_prefix();
    let reads = (0..32).map(|_| async { kv.clone().get("large/", Some(prefix())).await });
    for read in futures::future::join_all(reads).await {
        let text = read.err().context("an oversized read succeeded")?.to_string();
        assert!(
            text.contains("exceed 268435456 bytes") || text.contains("too many requests"),
            "{text}"
        );
    }
    let peak_bytes = peak_memory_bytes(cluster.pid(0)?)?;
    assert!(peak_bytes < 3 << 29, "the node used {} MiB", peak_bytes >> 20);

    let newest = prefix()
        .with_limit(1)
        .with_sort(SortTarget::Mod, SortOrder::Descend);
    let newest = kv.get("large/", Some(newest)).await?;
    assert_eq!((newest.kvs()[0].key(), newest.count()), (&b"large/259"[..], 260));
    // Each of these needs the largest reservation, so they succeed only if earlier ones were released.
    let mut large = kv.kv_client().max_decoding_message_size(1 << 28);
    for _ in 0..3 {
        let read = large.get("large/1", Some(prefix())).await?;
        assert!(
            read.kvs()
                .iter()
                .zip(100..200)
                .all(|(kv, n)| kv.value() == vec![n; 1 << 20])
        );
        assert_eq!(read.kvs().len(), 100);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn many_watches_resume_and_a_listing_pages_with_exact_counts() -> Result<()> {
    const KEYS: usize = 100_000;
    const WATCHES: usize = 1000;
    let cluster = Cluster::start(1, 1).await?;
    let mut kv = cluster.client(0).await?;
    fill(&mut kv, "key/", KEYS, 0).await?;

    let started = Instant::now();
    let resume = |n| {
        let mut kv = kv.clone();
        async move {
            let prefix = format!("key/{:05}", n * (KEYS / WATCHES / 10));
            let options = WatchOptions::new().with_prefix().with_start_revision(1);
            let mut stream = kv.watch(prefix.clone(), Some(options)).await?;
            let mut keys = Vec::new();
            while keys.len() < 10 {
                let response = stream.message().await?.context("the watch ended")?;
                keys.extend(
                    response
                        .events()
                        .iter()
                        .filter_map(|event| Some(event.kv()?.key().to_vec())),
                );
            }
            assert!(
                keys.into_iter()
                    .eq((0..10).map(|n| format!("{prefix}{n}").into_bytes()))
            );
            anyhow::Ok(())
        }
    };
    timeout(TIMEOUT, futures::future::try_join_all((0..WATCHES).map(resume))).await??;
    eprintln!("resuming {WATCHES} watches took {:?}", started.elapsed());

    let started = Instant::now();
    let mut from = b"key/".to_vec();
    let mut revision = 0;
    for listed in (0..KEYS).step_by(500) {
        let options = GetOptions::new()
            .with_range("key0")
            .with_limit(500)
            .with_revision(revision);
        let page = kv.get(from, Some(options)).await?;
        assert_eq!((page.count() as usize, page.kvs().len()), (KEYS - listed, 500));
        from = [page.kvs()[499].key(), b"\0"].concat();
        if revision == 0 {
            revision = page.header().context("no header")?.revision();
            kv.delete("key/099999", None).await?;
        }
    }
    eprintln!("listing {KEYS} keys took {:?}", started.elapsed());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_leases_expires_without_pauses() -> Result<()> {
    const LEASES: usize = 30_000;
    const TTL: Duration = Duration::from_secs(3);
    let cluster = Cluster::start(1, 1).await?;
    let kv = cluster.client(0).await?;
    let grant = |_| async { kv.clone().lease_grant(TTL.as_secs() as i64, None).await.map(drop) };
    futures::stream::iter(0..LEASES)
        .map(grant)
        .buffer_unordered(500)
        .try_collect::<()>()
        .await?;
    let granted = Instant::now();
    // At 2,000 leases per second, this would take 15 s.
    until(
        "all leases have expired",
        TTL + Duration::from_secs(5),
        || async { Ok(kv.clone().leases().await?.leases().is_empty().then_some(())) },
    )
    .await?;
    eprintln!(
        "the last lease expired {:?} late",
        granted.elapsed().saturating_sub(TTL)
    );
    Ok(())
}
