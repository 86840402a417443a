//! `holdfast man`: generates the manual pages, for packaging.

use crate::failure::{Failure, Result};

use std::path::PathBuf;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast man /usr/local/share/man/man1")]
pub struct Args {
    /// Output directory; created if it does not exist
    pub dir: PathBuf,
}

/// Writes `holdfast.1` and one page per subcommand, such as `holdfast-service-apply.1`.
pub fn run(args: &Args) -> Result {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(crate::args::command_line(), &args.dir))
        .map_err(|error| {
            Failure::failed(format!(
                "cannot write manual pages to {}: {error}",
                args.dir.display()
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_a_page_per_visible_command() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path().join("man1");
        run(&Args { dir: dir.clone() }).expect("written");
        for page in ["holdfast.1", "holdfast-serve.1", "holdfast-service-apply.1"] {
            let text = std::fs::read_to_string(dir.join(page)).expect(page);
            assert!(text.contains("Examples:"), "{page}: {text}");
        }
        assert!(!dir.join("holdfast-man.1").exists());
    }
}
