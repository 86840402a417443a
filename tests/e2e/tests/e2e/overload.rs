//! An overloaded partition sheds excess writes while still renewing its leases.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::Cluster;
use etcd_client::{Client, Error};
use futures::future::try_join_all;
use tokio::time::{Instant, interval, sleep, timeout};
use tonic::Code;

/// Concurrent writers, each with one put in flight. This far exceeds the configured queue limit.
const WRITERS: usize = 64;
/// How long a writer backs off after a rejection, as the server requests.
const BACKOFF: Duration = Duration::from_millis(50);
/// The TTL of the lease.
const TTL: Duration = Duration::from_secs(4);
/// Longer than the TTL, so that the lease survives only if it is renewed.
const OVERLOAD_DURATION: Duration = Duration::from_secs(5);

/// Puts until `end` and returns the number of rejections. Any other error fails the test.
async fn write(mut client: Client, end: Instant) -> Result<usize> {
    let mut rejected = 0;
    while Instant::now() < end {
        match client.put("crowd", "", None).await {
            Ok(_) => {}
            Err(Error::GRpcStatus(status)) => {
                let actual = (status.code(), status.message());
                let expected = (Code::ResourceExhausted, "etcdserver: too many requests");
                ensure!(actual == expected, "{status:?}");
                rejected += 1;
                sleep(BACKOFF).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(rejected)
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_is_renewed_while_puts_are_rejected() -> Result<()> {
    let cluster = Cluster::start_single(&["limits.partition_queue=4"], 1).await?;
    let mut client = cluster.client(0).await?;
    let lease = client.lease_grant(TTL.as_secs() as i64, None).await?.id();
    let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;

    let end = Instant::now() + OVERLOAD_DURATION;
    let writers: Vec<_> = (0..WRITERS)
        .map(|_| tokio::spawn(write(client.clone(), end)))
        .collect();
    let mut beats = interval(TTL / 20);
    while Instant::now() < end {
        beats.tick().await;
        keeper.keep_alive().await?;
        let response = timeout(TTL / 2, responses.message()).await;
        let response = response
            .context("no response in time")??
            .context("the stream ended")?;
        ensure!(response.ttl() > 0, "the lease has expired");
    }
    let rejected: usize = try_join_all(writers).await?.into_iter().sum::<Result<_>>()?;
    ensure!(rejected > WRITERS, "only {rejected} puts were rejected");
    Ok(())
}
