//! CPU profiles of the nodes with `perf record`, one file per load. `scripts/flames.sh` renders them.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

/// Sampling frequency in Hz.
const RATE: &str = "499";
/// Unwinding method and stack dump size. Deeper stacks lose their outermost frames.
const STACKS: &str = "dwarf,16384";

/// Starts recording `pids` for `length` into `NAME.perf` in `dir`. Does nothing if `dir` is `None`.
pub fn record(
    dir: Option<&Path>,
    name: &str,
    pids: &[u32],
    length: Duration,
) -> anyhow::Result<Option<Child>> {
    let Some(dir) = dir else { return Ok(None) };
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
    let name = name.replace(',', "").replace(' ', "-");
    Command::new("perf")
        .args([
            "record",
            "-F",
            RATE,
            "--call-graph",
            STACKS,
            "-p",
            &pids.join(","),
        ])
        .arg("-o")
        .arg(dir.join(format!("{name}.perf")))
        .args(["--", "sleep", &length.as_secs_f64().to_string()])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(Some)
        .context("run perf (Debian: apt-get install linux-perf)")
}

/// Waits until the recording is complete.
pub fn finish(recording: Option<Child>) -> anyhow::Result<()> {
    let Some(mut recording) = recording else {
        return Ok(());
    };
    let status = recording.wait().context("wait for perf")?;
    ensure!(status.success(), "perf record: {status}");
    Ok(())
}
