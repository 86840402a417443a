//! Checks that a checkout works anywhere: no file may contain a machine-specific path or a private package
//! mirror, and the lock file may use only the public registry.

use super::finding::Finding;

/// Machine-specific directories. The literals are split so that this file passes its own check.
const MACHINE_DIRECTORIES: &[&str] = &[
    concat!("/wo", "rk/"),
    concat!("/ro", "ot/"),
    concat!("/fa", "rm/"),
];

/// Fragments of the host names of private registries.
const PRIVATE_HOSTS: &[&str] = &[
    concat!("artif", "actory"),
    concat!("pkg", ".dev"),
    concat!("nexus", "-repo"),
];

/// The only source allowed in the lock file.
const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Checks any text file.
pub fn check(path: &str, text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let number = index + 1;
        for directory in MACHINE_DIRECTORIES {
            if starts_a_path(line, directory) {
                let problem = format!("contains the machine-specific path {directory}");
                findings.push(Finding::new(
                    path,
                    number,
                    problem,
                    "take the path from an argument or an environment variable",
                ));
            }
        }
        let lower = line.to_lowercase();
        for host in PRIVATE_HOSTS {
            if lower.contains(host) {
                let problem = format!("refers to the private package host {host}");
                findings.push(Finding::new(
                    path,
                    number,
                    problem,
                    "configure the registry outside the repository",
                ));
            }
        }
        if path.ends_with("Cargo.lock") && line.starts_with("source = ") && !line.contains(REGISTRY) {
            let problem = format!("locks a dependency outside crates.io: {line}");
            findings.push(Finding::new(
                path,
                number,
                problem,
                "use the crate from the public registry",
            ));
        }
    }
    findings
}

/// Returns whether `directory` occurs in `line` at the start of an absolute path, not inside a longer one.
fn starts_a_path(line: &str, directory: &str) -> bool {
    line.match_indices(directory).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || "._-})~*".contains(c))
    })
}
