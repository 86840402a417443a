//! Connections that are too many, silent, or full of cancelled requests.

use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, until};

use crate::etcd_http::metric;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The node's limit on open files, and the number of connections in a flood.
const OPEN_FILES: usize = 256;
/// The HTTP/2 client preface and an empty SETTINGS frame.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn flood(address: &str, greeting: &[u8]) -> Result<Vec<TcpStream>> {
    let connect = |_| {
        let mut stream = TcpStream::connect(address)?;
        // The node may already have closed the connection.
        let _ = stream.write_all(greeting);
        Ok(stream)
    };
    (0..OPEN_FILES).map(connect).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_port_can_use_up_the_file_descriptors() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let node = &cluster.nodes[0];
    let arguments = [
        format!("--pid={}", cluster.pid(0)?),
        format!("--nofile={OPEN_FILES}"),
    ];
    ensure!(
        Command::new("prlimit")
            .args(arguments)
            .status()
            .context("cannot run prlimit")?
            .success()
    );
    let mut established = cluster.client(0).await?;
    established.put("before", "", None).await?;
    for (port, address, other) in [
        ("client", &node.client, &node.http),
        ("peer", &node.peer, &node.http),
        ("http", &node.http, &node.client),
    ] {
        let rejected = || {
            metric(
                other,
                &format!("holdfast_connections_rejected_total{{port=\"{port}\"}}"),
            )
        };
        for greeting in [&[], GREETING] {
            let before = rejected()?;
            let _held = flood(address, greeting)?;
            until("the port rejects connections", TIMEOUT, || async {
                Ok((rejected()? >= before + (OPEN_FILES / 2) as f64).then_some(()))
            })
            .await?;
            let open = metric(other, "process_open_fds")?;
            assert!(
                open < OPEN_FILES as f64 * 0.75,
                "{open} descriptors during a flood of port {port}"
            );
            established.put(port, "", None).await?;
            if greeting.is_empty() {
                // Silent connections give up their places to new clients.
                cluster.client(0).await?.put(port, "", None).await?;
                metric(&node.http, "process_open_fds")?;
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_survives_requests_that_time_out_during_a_pause() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let mut client = cluster.client(0).await?;
    let mut watch = client.watch("key", None).await?;
    watch.message().await?;
    cluster.signal(0, libc::SIGSTOP)?;
    let abandoned = (0..500).map(|_| {
        let mut client = client.clone();
        tokio::time::timeout(Duration::from_millis(500), async move {
            client.get("key", None).await
        })
    });
    futures::future::join_all(abandoned).await;
    // The next request times out too, which gives the client time to send its resets.
    assert!(
        tokio::time::timeout(Duration::from_millis(200), client.get("key", None))
            .await
            .is_err()
    );
    cluster.signal(0, libc::SIGCONT)?;
    client.put("key", "value", None).await?;
    let response = tokio::time::timeout(TIMEOUT, watch.message()).await??;
    assert_eq!(response.context("the watch ended")?.events().len(), 1);
    Ok(())
}
