//! A local S3 server, optionally behind a proxy that adds latency to each request.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::system::Setup;
use crate::{Options, ports};

/// Size of the proxy's copy buffer.
const BUFFER_BYTES: usize = 64 * 1024;
const KEY: &str = "bench";

/// A running S3 server. Dropping it kills the process and deletes its data.
pub struct Bucket {
    server: Child,
    /// The delaying proxy, which runs until it is dropped.
    proxy: JoinSet<()>,
    dir: PathBuf,
    port: u16,
}

impl Bucket {
    /// Starts an empty server that delays each request by `delay`.
    pub async fn start(options: &Options, delay: Duration) -> anyhow::Result<Bucket> {
        let dir = options
            .data_dir
            .join(format!("bench-{}-bucket", std::process::id()));
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        let server_port = ports::free().await?;
        let server = Command::new(&options.s3)
            .args(["--host", "127.0.0.1", "--port", &server_port.to_string()])
            .args(["--access-key", KEY, "--secret-key", KEY])
            .arg(&dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start {} (make deps-test installs it)", options.s3.display()))?;
        let mut bucket = Bucket {
            server,
            proxy: JoinSet::new(),
            dir,
            port: server_port,
        };
        ports::wait_listening("the S3 server", server_port).await?;
        if !delay.is_zero() {
            let listener = TcpListener::bind("127.0.0.1:0").await.context("listen")?;
            bucket.port = listener.local_addr().context("listen")?.port();
            bucket.proxy.spawn(run_proxy(listener, server_port, delay));
        }
        Ok(bucket)
    }

    /// Creates the bucket `name` and configures `setup` to store snapshots in it.
    pub fn configure(&self, setup: &mut Setup, name: &str) -> anyhow::Result<()> {
        // The server treats each directory as a bucket.
        std::fs::create_dir(self.dir.join(name)).with_context(|| format!("create bucket {name}"))?;
        setup
            .settings
            .push(format!("snapshots.repository=s3://{name}/holdfast"));
        setup.variables = vec![
            ("AWS_ENDPOINT", format!("http://127.0.0.1:{}", self.port)),
            ("AWS_REGION", "here".to_string()),
            ("AWS_ACCESS_KEY_ID", KEY.to_string()),
            ("AWS_SECRET_ACCESS_KEY", KEY.to_string()),
        ];
        Ok(())
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.server.start_kill();
        if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            crate::progress(format!("cannot remove {}: {error}", self.dir.display()));
        }
    }
}

async fn run_proxy(listener: TcpListener, port: u16, delay: Duration) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(proxy_connection(client, port, delay));
        // Reap finished connections.
        while connections.try_join_next().is_some() {}
    }
}

/// Proxies one connection. HTTP/1.1 has one request in flight at a time, so the first client data after a
/// response starts a new request and is delayed.
async fn proxy_connection(mut client: TcpStream, port: u16, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut client_read, mut client_write) = client.split();
    let (mut responses, mut server_write) = server.split();
    let responded = AtomicBool::new(true);
    let requests = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Some(length) = read(&mut client_read, &mut buffer).await? {
            if responded.swap(false, Ordering::Relaxed) {
                tokio::time::sleep(delay).await;
            }
            server_write.write_all(&buffer[..length]).await?;
        }
        server_write.shutdown().await
    };
    let responses = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Some(length) = read(&mut responses, &mut buffer).await? {
            responded.store(true, Ordering::Relaxed);
            client_write.write_all(&buffer[..length]).await?;
        }
        client_write.shutdown().await
    };
    tokio::try_join!(requests, responses).map(drop)
}

/// Returns the number of bytes read, or `None` at end of stream.
async fn read(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> io::Result<Option<usize>> {
    let length = from.read(buffer).await?;
    Ok((length > 0).then_some(length))
}
