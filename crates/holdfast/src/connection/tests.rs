//! Tests of the precedence of flags, the environment and contexts.

use super::*;
use crate::args::Args;
use clap::{CommandFactory, FromArgMatches};
use std::path::PathBuf;

const CONTEXTS: &str = "\
current = 'dev'
contexts.dev = { endpoints = ['dev:1'], cacert = 'dev-ca', cert = 'dev-cert', key = 'dev-key' }
contexts.prod = { endpoints = ['prod:1'], cacert = 'prod-ca', token = 'prod-token' }";

/// Resolves options, and lists the resulting values. The options in `environment` count as variables.
fn resolve(flags: &str, environment: &str, token: Option<&str>, use_current: bool) -> Result<String> {
    let parse = |line: String| {
        let command = Args::command().mut_args(|flag| flag.env(None));
        command.get_matches_from(line.split_whitespace())
    };
    let ids = |options: &str| Sources::new(&parse(format!("holdfast auth whoami {options}"))).flags;
    let all = parse(format!("holdfast {environment} auth whoami {flags}"));
    let mut global = Args::from_arg_matches(&all).unwrap().global;
    global.sources.flags = ids(flags);
    global.sources.environment = ids(environment);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("contexts.toml");
    std::fs::write(&path, CONTEXTS).unwrap();
    let found = global.resolve(&ContextFile(Some(path)), token.map(str::to_owned), use_current)?;
    let paths = [
        found.cacert,
        found.cert,
        found.key,
        found.token_file,
        found.token.map(PathBuf::from),
    ];
    let paths = paths.iter().flatten().map(|path| path.display().to_string());
    Ok(found
        .endpoints
        .into_iter()
        .chain(paths)
        .collect::<Vec<_>>()
        .join(" "))
}

#[test]
fn flags_override_the_environment_which_overrides_the_context() {
    for (flags, environment, token, expected) in [
        ("", "", None, "dev:1 dev-ca dev-cert dev-key"),
        ("", "--context prod", None, "prod:1 prod-ca prod-token"),
        ("", "--context prod --cacert ca", Some("t"), "prod:1 ca t"),
        ("--token-file f", "--context prod", Some("t"), "prod:1 prod-ca f"),
        ("--token-file f", "", None, "dev:1 dev-ca dev-cert dev-key f"),
        // The controller would prefer a token to the certificate.
        (
            "--cert c --key k",
            "--context prod",
            Some("t"),
            "prod:1 prod-ca c k",
        ),
    ] {
        assert_eq!(
            resolve(flags, environment, token, true).unwrap(),
            expected,
            "{flags}; {environment}"
        );
    }
}

#[test]
fn credentials_stay_with_their_endpoints() {
    for (flags, environment, token, expected) in [
        ("--endpoints a:1", "", None, "a:1"),
        ("", "--endpoints a:1", None, "a:1"),
        ("--endpoints a:1", "--context prod", None, "a:1"),
        ("", "--endpoints a:1 --context prod", Some("t"), "a:1 t"),
        (
            "--context prod",
            "--endpoints a:1 --cert c",
            Some("t"),
            "prod:1 prod-ca prod-token",
        ),
        (
            "--context prod --endpoints a:1",
            "",
            None,
            "a:1 prod-ca prod-token",
        ),
    ] {
        assert_eq!(
            resolve(flags, environment, token, true).unwrap(),
            expected,
            "{flags}; {environment}"
        );
    }
}

#[test]
fn daemons_use_only_a_named_context() {
    assert_eq!(
        resolve("", "", None, false).unwrap(),
        Global::defaults().endpoints.join(" ")
    );
    assert_eq!(
        resolve("--context prod", "", None, false).unwrap(),
        "prod:1 prod-ca prod-token"
    );
    assert!(resolve("--context test", "", None, false).is_err());
}
