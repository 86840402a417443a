//! Runs a command to completion on the host: a probe, a hook or `setup`.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use env::Env;
use rustix::process::Signal;
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::exec::user::{self, User};
use crate::exec::{spawn, table};
use crate::expand::expand_command;
use crate::variables::Environment;

/// Number of bytes returned from the start of the standard output.
pub const MAX_STDOUT_BYTES: usize = 64 * 1024;
/// Number of bytes kept from the end of the output, where the error usually is.
pub const TAIL_BYTES: usize = 2048;
/// Number of bytes that an error quotes of those.
const QUOTED_BYTES: usize = 300;
const CHUNK_BYTES: usize = 8192;
/// Number of reads that empty a pipe of the largest size. A detached process could keep filling it.
const MAX_FINAL_READS: usize = 1024 * 1024 / CHUNK_BYTES;
/// Interval between checks on killed processes.
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A command, and how to run it.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec<'a> {
    /// Program and arguments, before the expansion of variables.
    pub command: &'a [String],
    /// The complete environment.
    pub environment: &'a Environment,
    /// Working directory.
    pub directory: &'a str,
    /// `NAME`, `UID` or `UID:GID`. Empty for the agent's user.
    pub user: &'a str,
    /// Tag by which the command's processes are found.
    pub tag: u64,
    /// Time after which they are killed.
    pub limit: Duration,
}

/// Kills what is left of a command when dropped, including when its task is cancelled.
struct CommandProcesses {
    group: i32,
    /// Set until the command has exited. Finding processes by tag is too costly to do after every run. Those
    /// that a completed run detached are killed with the instance.
    tag: Option<u64>,
}

impl Drop for CommandProcesses {
    fn drop(&mut self) {
        table::signal_group(self.group, Signal::KILL);
        if let Some(tag) = self.tag {
            kill_once(tag);
        }
    }
}

/// Runs a command and returns the start of its standard output. `on_output` receives all of both streams.
/// The command's process group is killed once it has exited. An error ends with the last output.
pub async fn run(spec: CommandSpec<'_>, mut on_output: impl FnMut(&[u8])) -> Result<Vec<u8>, String> {
    let command = expand_command(spec.command, spec.environment);
    let (program, arguments) = command.split_first().ok_or("the command is empty")?;
    let (mut child, mut out, mut err) = start(program, arguments, user::lookup(spec.user)?, &spec)
        .map_err(|error| format!("cannot run {program:?}: {error}"))?;
    let mut processes = CommandProcesses {
        group: child.id().map_or(0, |pid| pid as i32),
        tag: Some(spec.tag),
    };
    let mut expired = std::pin::pin!(sleep(spec.limit));
    let exited = loop {
        tokio::select! {
            status = child.wait() => break Some(status),
            () = &mut expired => break None,
            _ = out.pipe.readable(), if out.is_open => out.read_ready(&mut on_output),
            _ = err.pipe.readable(), if err.is_open => err.read_ready(&mut on_output),
        }
        tokio::task::consume_budget().await;
    };
    processes.tag.take_if(|_| exited.is_some());
    drop(processes);
    out.read_rest(&mut on_output);
    err.read_rest(&mut on_output);
    let reason = match exited {
        Some(Ok(status)) if status.success() => return Ok(out.head),
        Some(Ok(status)) => status.to_string(),
        Some(Err(error)) => error.to_string(),
        None => format!("timed out after {:?}", spec.limit),
    };
    Err(with_tail(reason, &[out.tail, err.tail].join(&b'\n')))
}

/// Kills the processes with this tag, and returns once there are none.
pub async fn kill_tagged(env: &Env, tag: u64) {
    while env.blocking.run(move || kill_once(tag)).await.unwrap_or(true) {
        sleep(KILL_POLL_INTERVAL).await;
    }
}

/// Sends SIGKILL to the processes with this tag. Returns whether there were any.
fn kill_once(tag: u64) -> bool {
    let mut tagged = table::all();
    tagged.retain(|stat| table::tag(stat.pid) == Some(tag));
    tagged
        .iter()
        .for_each(|stat| table::signal(stat.pid, Signal::KILL));
    !tagged.is_empty()
}

/// Appends a program's output or a response body to a reason, on one line.
pub fn with_output(reason: String, output: &[u8]) -> String {
    match one_line(&String::from_utf8_lossy(output)) {
        line if line.is_empty() => reason,
        line => format!("{reason}: {line}"),
    }
}

/// Appends the last words of a program's output to a reason. A line that a retry has repeated is quoted once.
pub fn with_tail(reason: String, tail: &[u8]) -> String {
    let tail = String::from_utf8_lossy(tail);
    let lines: Vec<&str> = tail.lines().filter(|line| !line.is_empty()).collect();
    // The tail may begin in the middle of its first line.
    let is_repeated = |index: usize| {
        let mut later = lines[index + 1..].iter();
        later.any(|line| *line == lines[index] || (index == 0 && line.ends_with(lines[0])))
    };
    let distinct = (0..lines.len()).filter(|index| !is_repeated(*index));
    let text = one_line(&distinct.map(|index| lines[index]).collect::<Vec<_>>().join(" "));
    if text.len() <= QUOTED_BYTES {
        return with_output(reason, text.as_bytes());
    }
    let end = &text[text.ceil_char_boundary(text.len() - QUOTED_BYTES)..];
    let words = end.split_once(' ').map_or(end, |(_, words)| words);
    format!("{reason}: ... {words}")
}

fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

fn start(
    program: &str,
    arguments: &[String],
    user: Option<User>,
    spec: &CommandSpec<'_>,
) -> io::Result<(Child, Output, Output)> {
    let (out, stdout) = Output::pipe()?;
    let (err, stderr) = Output::pipe()?;
    let mut command = Command::new(program);
    command.args(arguments).current_dir(spec.directory);
    command.env_clear().envs(spec.environment);
    command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
    spawn::track(command.as_std_mut(), spec.tag, None, Vec::new());
    if let Some(user) = user {
        user.apply(command.as_std_mut());
    }
    Ok((command.spawn()?, out, err))
}

/// One of a command's output streams, with its first and last bytes.
struct Output {
    pipe: Receiver,
    is_open: bool,
    head: Vec<u8>,
    tail: Vec<u8>,
}

impl Output {
    fn pipe() -> io::Result<(Output, io::PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let output = Output {
            pipe: Receiver::from_owned_fd(reader.into())?,
            is_open: true,
            head: Vec::new(),
            tail: Vec::new(),
        };
        Ok((output, writer))
    }

    fn read_ready(&mut self, on_output: &mut impl FnMut(&[u8])) {
        let mut chunk = [0; CHUNK_BYTES];
        match self.pipe.try_read(&mut chunk) {
            Ok(length @ 1..) => self.record(&chunk[..length], on_output),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            _ => self.is_open = false,
        }
    }

    /// Reads what is in the pipe. It does not wait for the end, which a detached process could delay forever.
    fn read_rest(&mut self, on_output: &mut impl FnMut(&[u8])) {
        let mut chunk = [0; CHUNK_BYTES];
        for _ in 0..MAX_FINAL_READS {
            // Bypasses the runtime, which may not have noticed yet that the pipe is readable.
            let Ok(length @ 1..) = rustix::io::read(&self.pipe, &mut chunk) else {
                return;
            };
            self.record(&chunk[..length], on_output);
        }
    }

    fn record(&mut self, chunk: &[u8], on_output: &mut impl FnMut(&[u8])) {
        on_output(chunk);
        self.head
            .extend(chunk.iter().take(MAX_STDOUT_BYTES - self.head.len()));
        self.tail.extend(chunk);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_script(script: &str, tag: u64) -> (Result<Vec<u8>, String>, usize) {
        let spec = CommandSpec {
            command: &["/bin/sh", "-c", script].map(str::to_owned),
            environment: &Environment::new(),
            directory: "/",
            user: "",
            tag,
            limit: Duration::from_secs(60),
        };
        let mut total = 0;
        (run(spec, |chunk| total += chunk.len()).await, total)
    }

    #[tokio::test]
    async fn output_is_streamed_in_full_and_returned_in_part() {
        let tag = u64::from(std::process::id()) << 8;
        let (stdout, total) = run_script("echo error >&2; head -c 300000 /dev/zero", tag).await;
        assert_eq!((stdout, total), (Ok(vec![0; MAX_STDOUT_BYTES]), 300_006));
        let (failed, _) = run_script("echo why >&2; head -c 9000 /dev/zero; exit 4", tag).await;
        assert_eq!(failed, Err("exit status: 4: why".to_owned()));
    }

    #[tokio::test]
    async fn detached_process_is_killed_by_its_tag() {
        let tag = (u64::from(std::process::id()) << 8) + 1;
        let script = "setsid -f sh -c 'echo $$; exec sleep 60' | head -n 1";
        let pid = String::from_utf8(run_script(script, tag).await.0.expect("it succeeds"));
        let pid = pid.expect("text").trim().parse().expect("a pid");
        let is_running = || table::get(pid).is_some_and(|stat| !stat.is_zombie);
        assert!(is_running());
        kill_tagged(&Env::production(), tag).await;
        assert!(!is_running());
    }

    #[tokio::test]
    async fn error_quotes_a_repeated_message_once() {
        let tag = (u64::from(std::process::id()) << 8) + 2;
        for attempts in [2, 100] {
            let script = format!(
                "i=0; while [ $((i += 1)) -le {attempts} ]; do printf 'cannot connect\\n\\tIs it running?\\n' >&2; done; exit 1"
            );
            let (failed, _) = run_script(&script, tag).await;
            assert_eq!(
                failed,
                Err("exit status: 1: cannot connect Is it running?".to_owned())
            );
        }
    }

    #[test]
    fn long_output_is_cut_between_words() {
        let quoted = with_tail("failed".to_owned(), "séventeen ".repeat(100).as_bytes());
        assert_eq!(quoted, format!("failed: ...{}", " séventeen".repeat(27)));
        let word = with_tail(String::new(), &[b'x'; 1000]);
        assert_eq!(word, format!(": ... {}", "x".repeat(QUOTED_BYTES)));
    }
}
