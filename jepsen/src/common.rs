//! Options shared by all kinds of run: cluster size, binary under test, and where results are stored.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use env::{Rng, SeededRng};

use crate::options::duration;
use crate::store::Store;
use crate::system;

/// How to print the summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Text,
    /// Machine-readable JSON.
    Json,
}

/// Options shared by all kinds of run.
#[derive(Debug, Clone, Args)]
pub struct CommonOptions {
    /// Number of controllers. By default `recovery` uses 3, while `run` and `soak` pick 3 or 5 from the seed,
    /// which also picks the defaults of --voters, --zones, --log-entries and --fetch-bytes-min.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub nodes: Option<u64>,
    /// Voters per data partition: 3 or 5. Fewer than five nodes have at most three.
    #[arg(long, value_parser = voters)]
    pub voters: Option<u64>,
    /// Number of zones, to which the controllers are assigned in turn; 0 for none.
    #[arg(long, value_parser = clap::value_parser!(u64).range(0..=9))]
    pub zones: Option<u64>,
    /// Applied entries after which the Raft log is truncated: `raft.log_entries`.
    #[arg(long, value_parser = clap::value_parser!(u64).range(10..))]
    pub log_entries: Option<u64>,
    /// Minimum size of a state that a replica fetches from the repository: `snapshots.fetch_bytes_min`.
    #[arg(long)]
    pub fetch_bytes_min: Option<u64>,
    /// Seed of all random choices. Default: random.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Size of each node's disk. The used part is held in memory.
    #[arg(long, default_value_t = 4 << 30)]
    pub disk_bytes: u64,
    /// How long the cluster may take to converge after all faults have healed.
    #[arg(long, default_value = "120s", value_parser = duration)]
    pub patience: Duration,
    /// Directory for results. Each run gets its own subdirectory.
    #[arg(long, default_value = "jepsen/store")]
    pub store: PathBuf,
    /// The binary under test. Default: `holdfast` next to this executable.
    #[arg(long, env = "HOLDFAST_BIN")]
    pub binary: Option<PathBuf>,
    /// How to print the summary.
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    pub output: Format,
}

fn voters(text: &str) -> Result<u64, String> {
    let voters = text.parse().ok().filter(|voters| [3, 5].contains(voters));
    voters.ok_or_else(|| "expected 3 or 5".to_owned())
}

impl CommonOptions {
    /// The seed given on the command line, or a random one.
    pub fn seed(&self) -> u64 {
        self.seed
            .unwrap_or_else(|| SeededRng::from_system().between(1, 1_000_000))
    }

    /// Absolute path of the binary under test.
    pub fn binary(&self) -> Result<PathBuf> {
        let default_path = || std::env::current_exe().map(|executable| executable.with_file_name("holdfast"));
        let path = self.binary.clone().map_or_else(default_path, Ok)?;
        ensure!(
            path.exists(),
            "{} does not exist: start through jepsen/run, which builds it, or pass --binary",
            path.display()
        );
        path.canonicalize()
            .context("cannot resolve the binary under test")
    }

    /// Creates the result directory of a run and records the command that reproduces it.
    pub fn store(&self, seed: u64, command: &str) -> Result<Store> {
        let date = system::run("date", &["+%Y%m%dT%H%M%S"])?;
        let store = Store::new(&self.store, &format!("{}-{seed}", date.trim()))?;
        store.write("plan.txt", &format!("{command}\n"))?;
        eprintln!("jepsen: seed {seed}, results in {}", store.dir().display());
        Ok(store)
    }

    /// Renders these options as command-line arguments, with the given seed.
    pub fn to_args(&self, seed: u64) -> Vec<String> {
        let mut args = Vec::new();
        let mut push_flag = |name: &str, value: String| {
            args.push(format!("--{name}"));
            args.push(value);
        };
        push_flag("seed", seed.to_string());
        let overrides = [
            ("nodes", self.nodes),
            ("voters", self.voters),
            ("zones", self.zones),
            ("log-entries", self.log_entries),
            ("fetch-bytes-min", self.fetch_bytes_min),
        ];
        for (name, given) in overrides {
            if let Some(number) = given {
                push_flag(name, number.to_string());
            }
        }
        push_flag("disk-bytes", self.disk_bytes.to_string());
        push_flag("patience", format!("{}s", self.patience.as_secs()));
        push_flag("store", self.store.display().to_string());
        if let Some(binary) = &self.binary {
            push_flag("binary", binary.display().to_string());
        }
        args
    }
}
