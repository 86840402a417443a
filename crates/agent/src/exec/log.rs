//! An instance's output: the file `log`, rotated to `log.1` (newest) through `log.N`.
//!
//! Readers see these files as one stream. An offset counts from the first byte that the instance ever wrote,
//! so it stays valid across a rotation. `log.discarded` holds the offset at which the oldest file begins, and
//! a lock on the directory keeps readers out during a rotation.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Number of bytes at the end of a log that are searched for its last line.
const TAIL_BYTES: u64 = 4096;
/// Maximum number of characters reported from the last line.
const MAX_LINE_CHARS: usize = 200;
/// The file that holds the number of bytes that rotation has deleted.
const DISCARDED: &str = "log.discarded";

/// Log rotation settings.
#[derive(Clone, Copy, Debug)]
pub struct LogRotation {
    /// Size at which a log is rotated.
    pub bytes: u64,
    /// Number of rotated logs to keep.
    pub kept: u32,
}

/// Opens an instance's log for appending.
pub fn open(home: &Path) -> io::Result<File> {
    fs::create_dir_all(home)?;
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(home.join("log"))
}

impl LogRotation {
    /// Rotates the log if it has reached the size limit. The instance keeps the file open, so it is copied
    /// and then truncated. Output written between those two steps is lost.
    pub fn rotate(&self, home: &Path) -> io::Result<()> {
        let log = home.join("log");
        if length(&log) < self.bytes {
            return Ok(());
        }
        let directory = File::open(home)?;
        directory.lock()?;
        let rotated = |n: u32| file(home, n);
        let discarded = discarded(home) + length(&rotated(self.kept));
        for n in (1..self.kept).rev() {
            match fs::rename(rotated(n), rotated(n + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        if self.kept > 0 {
            fs::copy(&log, rotated(1))?;
        }
        OpenOptions::new().write(true).open(&log)?.set_len(0)?;
        fs::write(home.join(DISCARDED), discarded.to_string())
    }
}

/// Returns the path of the log that has been rotated `n` times.
fn file(home: &Path, n: u32) -> PathBuf {
    match n {
        0 => home.join("log"),
        n => home.join(format!("log.{n}")),
    }
}

fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len())
}

fn discarded(home: &Path) -> u64 {
    let text = fs::read_to_string(home.join(DISCARDED)).unwrap_or_default();
    text.parse().unwrap_or(0)
}

/// Returns the offset at which the next output will be written.
pub fn end(home: &Path) -> u64 {
    read_chunk(home, None, 0).map_or(0, |(offset, _)| offset)
}

/// Appends the last line that a start has logged to the description of its exit. Its output begins at `from`.
pub fn with_last_line(exit: String, home: &Path, from: u64) -> String {
    match last_line(home).filter(|_| end(home) != from) {
        Some(line) => format!("{exit}; last log line: {line}"),
        None => exit,
    }
}

/// Returns the last non-empty line of the log, which often explains why the instance exited.
pub fn last_line(home: &Path) -> Option<String> {
    let (_, end) = read_chunk(home, None, TAIL_BYTES).ok()?;
    let end = String::from_utf8_lossy(&end);
    let line = end.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    Some(line.chars().take(MAX_LINE_CHARS).collect())
}

/// Reads up to `bytes` of the log, starting at `from` or else from its tail. Returns the starting offset and
/// the data. A missing log reads as empty.
pub fn read_chunk(home: &Path, from: Option<u64>, bytes: u64) -> io::Result<(u64, Vec<u8>)> {
    let directory = match File::open(home) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((0, Vec::new())),
        opened => opened?,
    };
    directory.lock_shared()?;
    let files = (0..).map(|n| file(home, n)).take_while(|path| path.exists());
    let newest_first: Vec<(u64, PathBuf)> = files.map(|path| (length(&path), path)).collect();
    let start = discarded(home);
    let end = start + newest_first.iter().map(|(length, _)| length).sum::<u64>();
    let from = match from {
        None => end.saturating_sub(bytes),
        // The log has been truncated by another program since the caller's last read.
        Some(from) if from > end => end - newest_first.first().map_or(0, |(length, _)| *length),
        Some(from) => from,
    }
    .max(start);
    let mut text = Vec::new();
    let mut skip = from - start;
    for (length, path) in newest_first.iter().rev() {
        if skip < *length {
            let mut log = File::open(path)?;
            log.seek(SeekFrom::Start(skip))?;
            log.take(bytes - text.len() as u64).read_to_end(&mut text)?;
        }
        skip = skip.saturating_sub(*length);
    }
    Ok((from, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn silent_start_does_not_quote_the_previous_one() {
        let dir = tempfile::tempdir().expect("temp dir");
        let home = dir.path();
        writeln!(open(home).expect("opened"), "earlier").expect("written");
        assert_eq!(
            with_last_line("exit".into(), home, 0),
            "exit; last log line: earlier"
        );
        assert_eq!(with_last_line("exit".into(), home, end(home)), "exit");
    }

    #[test]
    fn long_log_is_rotated_and_stays_writable() {
        let dir = tempfile::tempdir().expect("temp dir");
        let home = dir.path();
        let logs = LogRotation { bytes: 10, kept: 2 };
        let mut log = open(home).expect("opened");
        for round in 0..4 {
            write!(log, "{round}").expect("written");
            logs.rotate(home).expect("below the limit");
            writeln!(log, " of many lines").expect("written");
            logs.rotate(home).expect("rotated");
        }
        let read = |name: &str| fs::read_to_string(home.join(name)).unwrap_or_default();
        let all = ["log", "log.1", "log.2", "log.3"].map(read);
        assert_eq!(all, ["", "3 of many lines\n", "2 of many lines\n", ""]);
        assert_eq!(last_line(home).as_deref(), Some("3 of many lines"));
        let read = |from, bytes| {
            let (from, text) = read_chunk(home, from, bytes).expect("read");
            (from, String::from_utf8(text).expect("text"))
        };
        assert_eq!(read(None, 22), (42, "lines\n3 of many lines\n".to_owned()));
        assert_eq!(
            read(Some(48), 4),
            (48, "3 of".to_owned()),
            "offsets survive rotation"
        );
        assert_eq!(
            read(Some(5), 4),
            (32, "2 of".to_owned()),
            "that part was discarded"
        );
        write!(log, "first\n\u{fc}ber\n\n").expect("written");
        assert_eq!(last_line(home).as_deref(), Some("\u{fc}ber"));
    }

    #[test]
    fn log_is_read_from_its_tail_or_an_offset() {
        let dir = tempfile::tempdir().expect("temp dir");
        let home = dir.path();
        let read = |from, bytes| {
            let (from, text) = read_chunk(home, from, bytes).expect("read");
            (from, String::from_utf8(text).expect("text"))
        };
        assert_eq!(read(None, 4), (0, String::new()), "no log yet");
        write!(open(home).expect("opened"), "0123456789").expect("written");
        assert_eq!(read(None, 4), (6, "6789".to_owned()));
        assert_eq!(read(Some(2), 4), (2, "2345".to_owned()));
        assert_eq!(read(Some(10), 4), (10, String::new()), "at the end");
        assert_eq!(read(Some(11), 4), (0, "0123".to_owned()), "after truncation");
    }
}
