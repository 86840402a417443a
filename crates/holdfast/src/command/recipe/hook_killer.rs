//! Kills role hooks in the middle of their work, as an agent does when a new term begins.
//!
//! A hook keeps its progress as files in the volume. Each time the names there form a set that a member has not had before, its
//! running hook is killed. The next attempt gets past that state, and is killed at the one after it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::sleep;

use super::cluster::processes_in;
use crate::process;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const HOOKS: [&str; 3] = ["fence", "promote", "follow"];
/// Temporary files can have a new name in each attempt, and the agent waits longer after each failure.
const MAX_KILLS_PER_HOOK: usize = 5;

type Names = BTreeSet<OsString>;

/// Watches the volumes of a group.
pub struct HookKiller {
    /// The states that each volume has had.
    seen: BTreeMap<PathBuf, BTreeSet<Names>>,
    kills: BTreeMap<(PathBuf, &'static str), usize>,
}

fn names(volume: &Path) -> Names {
    let entries = fs::read_dir(volume).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name()).collect()
}

/// The role hook that a process belongs to.
fn hook_of(pid: u32) -> Option<&'static str> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environment.split(|byte| *byte == 0);
    let name = variables.find_map(|variable| variable.strip_prefix(b"HOLDFAST_HOOK="))?;
    HOOKS.into_iter().find(|hook| hook.as_bytes() == name)
}

impl HookKiller {
    pub fn new(volumes: Vec<PathBuf>) -> HookKiller {
        let first_state = |volume: PathBuf| (volume.clone(), BTreeSet::from([names(&volume)]));
        HookKiller {
            seen: volumes.into_iter().map(first_state).collect(),
            kills: BTreeMap::new(),
        }
    }

    /// Never returns.
    pub async fn run(&mut self) {
        loop {
            sleep(POLL_INTERVAL).await;
            let mut changed = Vec::new();
            for (volume, states) in &mut self.seen {
                if states.insert(names(volume)) {
                    changed.push(volume.clone());
                }
            }
            for volume in changed {
                self.kill_hook(volume);
            }
        }
    }

    fn kill_hook(&mut self, volume: PathBuf) {
        let pids = processes_in(std::slice::from_ref(&volume));
        let running: Vec<(u32, &str)> = (pids.into_iter())
            .filter_map(|pid| Some((pid, hook_of(pid)?)))
            .collect();
        let Some(&(_, hook)) = running.first() else {
            return;
        };
        let kills = self.kills.entry((volume, hook)).or_default();
        if *kills < MAX_KILLS_PER_HOOK {
            *kills += 1;
            for (pid, _) in running {
                // It may have ended by now.
                let _ = process::signal(pid, process::KILL);
            }
        }
    }

    /// Says how often each hook was killed.
    pub fn summary(&self) -> Vec<String> {
        let describe = |hook: &str| {
            let kills = self.kills.iter().filter(|((_, killed), _)| *killed == hook);
            let total: usize = kills.map(|(_, count)| count).sum();
            format!("killed {hook} at {}", crate::output::count(total, "point"))
        };
        HOOKS.map(describe).into()
    }
}
