//! The table of crate layers, and the check that the manifests follow it. docs/design/architecture-layers.md
//! gives the reasons for the layers.

use std::path::Path;

use anyhow::Context;
use cargo_metadata::{DependencyKind, MetadataCommand, Package};

use super::bans::PURE_CRATES;
use super::finding::Finding;

/// One crate: its layer, and the workspace crates it may depend on.
pub struct Row {
    layer: u8,
    name: &'static str,
    allowed: &'static [&'static str],
}

const fn row(layer: u8, name: &'static str, allowed: &'static [&'static str]) -> Row {
    Row { layer, name, allowed }
}

/// The crates that every feature crate may use, written as `+kernel` in a row.
const KERNEL: &[&str] = &[
    "types",
    "env",
    "machine",
    "proto",
    "storage",
    "raft",
    "node",
    "telemetry",
];

/// The crate that the tests of every crate may use. A row lists it only to allow a regular dependency.
const TESTKIT: &str = "testkit";

/// The layer table. A crate may depend only on crates of lower layers.
#[rustfmt::skip]
pub const LAYERS: &[Row] = &[
    row(0, "holdfast-id", &[]),
    row(0, "holdfast-file", &[]),
    row(0, "holdfast-cron", &[]),
    row(0, "jinja", &[]),
    row(1, "pki", &["holdfast-file"]),
    row(1, "keyring", &["holdfast-file"]),
    row(2, "holdfast-tls", &["pki", "holdfast-file"]),
    row(1, "types", &["holdfast-id"]),
    row(1, "env", &[]),
    row(1, "logsink", &[]),
    row(1, "telemetry", &[]),
    row(1, "holdfast-api", &["holdfast-id"]),
    row(1, "xtask", &[]),
    row(2, "machine", &["types"]),
    row(2, "checker", &["types"]),
    row(2, "testkit", &["env"]),
    row(2, "proto", &["holdfast-api"]),
    row(3, "holdfast-client", &["holdfast-api", "holdfast-tls", "pki", "holdfast-file"]),
    row(3, "service-machine", &["types", "machine", "holdfast-cron"]),
    row(4, "entity-machine", &["types", "machine", "service-machine"]),
    row(5, "state-machine", &["machine", "service-machine", "entity-machine"]),
    row(5, "holdfast-entity", &["holdfast-api", "holdfast-client", "holdfast-tls", "holdfast-cron"]),
    row(5, "spec", &["types", "machine", "holdfast-api", "service-machine", "holdfast-file", "jinja"]),
    row(5, "storage", &["types", "machine", "holdfast-file"]),
    row(5, "etcd-snapshot", &["types", "machine"]),
    row(6, "planner", &["types", "machine", "checker", "spec", "service-machine", "entity-machine"]),
    row(6, "repository", &["types", "env", "machine", "holdfast-api", "storage", "keyring"]),
    row(6, "raft", &["types", "env", "machine", "proto", "storage", "holdfast-tls", "telemetry"]),
    row(6, "agent", &["types", "env", "logsink", "proto", "holdfast-client", "holdfast-tls", "pki", "holdfast-file", "jinja"]),
    row(6, "lb", &["types", "env", "logsink", "proto", "holdfast-client", "holdfast-tls", "pki", "holdfast-file"]),
    row(7, "kubernetes", &["types", "env", "proto", "agent", "holdfast-client", "holdfast-tls", "pki"]),
    row(7, "node", &["types", "env", "logsink", "machine", "proto", "storage", "raft", "holdfast-tls", "telemetry", "holdfast-file"]),
    row(8, "operator", &["env", "kubernetes", "spec", "service-machine", "holdfast-client", "keyring", "pki"]),
    row(8, "auth", &["+kernel", "keyring", "holdfast-tls", "pki", "holdfast-file"]),
    row(8, "watch", &["+kernel"]),
    row(8, "cluster", &["+kernel", "planner"]),
    row(9, "etcd", &["+kernel", "watch", "etcd-snapshot", "auth"]),
    row(9, "orchestrator", &["+kernel", "holdfast-tls", "planner", "spec", "watch", "auth", "service-machine", "entity-machine"]),
    row(9, "entity-service", &["+kernel", "planner", "auth", "holdfast-entity", "holdfast-client", "entity-machine"]),
    row(9, "backup", &["+kernel", "planner", "repository", "cluster", "etcd-snapshot", "auth", "keyring", "service-machine", "entity-machine", "state-machine"]),
    row(9, "console", &["+kernel", "auth", "spec", "holdfast-client", "service-machine"]),
    row(10, "server", &["+kernel", "console", "watch", "cluster", "etcd", "orchestrator", "entity-service", "backup", "logsink", "auth", "keyring", "state-machine"]),
    row(11, "holdfast", &["+kernel", "auth", "backup", "server", "agent", "kubernetes", "operator", "lb", "spec", "service-machine", "holdfast-client", "holdfast-entity", "logsink", "keyring", "holdfast-tls", "pki", "holdfast-file"]),
    row(11, "released-client", &["holdfast-client", "holdfast-entity"]),
    row(11, "examples", &["holdfast-client", "holdfast-entity"]),
    row(11, "bench", &["types", "holdfast-client", "holdfast-entity", "holdfast-tls", "testkit"]),
    row(7, "workload", &["types", "env", "machine", "checker", "proto", "storage", "repository", "agent", "holdfast-client", "holdfast-entity", "holdfast-tls", "service-machine"]),
    row(11, "fuzz", &["+kernel", "repository", "watch", "etcd", "backup", "server", "etcd-snapshot", "service-machine", "state-machine", "holdfast-file", "spec"]),
    row(11, "e2e", &["types", "proto", "holdfast-client", "holdfast-entity", "checker", "machine", "storage", "holdfast-tls", "pki", "keyring", "testkit"]),
    row(12, "sim", &["+kernel", "repository", "backup", "server", "holdfast-client", "holdfast-entity", "checker", "workload", "service-machine"]),
    row(12, "jepsen", &["types", "env", "proto", "storage", "repository", "holdfast-client", "holdfast-entity", "holdfast-tls", "keyring", "checker", "workload", "testkit"]),
    row(13, "workspace-features", &["sim", "e2e", "fuzz"]),
];

/// External crates that only some workspace crates may use, as (crate, allowed users, suggested fix).
const RESTRICTED_DEPENDENCIES: &[(&str, &[&str], &str)] = &[
    ("openraft", &["raft"], "use the API of crate `raft`"),
    ("rocksdb", &["storage"], "use the traits of crate `storage`"),
    (
        "librocksdb-sys",
        &["storage"],
        "use the traits of crate `storage`",
    ),
    (
        "anyhow",
        &["holdfast", "sim", "bench", "e2e", "jepsen", "xtask"],
        "define an error type with thiserror",
    ),
];

/// The external crates that the pure crates may use.
const PURE_DEPENDENCIES: &[&str] = &[
    "bytes",
    "prost",
    "thiserror",
    "xxhash-rust",
    "proptest",
    "proptest-state-machine",
];

/// Additional dependencies of `checker`, for history files and a third-party anomaly checker.
const CHECKER_DEPENDENCIES: &[&str] = &["adya", "serde", "serde_json"];

/// Checks the manifests of the workspace at `root`.
pub fn check(root: &Path) -> anyhow::Result<Vec<Finding>> {
    let manifest = root.join("Cargo.toml");
    let metadata = MetadataCommand::new()
        .manifest_path(&manifest)
        .no_deps()
        .other_options(vec!["--offline".to_string()])
        .exec()
        .context("failed to read the workspace metadata")?;
    let members: Vec<String> = metadata
        .packages
        .iter()
        .map(|package| package.name.to_string())
        .collect();
    let mut findings = Vec::new();
    for package in &metadata.packages {
        let path = package
            .manifest_path
            .strip_prefix(root)
            .map_or(package.manifest_path.as_str(), |p| p.as_str());
        let text = std::fs::read_to_string(&package.manifest_path)
            .with_context(|| format!("failed to read {path}"))?;
        let dependencies = package
            .dependencies
            .iter()
            .filter(|dependency| dependency.name != TESTKIT || dependency.kind != DependencyKind::Development)
            .map(|dependency| dependency.name.as_str());
        findings.extend(check_dependencies(
            path,
            &text,
            package.name.as_ref(),
            dependencies,
            &members,
        ));
        findings.extend(check_manifest(path, &text, package));
    }
    Ok(findings)
}

/// Checks the dependencies of one crate.
pub fn check_dependencies<'a>(
    path: &str,
    text: &str,
    name: &str,
    dependencies: impl Iterator<Item = &'a str>,
    members: &[String],
) -> Vec<Finding> {
    let Some(row) = LAYERS.iter().find(|row| row.name == name) else {
        let fix = "add a row to xtask/src/tidy/layers.rs";
        return vec![Finding::new(
            path,
            0,
            format!("crate `{name}` is in no layer"),
            fix,
        )];
    };
    let mut findings = Vec::new();
    for dependency in dependencies {
        let line = line_of(text, dependency);
        if members.iter().any(|member| member == dependency) {
            if !allows(row, dependency) {
                let problem = format!("`{name}` (layer {}) may not depend on `{dependency}`", row.layer);
                let fix = format!(
                    "use only {:?}, or change the table and give the reason in docs/design",
                    row.allowed
                );
                findings.push(Finding::new(path, line, problem, fix));
            }
            continue;
        }
        let reserved = RESTRICTED_DEPENDENCIES
            .iter()
            .find(|(restricted, owners, _)| *restricted == dependency && !owners.contains(&name));
        if let Some((_, owners, fix)) = reserved {
            let problem = format!(
                "`{name}` may not depend on `{dependency}` (only {})",
                owners.join(", ")
            );
            findings.push(Finding::new(path, line, problem, *fix));
        }
        let checker_only = name == "checker" && CHECKER_DEPENDENCIES.contains(&dependency);
        let pure = PURE_CRATES.contains(&name);
        if pure && !checker_only && !PURE_DEPENDENCIES.contains(&dependency) {
            let problem = format!("pure crate `{name}` depends on `{dependency}`");
            findings.push(Finding::new(
                path,
                line,
                problem,
                format!("use only {PURE_DEPENDENCIES:?}"),
            ));
        }
    }
    findings
}

