//! Tests of the scripts that run inside a Pod, on a local shell.

use super::*;
use std::io::{Read, Write};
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
fn a_later_agent_kills_and_locks_out_the_commands_of_an_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    // Other tests' processes must not have these markers.
    let first = u64::from(std::process::id()) * 10;
    let start = |epoch: u64, line: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &reader(dir.path().to_str().unwrap(), epoch)]);
        shell
            .env(EPOCH_MARKER, format!("{epoch}."))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        let is_admitted = child.stdout.as_mut().unwrap().read_exact(&mut [0]).is_ok();
        if is_admitted {
            writeln!(child.stdin.as_mut().unwrap(), "{line}").unwrap();
        }
        (is_admitted, child)
    };
    let (is_admitted, mut hook) = start(first, "exec sleep 600");
    assert!(is_admitted);
    assert!(start(first, "true").1.wait().unwrap().success());
    assert!(hook.try_wait().unwrap().is_none());
    assert!(start(first + 2, "true").1.wait().unwrap().success());
    assert!(!hook.wait().unwrap().success());
    for (epoch, expected) in [
        (first, false),
        (first + 1, false),
        (first + 2, true),
        (first + 3, true),
    ] {
        let (is_admitted, mut child) = start(epoch, "true");
        assert_eq!(
            (is_admitted, child.wait().unwrap().success()),
            (expected, expected),
            "{epoch}"
        );
    }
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
    let write = |length, append, data| run(&write_file(file.to_str().unwrap(), length, append), data).status;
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
