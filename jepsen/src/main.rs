//! Chaos tests against real processes. Each controller runs on its own simulated host while seeded faults are
//! injected, and the clients' histories are checked afterwards.
//!
//! A seed reproduces the cluster settings and the random choices, but not the timing of the processes. Use
//! the simulator for exact replay.
//!
//! The harness never touches the machine's own network, mounts or processes. Everything lives in namespaces
//! that end with the run.

mod attempt;
mod clock;
mod cluster;
mod common;
mod controller;
mod convergence;
mod crash_window;
mod cuts;
mod disk;
mod fabric;
mod hosts;
mod isolation;
mod judge;
mod leaders;
mod member;
mod nemesis;
mod options;
mod outage;
mod page;
mod recovery;
mod report;
mod repository;
mod restored;
mod run;
mod scheduler;
mod security;
mod shape;
mod soak;
mod stats;
mod store;
mod system;
mod verdict;

use std::io::Write;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use common::Format;
use options::Options;
use recovery::Recovery;
use report::Report;

/// Exit status when the harness itself fails.
const HARNESS_FAILED_STATUS: u8 = 3;

/// Chaos tests for Holdfast: runs real processes on separate simulated hosts, injects seeded faults under
/// client load, and checks the client histories.
#[derive(Debug, Parser)]
#[command(
    name = "jepsen",
    after_help = "\
Examples:
  jepsen/run --workload register --nemesis cut --time 60s
  jepsen/run --workload kv,bank --nemesis kill,pause --time 5m --seed 7
  jepsen/run                                       all workloads and faults for one minute
  jepsen/run --secure                              the same with TLS and authorization
  jepsen/run recovery --fault kill --rounds 50     how long writes and reads pause after a leader is killed
  jepsen/run judge jepsen/store/latest             check a saved run again

Exit status: 0 passed; 1 a guarantee was violated or a goal missed; 2 undecided, or too few faults or operations in every attempt; 3 the harness failed."
)]
struct Arguments {
    #[command(subcommand)]
    verb: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one chaos test, and repeat it if it exercises too little
    Run(Box<Options>),
    /// Run one chaos test once; `run` and `soak` start these themselves
    #[command(hide = true)]
    Attempt(Box<Options>),
    /// Run many chaos tests in sequence, with consecutive seeds
    Soak(Box<soak::Soak>),
    /// Measure how long writes and reads pause after a single fault, and compare with the goals
    Recovery(Box<Recovery>),
    /// Check saved histories again
    Judge(judge::Recheck),
    /// Run only the clients, against a cluster whose faults are injected externally (jepsen/compose)
    Drive {
        /// host:port of each controller, in the order of their ids
        #[arg(long, value_delimiter = ',', required = true)]
        endpoints: Vec<String>,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Run a member of the entities workload; the harness starts these itself
    #[command(hide = true)]
    Member {
        #[arg(long)]
        index: usize,
        #[arg(long, value_delimiter = ',', required = true)]
        endpoints: Vec<String>,
        #[arg(long)]
        listen: String,
    },
    /// List the workloads and nemeses
    List,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.verb {
        Command::Run(options) => run_and_repeat(&options),
        Command::Attempt(options) => run_once(&options),
        Command::Drive { endpoints, options } => run::drive(&options, endpoints).and_then(|report| {
            print_report(&options, &report)?;
            Ok(report.judgement.verdict.status())
        }),
        Command::Judge(recheck) => recheck.run(),
        Command::Soak(soak) => soak::soak(&soak, soak.run.ground.seed()),
        Command::Recovery(recovery) => recover(&recovery),
        Command::Member {
            index,
            endpoints,
            listen,
        } => member::serve(index, &endpoints, &listen).map(|()| 0),
        Command::List => {
            list();
            Ok(0)
        }
    };
    match result {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            eprintln!("jepsen: {error:#}");
            ExitCode::from(HARNESS_FAILED_STATUS)
        }
    }
}

fn run_and_repeat(options: &Options) -> Result<u8> {
    let attempts = attempt::run(
        options,
        options.time,
        options.ground.seed(),
        options.ground.output,
    )?;
    print!("{}", attempts.last.summary);
    Ok(attempts.last.status)
}

fn run_once(options: &Options) -> Result<u8> {
    isolation::enter()?;
    hosts::check()?;
    let report = run::run(options)?;
    print_report(options, &report)?;
    Ok(attempt::status(&report.judgement))
}

fn recover(options: &Recovery) -> Result<u8> {
    isolation::enter()?;
    hosts::check()?;
    recovery::recovery(options)
}

fn print_report(options: &Options, report: &Report) -> Result<()> {
    match options.ground.output {
        Format::Text => print!("{}", report.text()),
        Format::Json => println!("{}", serde_json::to_string_pretty(report)?),
    }
    Ok(())
}

fn list() {
    let mut text = format!("workloads: {}\nnemeses:\n", workload::NAMES.join(" "));
    for kind in nemesis::all() {
        text += &format!("  {:<14} {}\n", kind.name(), kind.description());
    }
    // Ignore a closed pipe, as with `| head`.
    let _ = std::io::stdout().write_all(text.as_bytes());
}
