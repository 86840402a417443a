//! The shell scripts that run in a Pod. This module is pure.
//!
//! The arguments of an exec request end up in the API server's audit log, so they are always [`reader`]. The actual
//! script arrives as one line on standard input, followed by any data. A truncated line is not executed.

use std::collections::BTreeMap;

use agent::shell::kill_listed;
pub use agent::shell::{MARKER, kill};
use proto::driver::LaunchRequest;

/// The directory below which a Pod's volumes are mounted.
pub const ROOT: &str = "/holdfast";
/// What [`launch`] prints first if the program cannot be run.
pub const CANNOT_RUN: &str = "cannot run";

/// The container's command. Kubernetes would expand `$(NAME)` and `$$` in it.
pub const GATE: &str =
    "until [ -e /holdfast/run/start ]; do sleep 0.1 || sleep 1 || exit; done; . /holdfast/run/start";
/// The variable with the epoch of the agent that has started a command, followed by a dot.
pub const EPOCH_MARKER: &str = "HOLDFAST_COMMAND_EPOCH";
/// Signals that it is running, and then reads a line and executes it. A process that could execute the line is
/// therefore visible to [`kill`] before the line is sent.
const READER: &str = "holdfast_nl='\n'; echo; IFS= read -r holdfast_line && eval \"$holdfast_line\"";
/// How long a stopped program's spool keeps its Pod alive, in seconds.
const SPOOL_WAIT_SECONDS: u32 = 20;
/// Prints the TCP connections. The second table is missing if IPv6 is disabled.
pub const TCP_TABLES: &str = "cat /proc/net/tcp && { cat /proc/net/tcp6 2>/dev/null; true; }";

/// Returns [`READER`] behind a fence. It exits if a later agent has run a command in this Pod, and the first one of an agent
/// kills the commands of the earlier ones, which outlive their connections. `dir` is [`ROOT`]`/run`.
///
/// An image need not have `flock`, so there is no lock. Each agent creates its own file before it looks for the others', and a command
/// has its [`EPOCH_MARKER`] before it looks. So an earlier agent's command either sees the later file, or is seen and killed.
pub fn reader(dir: &str, epoch: u64) -> String {
    let kill = kill_listed(&format!(
        "grep -lF$zero {EPOCH_MARKER}=$other. /proc/[0-9]*/environ"
    ));
    let each = format!("for known in {dir}/epoch.*; do other=${{known##*.}}");
    format!(
        "[ -e {dir}/fenced.{epoch} ] || : >{dir}/epoch.{epoch}; \
         {each}; [ \"$other\" -le {epoch} ] || exit; done; \
         [ -e {dir}/fenced.{epoch} ] || {{ \
         {each}; [ \"$other\" -ge {epoch} ] || {{ ({kill}) >/dev/null; rm -f {dir}/fenced.$other \"$known\"; }}; done; \
         : >{dir}/fenced.{epoch}; }}; {READER}"
    )
}

/// Quotes text as one word without a line break.
fn quote(text: &str) -> String {
    format!(
        "'{}'",
        text.replace('\'', r"'\''").replace('\n', "'\"$holdfast_nl\"'")
    )
}

fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Replaces the shell by a command without input.
pub fn command(command: &[String], environment: &BTreeMap<String, String>, directory: &str) -> String {
    format!("{} </dev/null", exec(command, environment, directory))
}

/// Returns a script that removes its own file and replaces the shell by a user's command. A terminal would echo a line that
/// is sent to [`READER`].
pub fn user_command(command: &agent::UserCommand) -> String {
    let run = exec(&command.arguments, &command.environment, &command.directory);
    format!("holdfast_nl='\n'\nrm -f \"$0\"\n{run}\n")
}

/// Replaces the shell by a command. Values are exported instead of passed to `env`, where `ps` would show them.
fn exec(command: &[String], environment: &BTreeMap<String, String>, directory: &str) -> String {
    let mut exports = String::new();
    let mut others = String::new();
    for (name, value) in environment.iter().filter(|(name, _)| *name != MARKER) {
        let assignment = quote(&format!("{name}={value}"));
        if is_identifier(name) {
            exports += &format!("export {assignment}; ")
        } else {
            others += &format!("env {assignment} ")
        }
    }
    let words: Vec<String> = command.iter().map(|word| quote(word)).collect();
    format!(
        "{exports}cd {} && exec {others}{}",
        quote(directory),
        words.join(" ")
    )
}

/// Writes the next `length` bytes of standard input to a file.
pub fn write_file(path: &str, length: usize, append: bool) -> String {
    let directory = quote(path.rsplit_once('/').map_or(".", |(directory, _)| directory));
    let path = quote(path);
    let write = if append {
        format!(">>{path}")
    } else {
        format!(
            ">{directory}/.$$ && [ $(wc -c <{directory}/.$$) = {length} ] && mv -f {directory}/.$$ {path}"
        )
    };
    format!("umask 077 && mkdir -p {directory} && head -c {length} {write}")
}

/// Returns the script that replaces the gate. `dir` is [`ROOT`]`/run`.
///
/// A Pod's files are out of reach once its container has ended. So a program that archives runs below a shell which, after
/// [`stop`], waits for the agent to empty the spool.
fn start_script(dir: &str, request: &LaunchRequest) -> String {
    let run = command(&request.command, &request.environment, &request.directory);
    let program = format!("holdfast_nl='\n'\necho $$ >{dir}/pid\n{run}\n");
    let spool = request.environment.get("HOLDFAST_SPOOL");
    let Some(spool) = spool.filter(|_| !request.stop_signal.is_empty()) else {
        return program;
    };
    // The file is read again, because an argument would show the secrets to `ps`.
    format!(
        "if [ \"${{1:-}}\" = program ]; then\n{program}fi\n\
         trap : TERM INT QUIT\n\
         /bin/sh {dir}/start program; status=$? waited=0\n\
         while [ -e {dir}/stopping ] && [ $waited -lt {SPOOL_WAIT_SECONDS} ] && [ -n \"$(ls {} 2>/dev/null)\" ]; do\n\
         sleep 1; waited=$((waited + 1))\n\
         done\n\
         exit $status\n",
        quote(spool)
    )
}

/// Returns the line that checks the program and then opens the gate, and the start script that follows it.
pub fn launch(request: &LaunchRequest) -> (String, String) {
    let start = start_script(&format!("{ROOT}/run"), request);
    let path = request
        .environment
        .get("PATH")
        .map(|path| format!("PATH={}; ", quote(path)));
    let directory = quote(&request.directory);
    let program = quote(request.command.first().map_or("", String::as_str));
    let line = format!(
        "(cd {directory}) 2>/dev/null || {{ echo {CANNOT_RUN} in {directory}: no such directory; exit; }}; \
         ({}cd {directory}; case {program} in */*) [ -x {program} ];; *) command -v {program};; esac) >/dev/null || \
         {{ echo {CANNOT_RUN} {program}: no such program in the image; exit; }}; {}",
        path.unwrap_or_default(),
        write_file(&format!("{ROOT}/run/start"), start.len(), false)
    );
    (line, start)
}

/// The `preStop` hook that sends a signal other than the image's, and waits for the program to exit.
pub fn stop(signal: &str) -> String {
    let signal = quote(signal.trim_start_matches("SIG"));
    format!(
        ": >{ROOT}/run/stopping; read -r pid <{ROOT}/run/pid && kill -s {signal} $pid && \
         while kill -0 $pid 2>/dev/null; do sleep 0.1 || sleep 1; done; true"
    )
}

#[cfg(test)]
mod tests;
