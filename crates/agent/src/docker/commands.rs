//! Runs probes, hooks and users' commands inside a container.
//!
//! While the engine does not respond, a probe or a hook waits instead of failing. That says nothing about the program, and the
//! driver's health reports the outage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bollard::container::LogOutput;
use bollard::models::{ExecConfig, HealthConfig};
use futures::StreamExt;
use proto::driver::Start;
use proto::v1::probe::Ask;
use proto::v1::{ExecAsk, Probe};
use tokio::time::{sleep, timeout};

use super::container::environment;
use super::engine::{EngineError, Input, Output};
use super::{DockerDriver, DockerState, RETRY_DELAY};
use crate::access::{CommandStreams, InstanceAccess, Sample, UserCommand, while_running};
use crate::command::{CommandSpec, MAX_STDOUT_BYTES, TAIL_BYTES, with_tail};
use crate::command_runner::{CommandRunner, OutputSink};
use crate::expand::expand_command;
use crate::shell::{self, MARKER};
use crate::variables::Environment;

/// The defaults of `HEALTHCHECK`.
const HEALTH_INTERVAL: Duration = Duration::from_secs(30);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
const HEALTH_RETRIES: u32 = 3;

/// The container of a running start.
#[derive(Clone)]
pub struct RunningContainer {
    shared: Arc<DockerState>,
    name: String,
    /// The ports on the host by name, and the port inside for each.
    ports: BTreeMap<String, u32>,
    container_ports: BTreeMap<u32, u32>,
    /// The driver's setting `data`.
    data: Option<String>,
    /// Whether commands are the image's own, in which the agent expands no variable.
    is_verbatim: bool,
}

/// Kills a command that has not been seen to exit.
struct Leftover {
    container: RunningContainer,
    /// `None` once it has exited.
    marker: Option<String>,
    /// Stays open until the kill, so that the command does not take a part of its input for all of it.
    input: Option<Input>,
    /// The other half of that connection. While its data is unread, the engine ends no command in the container.
    output: Option<Output>,
}

impl Leftover {
    fn new(container: &RunningContainer, marker: &str) -> Leftover {
        Leftover {
            container: container.clone(),
            marker: Some(marker.to_owned()),
            input: None,
            output: None,
        }
    }
}

impl Drop for Leftover {
    fn drop(&mut self) {
        if let Some(marker) = self.marker.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let container = self.container.clone();
            let input = self.input.take();
            let output = futures::stream::iter(self.output.take()).flatten();
            runtime.spawn(async move {
                while_running(container.kill(&marker), output.count()).await;
                drop(input);
            });
        }
    }
}

impl DockerDriver {
    /// Returns the container of a start that has been launched.
    pub(crate) fn container(&self, start: Start) -> Option<RunningContainer> {
        let slot = self.slots.lock().get(&(start.space, start.instance))?.clone();
        let record = slot.record.borrow();
        (record.number == start.number).then(|| RunningContainer {
            shared: self.shared.clone(),
            name: self.shared.host.name(&record),
            ports: record.ports.clone(),
            container_ports: record.container_ports.clone(),
            data: Some(record.container_data.clone()).filter(|path| !path.is_empty()),
            is_verbatim: false,
        })
    }
}

impl RunningContainer {
    /// Returns the image's `HEALTHCHECK` as a probe, with the runner for it. Waits for the engine.
    pub async fn health_check(mut self) -> Option<(Probe, Arc<dyn CommandRunner>)> {
        let config = loop {
            match self.shared.engine.inspect(&self.name).await {
                Ok(Some(container)) => break container.config?,
                // If the container is gone, this task is about to be cancelled.
                _ => sleep(RETRY_DELAY).await,
            }
        };
        self.is_verbatim = true;
        Some((health_probe(config.healthcheck?, config.shell)?, Arc::new(self)))
    }

    fn inside(&self, variables: &Environment) -> Environment {
        let data = self.data.as_ref();
        environment(
            variables,
            &self.ports,
            &self.container_ports,
            data,
            &self.shared.host,
        )
    }

    /// Kills the commands whose marker starts with `prefix`. Waits for the engine.
    async fn kill(&self, prefix: &str) {
        let script = ["/bin/sh".to_owned(), "-c".to_owned(), shell::kill(prefix)];
        loop {
            let config = exec_config(script.to_vec(), &Environment::new(), "driver");
            match self.exec(config, &mut |_, _| {}).await {
                Err(EngineError::Unreachable(_)) => sleep(RETRY_DELAY).await,
                // The container has stopped, or its image has no shell.
                _ => return,
            }
        }
    }

    /// Runs a command without input, and returns its exit status. `on_output` also learns whether that is standard error.
    async fn exec(
        &self,
        config: ExecConfig,
        on_output: &mut (dyn FnMut(&[u8], bool) + Send),
    ) -> Result<i32, EngineError> {
        let engine = &self.shared.engine;
        let mut exec = engine.exec(&self.name, config).await?;
        while let Some(Ok(output)) = exec.output.next().await {
            on_output(output.as_ref(), matches!(output, LogOutput::StdErr { .. }));
        }
        engine.exit_status(&exec.id).await
    }
}

