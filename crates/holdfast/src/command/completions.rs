//! `holdfast completions`: prints a shell completion script.

use crate::args::command_line;
use crate::failure::Result;
use crate::output::print;

use clap_complete::Shell;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast completions bash > /etc/bash_completion.d/holdfast
  holdfast completions zsh > \"${fpath[1]}/_holdfast\"")]
pub struct Args {
    /// The shell to generate the script for
    pub shell: Shell,
}

/// Prints the script.
pub fn run(args: &Args) -> Result {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command_line(), "holdfast", &mut script);
    print(String::from_utf8_lossy(&script).trim_end())
}
