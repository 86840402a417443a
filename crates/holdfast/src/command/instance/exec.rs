//! `holdfast instance exec`: runs a command in an instance, and connects it to this process's standard streams.

use std::io::{self, IsTerminal, Read, Write};

use futures::{SinkExt, Stream, StreamExt};
use holdfast_client::{ServiceName, v1};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::SignalKind;

use crate::command::Session;
use crate::command::service::names::{InstanceRef, list_hint};
use crate::command::service::show::find;
use crate::command::signals::{Signals, listen};
use crate::failure::{Failure, Result};

/// Maximum size of one message with standard input.
const CHUNK_BYTES: usize = 32 * 1024;

#[derive(clap::Args, Debug)]
pub struct Exec {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Instance ID or name [default: a running one, preferably ready]
    instance: Option<InstanceRef>,
    /// Select an instance with this role, such as primary
    #[arg(long, conflicts_with = "instance")]
    role: Option<String>,
    /// Select an instance of this component
    #[arg(long, value_name = "NAME", conflicts_with = "instance")]
    component: Option<String>,
    /// Select an instance of this shard
    #[arg(long, conflicts_with = "instance")]
    shard: Option<u32>,
    /// Pass standard input to the command
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Give the command a terminal; implies --stdin
    #[arg(short, long)]
    tty: bool,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Exec {
    fn select(&self, instances: &[v1::Instance]) -> Result<u64> {
        use v1::InstanceState::{InstanceDraining, InstanceNotReady, InstanceReady, InstanceStarting};
        let service = &self.service;
        if let Some(instance) = &self.instance {
            return Ok(instance.select(service, instances)?.id);
        }
        let selected: Vec<&v1::Instance> = instances
            .iter()
            .filter(|instance| {
                matches!(
                    instance.state(),
                    InstanceStarting | InstanceReady | InstanceNotReady | InstanceDraining
                )
            })
            .filter(|instance| self.role.as_ref().is_none_or(|role| *role == instance.role))
            .filter(|instance| {
                self.component
                    .as_ref()
                    .is_none_or(|name| *name == instance.component)
            })
            .filter(|instance| self.shard.is_none_or(|shard| shard == instance.shard))
            .collect();
        let Some(best) = selected
            .iter()
            .min_by_key(|instance| (instance.state() != InstanceReady, instance.id))
        else {
            let role = self
                .role
                .as_ref()
                .map(|role| format!(" with role {role}"))
                .unwrap_or_default();
            return Err(
                Failure::failed(format!("service {service} has no such running instance{role}"))
                    .with_hint(list_hint(service)),
            );
        };
        if selected
            .iter()
            .any(|other| (&other.component, other.shard) != (&best.component, best.shard))
        {
            return Err(Failure::usage(format!(
                "service {service} has such instances in several components or shards"
            ))
            .with_hint("name an instance, or add --component or --shard"));
        }
        Ok(best.id)
    }
}

/// Keeps the user's terminal in raw mode, so that keys such as Ctrl-C reach the command.
struct RawMode(Termios);

impl RawMode {
    /// Returns `None` if standard input is no terminal.
    fn enter() -> Option<RawMode> {
        let original = tcgetattr(io::stdin()).ok()?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).ok()?;
        Some(RawMode(original))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

fn terminal_size() -> v1::TerminalSize {
    let size = tcgetwinsize(io::stdin())
        .or_else(|_| tcgetwinsize(io::stdout()))
        .ok();
    let size = size.filter(|size| size.ws_col > 0);
    let (columns, rows) = size.map_or((80, 24), |size| (size.ws_col.into(), size.ws_row.into()));
    v1::TerminalSize { columns, rows }
}

/// Reads standard input on a thread that nothing waits for, because a read cannot be cancelled.
fn read_stdin(has_terminal: bool) -> Result<impl Stream<Item = v1::ExecInput>> {
    let (mut sender, receiver) = futures::channel::mpsc::channel(1);
    let reading = std::thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(move || {
            let mut send = |stdin: &[u8]| {
                let input = v1::ExecInput {
                    stdin: stdin.to_vec(),
                    ..v1::ExecInput::default()
                };
                futures::executor::block_on(sender.send(input)).is_ok()
            };
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(length @ 1..) = io::stdin().read(&mut buffer)
                && send(&buffer[..length])
            {}
            if has_terminal && !io::stdin().is_terminal() {
                // A terminal has no end, only the key that stands for it.
                send(b"\x04");
            }
        });
    reading.map_err(|error| Failure::failed(format!("cannot read standard input: {error}")))?;
    Ok(receiver)
}

/// Runs the command.
pub async fn run(session: &Session, args: Exec) -> Result {
    let instance = args.select(&find(session, &args.service).await?.instances)?;
    let mut inputs = if args.stdin || args.tty {
        read_stdin(args.tty)?.boxed()
    } else {
        futures::stream::empty().boxed()
    };
    if args.tty {
        let resizes = futures::stream::unfold(listen(SignalKind::window_change())?, |mut signal| async {
            signal.recv().await?;
            Some((
                v1::ExecInput {
                    resize: Some(terminal_size()),
                    ..v1::ExecInput::default()
                },
                signal,
            ))
        });
        inputs = futures::stream::select(inputs, resizes).boxed();
    }
    let start = v1::ExecStart {
        namespace: args.service.namespace,
        name: args.service.name,
        instance,
        command: Some(v1::ExecCommand {
            arguments: args.command,
            terminal: args.tty.then(terminal_size),
            terminal_type: std::env::var("TERM").unwrap_or_default(),
        }),
    };
    let mut outputs = session.call(session.cluster.exec(start, inputs)).await?;
    let mut signals = Signals::new()?;
    let _raw_mode = args.tty.then(RawMode::enter);
    loop {
        let output = tokio::select! {
            output = outputs.next() => output?,
            signal = signals.next() => return Err(Failure::failed(format!("received {signal}; the command is being killed"))),
        };
        let output =
            output.ok_or_else(|| Failure::unavailable("the connection to the instance's host was lost"))?;
        let mut stdout = io::stdout();
        let written = stdout.write_all(&output.stdout).and_then(|()| stdout.flush());
        let written = written.and_then(|()| io::stderr().write_all(&output.stderr));
        written.map_err(|error| Failure::failed(format!("cannot write the command's output: {error}")))?;
        match output.exit_status {
            Some(0) => return Ok(()),
            Some(status) => return Err(Failure::failed("").with_exit_status(status)),
            None if !output.error.is_empty() => return Err(Failure::failed(output.error)),
            None => {}
        }
    }
}
