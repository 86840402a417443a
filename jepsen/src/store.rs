//! The result directory of a run, and the link to the latest one.
//!
//! ```text
//! STORE/TIME-SEED/plan.txt          command that reproduces the run
//!                 faults.jsonl      each fault: time, kind, target and observed effect
//!                 leaders.jsonl     leaders of each partition over time
//!                 partitions.json   the partition that each workload uses
//!                 histories/W.jsonl client history of workload W; W.edn is the same in Jepsen's format
//!                 logs/node-N.log   controller logs
//!                 pages/            HTML overview, and a page for each key with a finding
//!                 evidence.json     inputs to the verdict other than the histories
//!                 summary.json, summary.txt
//!                 rounds.jsonl, recovery.json  `recovery` only: all samples, and their summary
//! STORE/latest                      symlink to the latest run
//! ```

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;

use crate::judge::HISTORIES;

/// The message, as a JSON string, that a controller logs when a replica installs a full state.
const INSTALLED_MESSAGE: &str = "\"state installed\"";
/// The additional message that it logs if the state came from the repository.
const FETCHED_MESSAGE: &str = "\"state fetched from the repository\"";

/// Counts of full state transfers, which replace log replay for replicas that are too far behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct StateTransfers {
    /// All transfers.
    pub installed: usize,
    /// Transfers from the repository.
    pub fetched: usize,
}

/// The result directory of one run.
#[derive(Debug, Clone)]
pub struct Store {
    dir: PathBuf,
}

impl Store {
    /// Creates the directory `name` under `parent` and points `latest` at it.
    pub fn new(parent: &Path, name: &str) -> Result<Store> {
        std::fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
        let parent = parent
            .canonicalize()
            .context("cannot resolve the result directory")?;
        let store = Store {
            dir: parent.join(name),
        };
        for dir in [
            store.logs(),
            store.disks(),
            store.dir.join(HISTORIES),
            store.dir.join("pages"),
        ] {
            std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        let next = parent.join(".latest");
        let _ = std::fs::remove_file(&next);
        std::os::unix::fs::symlink(name, &next)
            .and_then(|()| std::fs::rename(&next, parent.join("latest")))
            .context("cannot link the latest run")?;
        Ok(store)
    }

    /// Path of the directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Directory of the controller logs.
    pub fn logs(&self) -> PathBuf {
        self.dir.join("logs")
    }

    /// Directory in which the disks are mounted during the run.
    pub fn disks(&self) -> PathBuf {
        self.dir.join("disks")
    }

    /// Writes a text file.
    pub fn write(&self, name: &str, text: &str) -> Result<()> {
        std::fs::write(self.dir.join(name), text).with_context(|| format!("cannot write {name}"))
    }

    /// Writes a JSON file.
    pub fn json(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let mut text =
            serde_json::to_string_pretty(value).with_context(|| format!("cannot encode {name}"))?;
        text.push('\n');
        self.write(name, &text)
    }

    /// Lines of the controller logs that report a panic.
    pub fn panics(&self) -> Result<Vec<String>> {
        // The first is the text of the binary's panic hook, and the second that of a panic before it is installed.
        Ok([self.lines_with("panic at ")?, self.lines_with("panicked")?].concat())
    }

    /// Counts the full state transfers in the controller logs.
    pub fn states(&self) -> Result<StateTransfers> {
        Ok(StateTransfers {
            installed: self.lines_with(INSTALLED_MESSAGE)?.len(),
            fetched: self.lines_with(FETCHED_MESSAGE)?.len(),
        })
    }

    fn lines_with(&self, needle: &str) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(self.logs()).context("cannot list the logs")? {
            let path = entry.context("cannot list the logs")?.path();
            let text = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let text = String::from_utf8_lossy(&text);
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let lines = text.lines().filter(|line| line.contains(needle));
            found.extend(lines.map(|line| format!("{name}: {line}")));
        }
        Ok(found)
    }

    /// Opens a JSON Lines file for appending.
    pub fn lines(&self, name: &str) -> Result<Lines> {
        let path = self.dir.join(name);
        let file = OpenOptions::new().create(true).append(true).open(path);
        Ok(Lines(file.with_context(|| format!("cannot open {name}"))?))
    }
}

/// An append-only JSON Lines file.
#[derive(Debug)]
pub struct Lines(File);

impl Lines {
    /// Appends one value.
    pub fn add(&mut self, value: &impl Serialize) -> Result<()> {
        let mut line = serde_json::to_vec(value).context("cannot encode a line")?;
        line.push(b'\n');
        self.0.write_all(&line).context("cannot write a line")
    }
}
