//! The shell scripts that run in a Pod. This module is pure.
//!
//! The arguments of an exec request end up in the API server's audit log, so they are always [`READER`]. The actual
//! script arrives as one line on standard input, followed by any data. A truncated line is not executed.

use std::collections::BTreeMap;

pub use agent::shell::{MARKER, kill};
use proto::driver::LaunchRequest;

/// The directory below which a Pod's volumes are mounted.
pub const ROOT: &str = "/holdfast";
/// What [`launch`] prints first if the program cannot be run.
pub const CANNOT_RUN: &str = "cannot run";

/// The container's command. Kubernetes would expand `$(NAME)` and `$$` in it.
pub const GATE: &str =
    "until [ -e /holdfast/run/start ]; do sleep 0.1 || sleep 1 || exit; done; . /holdfast/run/start";
/// Signals that it is running, and then reads a line and executes it. A process that could execute the line is
/// therefore visible to [`kill`] before the line is sent.
pub const READER: &str = "holdfast_nl='\n'; echo; IFS= read -r holdfast_line && eval \"$holdfast_line\"";
/// Prints the TCP connections. The second table is missing if IPv6 is disabled.
pub const TCP_TABLES: &str = "cat /proc/net/tcp && { cat /proc/net/tcp6 2>/dev/null; true; }";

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

/// Returns the line that checks the program and then opens the gate, and the start script that follows it.
pub fn launch(request: &LaunchRequest) -> (String, String) {
    let run = command(&request.command, &request.environment, &request.directory);
    let start = format!("holdfast_nl='\n'\necho $$ >{ROOT}/run/pid\n{run}\n");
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
        "read -r pid <{ROOT}/run/pid && kill -s {signal} $pid && \
         while kill -0 $pid 2>/dev/null; do sleep 0.1 || sleep 1; done; true"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::process::{Child, Command, Output, Stdio};

    fn spawn(marker: &str, input: &[u8]) -> Child {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", READER]).env(MARKER, marker);
        let mut child = shell
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child
    }

    fn run(line: &str, data: &[u8]) -> Output {
        spawn("test", &[line.as_bytes(), b"\n", data].concat())
            .wait_with_output()
            .unwrap()
    }

    #[test]
    fn values_stay_text() {
        let text = "a'b\"\n$(echo c) `d` \\n ü\n";
        let environment =
            [("VALUE", text), ("a.b", "x")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let words = ["sh", "-c", "printf %s \"$VALUE$1$PWD\"", "sh", text].map(str::to_owned);
        let output = run(&command(&words, &environment.into(), "/"), b"");
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            format!("\n{text}{text}/")
        );
    }

    #[test]
    fn truncated_input_has_no_effect() {
        assert_eq!(
            spawn("test", b"echo ran").wait_with_output().unwrap().stdout,
            b"\n"
        );
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("it's/new");
        let write =
            |length, append, data| run(&write_file(file.to_str().unwrap(), length, append), data).status;
        assert!(write(3, false, b"a\0\n").success() && write(1, true, b"\xff").success());
        assert!(!write(9, false, b"short").success());
        assert_eq!(std::fs::read(&file).unwrap(), b"a\0\n\xff");
    }

    #[test]
    fn missing_program_does_not_open_the_gate() {
        for (program, directory) in [
            ("/no/program", "/"),
            ("no-such-program", "/"),
            ("sh", "/no/directory"),
        ] {
            let (line, _) = launch(&LaunchRequest {
                command: vec![program.to_owned()],
                directory: directory.to_owned(),
                ..LaunchRequest::default()
            });
            // Without the part that writes, in case the check lets it through.
            let output = run(&line[..line.find("umask").unwrap()], b"").stdout;
            assert!(
                output[1..].starts_with(CANNOT_RUN.as_bytes()),
                "{program} {directory}"
            );
        }
    }
}
