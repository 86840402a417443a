//! A real S3 server, `s3s-fs`, with one bucket, behind a proxy that injects faults.

mod mock;
mod proxy;

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Result;

use crate::cluster::free_port;
use crate::tool::tool;
use crate::{Cluster, until};
pub use mock::{Cloud, MockBucket};
pub use proxy::{Fault, Proxy};

/// The access key id.
pub const KEY_ID: &str = "controllers";
/// The secret access key. Tests check that it appears in no log or output.
pub const SECRET: &str = "a-secret-that-must-not-leak";

/// A running server. Dropping it stops the server and deletes its objects.
pub struct Bucket {
    /// The proxy that all requests pass through.
    pub proxy: Proxy,
    server: Child,
    _dir: tempfile::TempDir,
}

impl Bucket {
    /// Starts a server on a free port and waits until it accepts connections.
    pub async fn start() -> Result<Bucket> {
        let dir = tempfile::tempdir()?;
        std::fs::create_dir(dir.path().join("bucket"))?;
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()?));
        let server = Command::new(tool("s3s-fs")?)
            .args(["--host", "127.0.0.1", "--port", &address.port().to_string()])
            .args(["--access-key", KEY_ID, "--secret-key", SECRET])
            .arg(dir.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let bucket = Bucket {
            proxy: Proxy::start(address)?,
            server,
            _dir: dir,
        };
        until("the S3 server listens", Duration::from_secs(20), || async {
            Ok(Some(TcpStream::connect(address)?))
        })
        .await?;
        Ok(bucket)
    }

    /// The setting that makes this bucket the snapshot repository.
    pub fn setting(&self) -> &'static str {
        "snapshots.repository=s3://bucket/backup"
    }

    /// The `AWS_*` environment variables for this bucket. `secret` may be deliberately wrong.
    pub fn env_vars(&self, secret: &str) -> Vec<(&'static str, String)> {
        let address: SocketAddr = self.proxy.address;
        vec![
            ("AWS_ENDPOINT", format!("http://{address}")),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", secret.to_owned()),
        ]
    }

    /// Starts three controllers that use this bucket as their snapshot repository.
    pub async fn cluster(&self, partitions: u32, secret: &str) -> Result<Cluster> {
        Cluster::start_with(&[self.setting()], self.env_vars(secret), partitions).await
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
