//! Runs users' commands beside a process, and measures it.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use async_trait::async_trait;
use proto::driver::Start;
use proto::v1::TerminalSize;
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::sleep;

use super::record::StartRecord;
use super::{ExecDriver, spawn, table, user};
use crate::access::{CommandStreams, InstanceAccess, Sample, UserCommand, while_running};

/// Interval between checks whether a command's instance is still running.
const INSTANCE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Kills a process group when dropped.
struct Group(i32);

impl Drop for Group {
    fn drop(&mut self) {
        table::signal_group(self.0, Signal::KILL);
    }
}

impl ExecDriver {
    async fn running(&self, start: Start) -> Option<StartRecord> {
        let found = self.run(move |shared| shared.slot((start.space, start.instance)).lock().record.clone());
        let record = found.await.ok()?;
        (record.is_running() && record.number == start.number).then_some(record)
    }
}

#[async_trait]
impl InstanceAccess for ExecDriver {
    async fn run_command(&self, command: UserCommand, streams: CommandStreams) -> Result<i32, String> {
        let record = self
            .running(command.start)
            .await
            .ok_or("the instance is not running")?;
        let program = &command.arguments[0];
        let mut process = Command::new(program);
        process
            .args(&command.arguments[1..])
            .current_dir(&command.directory);
        process.env_clear().envs(&command.environment);
        // With the instance's tag, what the command leaves behind ends with the instance.
        spawn::mark(
            process.as_std_mut(),
            record.marker().tag(&self.shared.owner),
            None,
            Vec::new(),
        );
        if let Some(user) = user::lookup(user::or_default(&command.user))? {
            user.apply(process.as_std_mut());
        }
        let run = async {
            match streams.terminal.clone() {
                Some(sizes) => run_in_terminal(process, streams, sizes).await,
                None => run_with_pipes(process, streams).await,
            }
        };
        // A shell ignores SIGTERM, and would delay the instance's stop by its whole grace period.
        let instance_ended = async {
            while table::get(record.pid)
                .is_some_and(|stat| stat.start_time == record.start_time && !stat.is_zombie)
            {
                sleep(INSTANCE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            status = run => {
                let status = status.map_err(|error| format!("cannot run {program:?}: {error}"))?;
                Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
            }
            () = instance_ended => Err("the instance has stopped".to_owned()),
        }
    }

    async fn sample(&self, start: Start) -> Option<Sample> {
        let record = self.running(start).await?;
        let sample = self.run(move |shared| {
            let pids = record.processes(&shared.owner, &shared.boot_id);
            Sample {
                cpu: pids.iter().filter_map(|pid| table::cpu_time(*pid)).sum(),
                memory_bytes: pids.iter().filter_map(|pid| table::memory_bytes(*pid)).sum(),
            }
        });
        sample.await.ok()
    }
}

/// Waits for the command, and then kills the rest of its group, which could keep its output open.
async fn wait(mut child: Child, group: Group) -> io::Result<ExitStatus> {
    let status = child.wait().await;
    drop(group);
    status
}

fn start(mut process: Command) -> io::Result<(Child, Group)> {
    let child = process.spawn()?;
    let group = Group(child.id().map_or(0, |pid| pid as i32));
    Ok((child, group))
}

async fn run_with_pipes(mut process: Command, streams: CommandStreams) -> io::Result<ExitStatus> {
    process.process_group(0);
    process
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let (mut child, group) = start(process)?;
    let (Some(stdin), Some(stdout), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(io::Error::other("it has no pipes"));
    };
    let outputs = &streams.outputs;
    let run = async {
        tokio::join!(
            wait(child, group),
            outputs.copy_from(stdout, false),
            outputs.copy_from(stderr, true)
        )
        .0
    };
    while_running(run, streams.stdin.copy_to(stdin)).await
}

#[expect(unsafe_code, reason = "only the child can make a terminal its own")]
async fn run_in_terminal(
    mut process: Command,
    streams: CommandStreams,
    mut sizes: watch::Receiver<TerminalSize>,
) -> io::Result<ExitStatus> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let outer = openpt(flags)?;
    grantpt(&outer)?;
    unlockpt(&outer)?;
    resize(&outer, *sizes.borrow_and_update());
    let inner = ioctl_tiocgptpeer(&outer, flags)?;
    process
        .stdin(inner.try_clone()?)
        .stdout(inner.try_clone()?)
        .stderr(inner);
    let take_terminal = || {
        rustix::process::setsid()?;
        // SAFETY: the child's standard input is open.
        Ok(rustix::process::ioctl_tiocsctty(unsafe {
            std::os::fd::BorrowedFd::borrow_raw(0)
        })?)
    };
    // SAFETY: between fork and exec, `take_terminal` makes two system calls and does not allocate.
    unsafe { process.as_std_mut().pre_exec(take_terminal) };
    let (child, group) = start(process)?;
    rustix::io::ioctl_fionbio(&outer, true)?;
    let reader = pipe::Receiver::from_owned_fd_unchecked(outer.try_clone()?)?;
    let writer = pipe::Sender::from_owned_fd_unchecked(outer.try_clone()?)?;
    let follow_size = async {
        while sizes.changed().await.is_ok() {
            resize(&outer, *sizes.borrow_and_update());
        }
    };
    let run = async { tokio::join!(wait(child, group), streams.outputs.copy_from(reader, false)).0 };
    while_running(
        run,
        futures::future::join(streams.stdin.copy_to(writer), follow_size),
    )
    .await
}

fn resize(terminal: &OwnedFd, size: TerminalSize) {
    let size = Winsize {
        ws_row: size.rows.try_into().unwrap_or(u16::MAX),
        ws_col: size.columns.try_into().unwrap_or(u16::MAX),
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // The command then keeps its size.
    let _ = tcsetwinsize(terminal, size);
}
