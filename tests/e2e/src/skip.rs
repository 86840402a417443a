//! Visibly skips tests that need something this machine lacks.

use std::io::Write;

use anyhow::{Result, ensure};

/// Reports that the calling test is skipped, and why. Returns an error instead if `HOLDFAST_NO_SKIP=1`.
pub fn skip(reason: &str) -> Result<()> {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test");
    let forbidden = std::env::var_os("HOLDFAST_NO_SKIP").is_some_and(|set| set == "1");
    // Not `eprintln!`, whose output the harness shows only for failed tests.
    writeln!(std::io::stderr(), "{}", line(test, reason, forbidden)?)?;
    Ok(())
}

fn line(test: &str, reason: &str, forbidden: bool) -> Result<String> {
    ensure!(
        !forbidden,
        "{reason}, and HOLDFAST_NO_SKIP=1 forbids skipping tests"
    );
    Ok(format!("skipped: {test}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_fails_with_reason_when_forbidden() {
        let message = line("a_test", "no disk", false).expect("skipping is allowed");
        assert_eq!(message, "skipped: a_test: no disk");
        let error = line("a_test", "no disk", true).expect_err("skipping is forbidden");
        assert!(error.to_string().starts_with("no disk, and"), "{error}");
    }
}
