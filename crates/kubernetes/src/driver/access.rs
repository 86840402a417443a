//! Runs users' commands in a Pod, and measures it.

use std::sync::Arc;
use std::time::Duration;

use agent::{CommandStreams, InstanceAccess, Sample, UserCommand, while_running};
use async_trait::async_trait;
use futures::SinkExt;
use futures::future::{OptionFuture, join};
use kube::api::{AttachParams, AttachedProcess, TerminalSize};
use proto::driver::Start;
use tokio::io::AsyncWrite;

use super::api::request;
use super::manifest::CONTAINER;
use super::script::{self, MARKER, ROOT};
use super::store::Store;
use super::{KubernetesDriver, exec};

/// Prints the counters of the container's cgroup, in version 2 or 1, as lines of a name and a value.
const COUNTERS: &str = "cd /sys/fs/cgroup && if [ -e cpu.stat ]; then cat cpu.stat memory.stat; echo memory $(cat memory.current); \
    else cat memory/memory.stat; echo usage_nsec $(cat cpuacct/cpuacct.usage); echo memory $(cat memory/memory.usage_in_bytes); fi";

/// Kills a command that has not been seen to exit.
struct Leftover {
    store: Arc<Store>,
    pod: String,
    marker: Option<String>,
    /// These stay open until the kill, so that the command does not take a part of its input for all of it.
    process: Option<AttachedProcess>,
    input: Option<Box<dyn AsyncWrite + Send + Unpin>>,
}

impl Drop for Leftover {
    fn drop(&mut self) {
        if let Some(marker) = self.marker.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let store = self.store.clone();
            let pod = self.pod.clone();
            let connection = (self.process.take(), self.input.take());
            runtime.spawn(async move {
                // The Pod may be gone.
                let _ = exec::run(&store, &pod, &script::kill(&marker), &[]).await;
                drop(connection);
            });
        }
    }
}

#[async_trait]
impl InstanceAccess for KubernetesDriver {
    async fn run_command(&self, command: UserCommand, streams: CommandStreams) -> Result<i32, String> {
        let describe = |status: tonic::Status| status.message().to_owned();
        let pod = self.store.running_pod(Some(command.start)).map_err(describe)?;
        let path = format!("{ROOT}/run/command-{}", command.id);
        let text = script::user_command(&command);
        let write = script::write_file(&path, text.len(), false);
        exec::run(&self.store, &pod, &write, text.as_bytes())
            .await
            .map_err(describe)?;

        let CommandStreams {
            stdin,
            outputs,
            terminal,
        } = streams;
        let marker = format!("user.{}.", command.id);
        let variable = format!("{MARKER}={marker}");
        let mut leftover = Leftover {
            store: self.store.clone(),
            pod: pod.clone(),
            marker: Some(marker),
            process: None,
            input: None,
        };
        let options = AttachParams::default().container(CONTAINER).stdin(true);
        let options = options.tty(terminal.is_some()).stderr(terminal.is_none());
        let start = || {
            self.store
                .pods
                .exec(&pod, ["env", &variable, "/bin/sh", &path], &options)
        };
        let started = request(&format!("run a command in Pod {pod}"), start).await;
        let process = leftover.process.insert(started.map_err(|error| error.message)?);
        let (Some(input), Some(stdout), Some(status)) =
            (process.stdin(), process.stdout(), process.take_status())
        else {
            return Err("the connection lacks a stream".to_owned());
        };
        let stderr = OptionFuture::from(process.stderr().map(|stderr| outputs.copy_from(stderr, true)));
        let resizing = terminal.zip(process.terminal_size());
        let follow_size = async {
            let Some((mut sizes, mut resize)) = resizing else {
                return;
            };
            sizes.mark_changed();
            while sizes.changed().await.is_ok() {
                let size = *sizes.borrow_and_update();
                let size = TerminalSize {
                    width: size.columns.try_into().unwrap_or(u16::MAX),
                    height: size.rows.try_into().unwrap_or(u16::MAX),
                };
                // The command then keeps its size.
                let _ = resize.send(size).await;
            }
        };
        let input = leftover.input.insert(Box::new(input));
        let run = async { tokio::join!(status, outputs.copy_from(stdout, false), stderr).0 };
        let status = exec::exit_status(while_running(run, join(stdin.copy_to(input), follow_size)).await)?;
        leftover.marker = None;
        Ok(status)
    }

    async fn sample(&self, start: Start) -> Option<Sample> {
        let pod = self.store.running_pod(Some(start)).ok()?;
        parse_counters(&exec::run(&self.store, &pod, COUNTERS, &[]).await.ok()?)
    }
}

fn parse_counters(text: &str) -> Option<Sample> {
    let value = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok())
    };
    let reclaimable = value("total_inactive_file").or(value("inactive_file"));
    Some(Sample {
        cpu: value("usage_usec")
            .map(Duration::from_micros)
            .or(value("usage_nsec").map(Duration::from_nanos))?,
        memory_bytes: value("memory")?.saturating_sub(reclaimable.unwrap_or(0)),
    })
}