fn exec_config(command: Vec<String>, environment: &Environment, marker: &str) -> ExecConfig {
    let variables = environment.iter().map(|(name, value)| format!("{name}={value}"));
    ExecConfig {
        cmd: Some(command),
        env: Some(variables.chain([format!("{MARKER}={marker}")]).collect()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        ..ExecConfig::default()
    }
}

fn health_probe(check: HealthConfig, shell: Option<Vec<String>>) -> Option<Probe> {
    let test = check.test?;
    let command = match test.split_first()? {
        (kind, command) if kind == "CMD" => command.to_vec(),
        (kind, line) if kind == "CMD-SHELL" => {
            let shell = shell.filter(|shell| !shell.is_empty());
            [
                &shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]),
                line,
            ]
            .concat()
        }
        _ => return None,
    };
    let millis = |nanos: Option<i64>, default: Duration| {
        let given = nanos
            .and_then(|nanos| u64::try_from(nanos).ok())
            .filter(|nanos| *nanos > 0);
        given.map_or(default, Duration::from_nanos).as_millis() as u64
    };
    let retries = check.retries.and_then(|retries| u32::try_from(retries).ok());
    Some(Probe {
        ask: Some(Ask::Exec(ExecAsk { command })),
        period_ms: millis(check.interval, HEALTH_INTERVAL),
        timeout_ms: millis(check.timeout, HEALTH_TIMEOUT),
        failures: retries.filter(|retries| *retries > 0).unwrap_or(HEALTH_RETRIES),
        ..Probe::default()
    })
}

#[async_trait]
impl CommandRunner for RunningContainer {
    async fn run(&self, spec: CommandSpec<'_>, on_output: OutputSink<'_>) -> Result<Vec<u8>, String> {
        static COMMANDS: AtomicU64 = AtomicU64::new(0);
        let variables = self.inside(spec.environment);
        let command = if self.is_verbatim {
            spec.command.to_vec()
        } else {
            expand_command(spec.command, &variables)
        };
        loop {
            // A late kill must not hit the next command with this tag.
            let marker = format!("{}.{}.", spec.tag, COMMANDS.fetch_add(1, Ordering::Relaxed));
            let mut leftover = Leftover::new(self, &marker);
            let mut stdout = Vec::new();
            let mut tail = Vec::new();
            let mut record = |data: &[u8], is_stderr: bool| {
                on_output(data);
                if !is_stderr {
                    stdout.extend(data.iter().take(MAX_STDOUT_BYTES - stdout.len()));
                }
                tail.extend(data);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            };
            let config = exec_config(command.clone(), &variables, &marker);
            let exited = timeout(spec.limit, self.exec(config, &mut record)).await;
            leftover
                .marker
                .take_if(|_| matches!(exited, Ok(Ok(_) | Err(EngineError::Rejected(_)))));
            let reason = match exited {
                Ok(Ok(0)) => return Ok(stdout),
                Ok(Ok(status)) => format!("exit status: {status}"),
                Ok(Err(EngineError::Rejected(reason))) => reason,
                // An engine that hangs looks the same, unless it responds to something else.
                Err(_) if self.shared.engine.ping().await.is_ok() => {
                    format!("timed out after {:?}", spec.limit)
                }
                Ok(Err(EngineError::Unreachable(_))) | Err(_) => {
                    sleep(RETRY_DELAY).await;
                    self.kill(&marker).await;
                    leftover.marker = None;
                    continue;
                }
            };
            return Err(with_tail(reason, &tail));
        }
    }

    async fn kill_tagged(&self, tag: u64) {
        self.kill(&format!("{tag}.")).await;
    }
}

#[async_trait]
impl InstanceAccess for DockerDriver {
    async fn run_command(&self, command: UserCommand, streams: CommandStreams) -> Result<i32, String> {
        let container = self
            .container(command.start)
            .ok_or("the instance is not running")?;
        let engine = &self.shared.engine;
        let marker = format!("user.{}.", command.id);
        let CommandStreams {
            stdin,
            outputs,
            terminal,
        } = streams;
        let size = terminal.as_ref().map(|sizes| *sizes.borrow());
        let config = ExecConfig {
            attach_stdin: Some(true),
            tty: Some(terminal.is_some()),
            console_size: size.map(|size| vec![size.rows as usize, size.columns as usize]),
            ..exec_config(
                command.arguments,
                &container.inside(&command.environment),
                &marker,
            )
        };
        let mut leftover = Leftover::new(&container, &marker);
        let exec = engine
            .exec(&container.name, config)
            .await
            .map_err(|error| error.to_string())?;
        let stream = leftover.output.insert(exec.output);
        let forward = async {
            while let Some(Ok(output)) = stream.next().await {
                outputs
                    .send(
                        output.as_ref().to_vec(),
                        matches!(output, LogOutput::StdErr { .. }),
                    )
                    .await;
            }
        };
        let follow_size = async {
            let Some(mut sizes) = terminal else { return };
            // Older engines ignore the initial size.
            sizes.mark_changed();
            while sizes.changed().await.is_ok() {
                let size = *sizes.borrow_and_update();
                // The command then keeps its size.
                let _ = engine.resize(&exec.id, size).await;
            }
        };
        while_running(
            forward,
            futures::future::join(stdin.copy_to(leftover.input.insert(exec.input)), follow_size),
        )
        .await;
        let status = engine
            .exit_status(&exec.id)
            .await
            .map_err(|error| error.to_string())?;
        leftover.marker = None;
        Ok(status)
    }

    async fn sample(&self, start: Start) -> Option<Sample> {
        let stats = self
            .shared
            .engine
            .stats(&self.container(start)?.name)
            .await
            .ok()??;
        let memory = stats.memory_stats?;
        let details = memory.stats.unwrap_or_default();
        let reclaimable = details
            .get("total_inactive_file")
            .or(details.get("inactive_file"));
        Some(Sample {
            cpu: Duration::from_nanos(stats.cpu_stats?.cpu_usage?.total_usage?),
            memory_bytes: memory.usage?.saturating_sub(reclaimable.copied().unwrap_or(0)),
        })
    }
}
