//! Repository automation. `cargo run -p xtask -- tidy` checks what rustc and clippy cannot: crate layers, the
//! sizes of files and functions, naming, and banned constructs.
//!
//! It only reports problems and never edits a file.

mod retry;
mod tidy;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};

/// Repository automation.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Check the repository's layout and style, and print each violation with its location and a fix.
    Tidy,
    /// Print the layer table: each crate and its allowed dependencies.
    Layers,
    /// Print a nextest filter of the failed tests in a JUnit report; fail unless all of them may be retried.
    Retryable {
        /// The path of the JUnit report.
        junit: PathBuf,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    match Arguments::parse().task {
        Task::Tidy => tidy::run(&root()?),
        Task::Retryable { junit } => {
            let report = std::fs::read_to_string(&junit);
            let report = report.with_context(|| format!("failed to read {}", junit.display()))?;
            println!("{}", retry::filter(&report)?);
            Ok(ExitCode::SUCCESS)
        }
        Task::Layers => {
            tidy::layers::print();
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Returns the repository root, the parent of this crate's directory. The path is read at run time, because
/// checkouts that share a target directory also share this binary.
fn root() -> anyhow::Result<PathBuf> {
    let manifest_dir = std::env::var_os("CARGO_MANIFEST_DIR")
        .context("CARGO_MANIFEST_DIR is not set; use `cargo run -p xtask`")?;
    let manifest_dir = PathBuf::from(manifest_dir);
    Ok(manifest_dir
        .parent()
        .context("CARGO_MANIFEST_DIR has no parent directory")?
        .to_path_buf())
}
