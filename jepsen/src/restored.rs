//! Restores a second cluster from the repository of the cluster under test. It has one controller, runs in
//! the clients' network namespace and gets no faults.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result};
use async_trait::async_trait;
use parking_lot::Mutex;
use testkit::launch::{Process, Serve};
use workload::snapshots::{ClusterRestorer, RestorePoint};

use crate::controller::CLIENT_PORT;
use crate::security::{self, Security};
use crate::system;

/// Data directory of the restored cluster, on tmpfs.
const DATA_DIR: &str = "/run/restored";

/// Seconds after which `holdfast restore` is killed.
const RESTORE_TIMEOUT_S: &str = "60";
/// The host of the restored controller.
const HOST: &str = "127.0.0.1";

/// Restores and runs a cluster from a snapshot set.
pub struct RestoredCluster {
    /// The binary under test.
    pub binary: PathBuf,
    /// URL of the snapshot repository.
    pub url: String,
    /// File that receives the restored controller's output.
    pub log: PathBuf,
    /// Set if the restored cluster is secured like the original, whose users and roles it must then have.
    pub security: Option<Security>,
    /// The most recently started controller.
    pub process: Mutex<Option<Process>>,
}

#[async_trait]
impl ClusterRestorer for RestoredCluster {
    async fn restore_cluster(&self, point: RestorePoint) -> Result<String, String> {
        tokio::task::block_in_place(|| self.begin(point)).map_err(|error| format!("{error:#}"))
    }

    async fn stop_cluster(&self) {
        // If this fails, the process still dies with the run's PID namespace.
        let _ = tokio::task::block_in_place(|| self.kill());
    }
}

impl RestoredCluster {
    fn begin(&self, point: RestorePoint) -> Result<String> {
        self.kill()?;
        match std::fs::remove_dir_all(DATA_DIR) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error).context(DATA_DIR)?,
            _ => {}
        }
        let point = match point {
            RestorePoint::Set(set) => format!("--set={set}"),
            RestorePoint::Time(time_ms) => {
                let time = chrono::DateTime::from_timestamp_millis(time_ms as i64).context("invalid time")?;
                format!("--to={}", time.format("%FT%T%.3f"))
            }
        };
        let binary = self.binary.to_string_lossy();
        let mut restore = vec!["restore", "--from", &self.url, &point, "--data-dir", DATA_DIR];
        let mut variables = Vec::new();
        if let Some(security) = &self.security {
            restore.extend(["--keyring", security::KEYRING]);
            variables = security.controller("restored", HOST)?;
        }
        system::run(
            "timeout",
            &[&[RESTORE_TIMEOUT_S, &*binary], &restore[..]].concat(),
        )?;
        let endpoint = format!("{HOST}:{CLIENT_PORT}");
        let serve = Serve {
            binary: self.binary.clone(),
            data_dir: DATA_DIR.into(),
            client: endpoint.clone(),
            ..Serve::default()
        };
        let process = Process::start_logged(serve.command().envs(variables), &self.log);
        *self.process.lock() = Some(process.context("cannot start a restored cluster")?);
        Ok(endpoint)
    }

    fn kill(&self) -> Result<()> {
        let Some(mut previous) = self.process.lock().take() else {
            return Ok(());
        };
        previous
            .kill()
            .map(drop)
            .context("cannot kill a restored cluster")
    }
}
