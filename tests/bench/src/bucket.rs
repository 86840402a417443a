//! A real S3 server on this machine.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::Context;
use tokio::process::{Child, Command};

use crate::system::Setup;
use crate::{Options, ports};

const KEY: &str = "bench";

/// A running S3 server. Dropping it kills the process and deletes its data.
pub struct Bucket {
    server: Child,
    dir: PathBuf,
    port: u16,
}

impl Bucket {
    /// Starts an empty server.
    pub async fn start(options: &Options) -> anyhow::Result<Bucket> {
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
        let bucket = Bucket {
            server,
            dir,
            port: server_port,
        };
        ports::wait_listening("the S3 server", server_port).await?;
        Ok(bucket)
    }

    /// Creates the bucket `name` and configures `setup` to store snapshots in it.
    pub fn configure(&self, setup: &mut Setup, name: &str) -> anyhow::Result<()> {
        // The server treats each directory as a bucket.
        std::fs::create_dir(self.dir.join(name)).with_context(|| format!("create bucket {name}"))?;
        configure(setup, name, self.port);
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

/// Configures `setup` to store snapshots in the bucket `name` of the server at `port`.
pub fn configure(setup: &mut Setup, name: &str, port: u16) {
    setup
        .settings
        .push(format!("snapshots.repository=s3://{name}/holdfast"));
    // The log archive would take sets by itself. A later setting can turn it on.
    setup.settings.insert(0, "snapshots.archive=false".to_owned());
    setup.variables = vec![
        ("AWS_ENDPOINT", format!("http://127.0.0.1:{port}")),
        ("AWS_REGION", "here".to_string()),
        ("AWS_ACCESS_KEY_ID", KEY.to_string()),
        ("AWS_SECRET_ACCESS_KEY", KEY.to_string()),
    ];
}
