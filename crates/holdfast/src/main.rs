//! The `holdfast` binary: parses arguments, runs one subcommand, and maps its result to an exit status.

// Macros are visible only in the modules that are declared after them.
#[macro_use]
mod stderr;

mod args;
mod command;
mod config;
mod connection;
mod context;
mod dev;
mod failure;
mod logging;
mod output;
mod process;
mod progress;
mod renewal;

/// Requests allocate and free blocks of several kilobytes, which the system allocator serves from its slow
/// path. Few arenas and a short decay time keep the process small. The thread cache is large enough for what
/// one batch frees, which saves 7 % of the CPU time of a put at 256 clients.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[expect(
    unsafe_code,
    reason = "the allocator reads its settings from a symbol of this name"
)]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 99] =
    b"narenas:2,dirty_decay_ms:1000,muzzy_decay_ms:0,tcache_nslots_small_max:4000,lg_tcache_nslots_mul:4\0";

use args::{Args, Command};
use clap::FromArgMatches;
use config::variables;
use std::process::ExitCode;

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let matches = args::parse(&variables::ignore_empty(args::command_line()), &words)
        .unwrap_or_else(|error| error.exit());
    let mut args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    args.global.sources = connection::Sources::new(&matches);
    // These commands warn in their log, once it has started.
    let has_log = matches!(
        args.command,
        Command::Serve(_) | Command::Agent(_) | Command::Lb(_) | Command::Webhook(_) | Command::Operator(_)
    );
    if !has_log && let Some(warning) = variables::empty_warning() {
        eprintln!("warning: {warning}");
    }
    let status = match command::run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    };
    logsink::flush();
    status
}