fn allows(row: &Row, dependency: &str) -> bool {
    row.allowed.contains(&dependency) || (row.allowed.contains(&"+kernel") && KERNEL.contains(&dependency))
}

/// Checks a crate's directory name, version, Cargo features and lints.
fn check_manifest(path: &str, text: &str, package: &Package) -> Vec<Finding> {
    let mut findings = Vec::new();
    let directory = package
        .manifest_path
        .parent()
        .and_then(|parent| parent.file_name())
        .unwrap_or("");
    if directory != package.name.as_str() && format!("holdfast-{directory}") != package.name.as_str() {
        let problem = format!("crate `{}` is in directory `{directory}`", package.name);
        findings.push(Finding::new(
            path,
            0,
            problem,
            "name the directory after the crate",
        ));
    }
    if !text.contains("version.workspace = true") {
        let problem = format!("sets its own version, {}", package.version);
        findings.push(Finding::new(
            path,
            line_of(text, "version"),
            problem,
            "version.workspace = true",
        ));
    }
    // The client's `etcd` feature lets its users build without `protoc`.
    if !package.features.is_empty() && package.name != "holdfast-client" {
        let problem = "declares Cargo features";
        findings.push(Finding::new(
            path,
            line_of(text, "[features]"),
            problem,
            "select the behaviour at run time",
        ));
    }
    if !text.contains("[lints]\nworkspace = true") {
        findings.push(Finding::new(
            path,
            0,
            "does not inherit the workspace lints",
            "add [lints] workspace = true",
        ));
    }
    findings
}

fn line_of(text: &str, start: &str) -> usize {
    text.lines()
        .position(|line| line.starts_with(start))
        .map_or(0, |index| index + 1)
}

/// Prints the table.
pub fn print() {
    for row in LAYERS {
        println!("{} {:<16} {}", row.layer, row.name, row.allowed.join(" "));
    }
}

/// Returns the names of the crates in the table.
#[cfg(test)]
pub fn members() -> impl Iterator<Item = &'static str> {
    LAYERS.iter().map(|row| row.name)
}

/// Asserts that each row lists only crates of lower layers.
#[cfg(test)]
pub fn assert_ordered() {
    for row in LAYERS {
        for name in members().filter(|name| allows(row, name)) {
            let below = LAYERS
                .iter()
                .find(|other| other.name == name)
                .expect("every crate has a row");
            assert!(below.layer < row.layer, "{} depends on {}", row.name, below.name);
        }
    }
}
