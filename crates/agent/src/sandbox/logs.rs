//! Copies a sandbox's output to the instance's log, where it outlives the sandbox and joins the output of hooks.
//!
//! The file `log.cursor` holds `START CURSOR`, so that a restarted agent continues where the last one stopped.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::StreamExt;
use proto::driver::LogsRequest;
use tokio::time::sleep;
use tonic::{Code, Request, Status};

use super::{RETRY_DELAY, Sandbox};
use crate::exec::{LogRotation, log};

const CURSOR: &str = "log.cursor";
/// Maximum number of chunks that are written at once.
const BATCH_CHUNKS: usize = 256;

impl Sandbox {
    /// Appends the output to the log in `home`, until the driver has no more.
    pub async fn follow_logs(self: Arc<Self>, home: PathBuf, rotation: LogRotation) {
        loop {
            match self.copy_logs(&home, rotation).await {
                Err(status) if status.code() == Code::NotFound => return,
                Err(status) => tracing::debug!(error = status.message(), "cannot copy a sandbox's output"),
                Ok(()) => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn copy_logs(&self, home: &Path, rotation: LogRotation) -> Result<(), Status> {
        let prefix = format!("{} ", self.start.unwrap_or_default().number);
        let path = home.join(CURSOR);
        let stored = self
            .on_host(move || fs::read_to_string(path))
            .await
            .unwrap_or_default();
        let cursor = stored
            .strip_prefix(&prefix)
            .and_then(|cursor| cursor.parse().ok());
        let request = LogsRequest {
            call: self.call.clone(),
            start: self.start,
            cursor: cursor.unwrap_or(0),
        };
        let chunks = self.driver.logs(Request::new(request)).await?.into_inner();
        let mut batches = chunks.ready_chunks(BATCH_CHUNKS);
        while let Some(batch) = batches.next().await {
            let chunks = || batch.iter().flatten();
            if let Some(last) = chunks().last() {
                let data: Vec<u8> = chunks().flat_map(|chunk| chunk.data.iter().copied()).collect();
                let home = home.to_owned();
                let cursor = format!("{prefix}{}", last.cursor);
                let append = move || {
                    fs::create_dir_all(&home)?;
                    log::open(&home)?.write_all(&data)?;
                    fs::write(home.join(CURSOR), cursor)?;
                    rotation.rotate(&home)
                };
                self.on_host(append).await.map_err(Status::internal)?;
            }
            batch.into_iter().try_for_each(|chunk| chunk.map(drop))?;
        }
        Ok(())
    }
}
