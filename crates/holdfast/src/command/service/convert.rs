//! `holdfast service convert`: turns a SkyServe YAML file into a service file.

use crate::failure::Result;
use crate::output::Output;
use std::io::IsTerminal;
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast service convert skyserve.yaml > web.toml
  holdfast service convert skyserve.yaml --name web | holdfast service apply - --dry-run

Fields that have no counterpart are listed in comments at the top of the result. No cluster is contacted.")]
pub struct Convert {
    /// SkyServe YAML file, or - for standard input
    file: PathBuf,
    /// Name of the service [default: the file's `name`, or its file name]
    #[arg(long)]
    name: Option<String>,
}

/// Runs the command.
pub fn run(output: &Output, args: Convert) -> Result {
    let conversion = spec::skyserve::convert(&args.file, args.name.as_deref())?;
    // The comments are out of sight when the result is redirected.
    if !output.is_json() && !std::io::stdout().is_terminal() {
        for omitted in &conversion.omitted {
            eprintln!("warning: not converted: {}: {}", omitted.field, omitted.advice);
        }
    }
    output.show(&conversion, |_| conversion.file.trim_end().to_owned())
}
