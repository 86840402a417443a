//! Keeps the exit status of a task's process on disk. Only a parent can collect it, and the agent may restart during a run.
//!
//! A shell runs the program and writes the status to its own standard input, which is a file that the agent has opened. So the
//! instance's user needs no access to that file.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;

const FILE: &str = "exit-status";
const SCRIPT: &str = r#""$@" </dev/null; status=$?; echo "$HOLDFAST_START $status" >&0; exit $status"#;

/// Returns a command that runs `program` and records its exit status in `home`.
pub fn recording(program: &str, home: &Path) -> io::Result<Command> {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", SCRIPT, "sh", program])
        .stdin(File::create(home.join(FILE))?);
    Ok(command)
}

/// Returns the recorded exit status of the start with this marker.
pub fn read(home: &Path, marker: &str) -> Option<u8> {
    let text = fs::read_to_string(home.join(FILE)).ok()?;
    text.strip_prefix(marker)?
        .strip_prefix(' ')?
        .strip_suffix('\n')?
        .parse()
        .ok()
}
