//! Wall-clock skew for one controller. A preloaded library (`preload.rs`) shifts the process's wall clock by
//! an offset that it reads from a file. The monotonic clock is unaffected, as on a real host with a wrong
//! date.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::system;

/// File name of the preloaded library, which is expected next to this executable.
const LIBRARY: &str = "libwallclock.so";

/// How much of the end of a log is searched for a skewed timestamp.
const LOG_TAIL_BYTES: u64 = 64 * 1024;
/// Maximum distance between a logged timestamp and the skewed time. The line may predate the check.
const TOLERANCE_S: i64 = 30;

/// A controller's adjustable wall clock.
#[derive(Debug)]
pub struct WallClock {
    file: PathBuf,
    library: Option<PathBuf>,
}

impl WallClock {
    /// Creates a clock with a zero offset. The library is preloaded only if `skewable` is set.
    pub fn new(parent: &Path, node: u64, skewable: bool) -> Result<WallClock> {
        let executable = std::env::current_exe().context("cannot locate the current executable")?;
        let library = executable.with_file_name(LIBRARY);
        if skewable && !library.exists() {
            bail!("{} is missing: jepsen/run builds it", library.display());
        }
        let clock = WallClock {
            file: parent.join(format!("clock-{node}")),
            library: skewable.then_some(library),
        };
        clock.set(0)?;
        Ok(clock)
    }

    /// Sets the clock's offset from real time.
    pub fn set(&self, offset_s: i64) -> Result<()> {
        // Overwrite in place without truncating, because running processes have the file memory-mapped.
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&self.file);
        file.and_then(|file| file.write_all_at(&offset_s.to_ne_bytes(), 0))
            .context("cannot write the clock offset file")
    }

    /// Returns evidence that the process sees the offset: a recent log line with a skewed timestamp.
    pub fn find_skewed_timestamp(&self, log: &Path, offset_s: i64) -> Result<Option<String>> {
        let mut file = File::open(log).context("cannot open the controller log")?;
        let length = file.metadata().context("cannot stat the controller log")?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))
            .context("cannot seek in the controller log")?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)
            .context("cannot read the controller log")?;
        let text = String::from_utf8_lossy(&bytes);
        let stamps: Vec<&str> = text.lines().filter_map(stamp).collect();
        let mut input = String::from("now\n");
        input.push_str(&stamps.join("\n"));
        let seconds = system::run_with_input("date", &["-u", "-f", "-", "+%s"], &input)?;
        let mut seconds = seconds.lines().filter_map(|line| line.parse::<i64>().ok());
        let skewed = seconds.next().unwrap_or_default() + offset_s;
        let tolerance = TOLERANCE_S.min(offset_s.abs() / 2);
        let found = seconds
            .zip(stamps)
            .find(|(second, _)| (second - skewed).abs() <= tolerance);
        Ok(found.map(|(_, stamp)| format!("logged timestamp {stamp}")))
    }

    /// Environment variables that make a process use this clock.
    pub fn env_vars(&self) -> Vec<(&'static str, String)> {
        let Some(library) = &self.library else {
            return Vec::new();
        };
        let text = |path: &Path| path.to_string_lossy().into_owned();
        vec![("LD_PRELOAD", text(library)), ("JEPSEN_CLOCK", text(&self.file))]
    }
}

/// Extracts the timestamp from a controller's JSON log line.
fn stamp(line: &str) -> Option<&str> {
    let (_, rest) = line.split_once("\"timestamp\":\"")?;
    let (stamp, _) = rest.split_once('"')?;
    Some(stamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_skewed_timestamp_in_log() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let log = dir.path().join("log");
        let later = system::run(
            "date",
            &["-u", "-d", "now + 1 hour", "+%Y-%m-%dT%H:%M:%S.123456Z"],
        );
        let later = later.expect("run date");
        std::fs::write(
            &log,
            format!("{{\"timestamp\":\"{}\"}}\nunrelated line\n", later.trim()),
        )
        .expect("write file");
        let clock = WallClock::new(dir.path(), 1, false).expect("create clock");
        assert!(
            clock
                .find_skewed_timestamp(&log, 3600)
                .expect("read file")
                .is_some()
        );
        assert_eq!(clock.find_skewed_timestamp(&log, -3600).expect("read file"), None);
        assert_eq!(clock.find_skewed_timestamp(&log, 60).expect("read file"), None);
    }
}
