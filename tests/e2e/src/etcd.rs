//! A real etcd server to compare against, and etcd clients for it and for Holdfast.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use etcd_client::{Client, ConnectOptions};
use futures::{StreamExt, TryStreamExt};

use crate::cluster::free_port;
use crate::until;

/// The number of requests that [`put_all`] keeps in flight.
const CONCURRENT_PUTS: usize = 32;

fn options() -> ConnectOptions {
    ConnectOptions::new().with_timeout(Duration::from_secs(20))
}

/// Connects to one endpoint.
pub async fn connect(endpoint: &str) -> Result<Client> {
    Client::connect([endpoint], Some(options()))
        .await
        .with_context(|| format!("failed to connect to {endpoint}"))
}

/// Connects a client whose streams end when there is no leader. Its calls have no deadline, because the
/// streams are long-lived.
pub async fn connect_requiring_leader(endpoint: &str) -> Result<Client> {
    Client::connect([endpoint], Some(ConnectOptions::new().with_require_leader(true)))
        .await
        .with_context(|| format!("failed to connect to {endpoint}"))
}

/// Puts small keys and values in any order. Concurrent puts share log entries and fsyncs.
pub async fn put_all(client: &Client, pairs: impl Iterator<Item = (String, Vec<u8>)>) -> Result<()> {
    let put = |(key, value)| async move { client.kv_client().put(key, value, None).await.map(drop) };
    let puts = futures::stream::iter(pairs).map(put);
    Ok(puts.buffer_unordered(CONCURRENT_PUTS).try_collect().await?)
}

/// Compacts the history up to `revision`. A retry succeeds even if an earlier attempt was applied.
pub async fn compact(client: &mut Client, revision: i64) -> Result<()> {
    match client.compact(revision, None).await {
        Err(error) if !error.to_string().contains("has been compacted") => Err(error.into()),
        _ => Ok(()),
    }
}

/// A single-node etcd from Debian's package, killed when dropped.
pub struct Etcd {
    /// `127.0.0.1:port` for clients.
    pub endpoint: String,
    child: Child,
    _dir: tempfile::TempDir,
}

impl Etcd {
    /// Starts etcd on free ports and waits until it serves requests.
    pub async fn start() -> Result<Etcd> {
        let dir = tempfile::tempdir()?;
        let ports = [free_port()?, free_port()?];
        let client = format!("http://127.0.0.1:{}", ports[0]);
        let peer = format!("http://127.0.0.1:{}", ports[1]);
        let child = Command::new("etcd")
            .args(["--name", "reference", "--data-dir"])
            .arg(dir.path().join("data"))
            .args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ])
            .args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ])
            .args(["--initial-cluster", &format!("reference={peer}")])
            // The same limit as Holdfast's.
            .args(["--max-txn-ops", "1000"])
            // Its data is never reopened, and a slow fsync would fail its health check, which allows 1 s.
            .env("ETCD_UNSAFE_NO_FSYNC", "true")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("cannot start etcd: install Debian's etcd-server (scripts/install-deps.sh does)")?;
        let endpoint = format!("127.0.0.1:{}", ports[0]);
        let etcd = Etcd {
            endpoint: endpoint.clone(),
            child,
            _dir: dir,
        };
        until("etcd serves requests", Duration::from_secs(20), || async {
            let mut client = connect(&endpoint).await?;
            client.get("probe", None).await?;
            Ok(Some(()))
        })
        .await?;
        Ok(etcd)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
