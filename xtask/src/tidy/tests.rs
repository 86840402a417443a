//! Tests each check on short snippets, both those it must report and those it must accept.

use super::*;

/// Checks `text` as the file `path`, and returns the lines of the findings that contain `fragment`.
fn lines(path: &str, text: &str, fragment: &str) -> Vec<usize> {
    let found = check_rust(path, text, &mut [])
        .into_iter()
        .chain(paths::check(path, text));
    let messages = found
        .map(|finding| finding.to_string())
        .filter(|message| message.contains(fragment));
    messages
        .map(|message| {
            message
                .split(':')
                .nth(1)
                .and_then(|line| line.parse().ok())
                .expect("file:line:")
        })
        .collect()
}

fn check(path: &str, text: &str, fragment: &str, expected: &[usize]) {
    assert_eq!(
        lines(path, text, fragment),
        expected,
        "{path}: {fragment}\n{text}"
    );
}

#[test]
fn file_needs_a_module_comment() {
    check(
        "crates/x/src/lib.rs",
        "//! Does a thing.\n",
        "module comment",
        &[],
    );
    check("crates/x/src/lib.rs", "use a;\n", "module comment", &[1]);
    check("crates/x/src/lib.rs", "//!\n", "module comment", &[1]);
    check("crates/x/src/lib.rs", "", "module comment", &[1]);
}

#[test]
fn no_file_is_named_mod() {
    assert!(header::check_path("crates/x/src/a/mod.rs").is_some());
    assert!(header::check_path("crates/x/src/a.rs").is_none());
}

#[test]
fn functions_are_limited_to_70_lines() {
    let function = |body: usize| format!("//! About it.\nfn long() {{\n{}}}\n", "    x();\n".repeat(body));
    check("crates/x/src/lib.rs", &function(98), "function", &[]);
    check("crates/x/src/lib.rs", &function(99), "function", &[2]);
    check("crates/x/src/lib/tests.rs", &function(99), "function", &[]);
    check("tests/e2e/src/lib.rs", &function(99), "function", &[]);
    let method = function(99).replace("fn long", "impl A { fn long") + "}\n";
    check("crates/x/src/lib.rs", &method, "function", &[2]);
    let default = function(99).replace("fn long", "trait A { fn long") + "}\n";
    check("crates/x/src/lib.rs", &default, "function", &[2]);
}

#[test]
fn documentation_does_not_lengthen_a_function() {
    let text = format!("//! About it.\n{}fn short() {{}}\n", "/// Words.\n".repeat(90));
    check("crates/x/src/lib.rs", &text, "function", &[]);
}

#[test]
fn files_are_limited_to_500_lines_before_tests() {
    let body = format!("//! About it.\n{}", "const A: u8 = 0;\n".repeat(499));
    check("crates/x/src/lib.rs", &body, "before tests", &[]);
    check(
        "crates/x/src/lib.rs",
        &(body.clone() + "\n\n"),
        "before tests",
        &[1],
    );
    let tests = "#[cfg(test)]\nmod tests {\n    fn a() {}\n}\n";
    check(
        "crates/x/src/lib.rs",
        &(body.clone() + tests),
        "before tests",
        &[],
    );
    check(
        "crates/x/src/a/tests.rs",
        &(body.clone() + &body[14..]),
        "before tests",
        &[],
    );
}

#[test]
fn inline_tests_are_limited_to_100_lines() {
    let tests = |n: usize| {
        format!(
            "//! About it.\n#[cfg(test)]\nmod tests {{\n{}}}\n",
            "    use a;\n".repeat(n)
        )
    };
    check("crates/x/src/lib.rs", &tests(97), "inline tests", &[]);
    check("crates/x/src/lib.rs", &tests(98), "inline tests", &[2]);
}

#[test]
fn banned_words_in_names() {
    let path = "crates/x/src/lib.rs";
    check(path, "//! About it.\nstruct LeaseManager;\n", "manager", &[2]);
    check(path, "//! About it.\nfn key_helpers() {}\n", "helper", &[2]);
    check(
        path,
        "//! About it.\nstruct A { tablet_id: u8 }\n",
        "tablet",
        &[2],
    );
    check(
        path,
        "//! About it.\nfn f() { let master = 1; }\n",
        "master",
        &[2],
    );
    check(path, "//! About it.\nuse a::b as misc;\n", "misc", &[2]);
    check(
        path,
        "//! About it.\nuse tokio_util::sync;\nfn utilization() {}\n",
        "the word",
        &[],
    );
    check(
        path,
        "//! About it.\n// The tablet manager.\nconst A: &str = \"helper\";\n",
        "the word",
        &[],
    );
    assert!(!words::check_path("crates/x/src/utils.rs").is_empty());
    assert!(words::check_path("crates/x/src/utilization.rs").is_empty());
}

#[test]
fn names_are_split_into_words() {
    assert_eq!(words::words_of("LeaseManager"), ["lease", "manager"]);
    assert_eq!(
        words::words_of("lease_manager-2.rs"),
        ["lease", "manager", "2", "rs"]
    );
    assert_eq!(words::words_of("__x"), ["x"]);
}

#[test]
fn pure_crates_reject_nondeterminism() {
    let clock = "//! About it.\nuse std::time::{Duration, Instant};\n";
    check("crates/machine/src/a.rs", clock, "Instant", &[2]);
    check("crates/planner/src/a.rs", clock, "Instant", &[2]);
    check("crates/server/src/a.rs", clock, "Instant", &[]);
    check("crates/machine/src/a/tests.rs", clock, "Instant", &[]);
    check(
        "crates/machine/src/a.rs",
        "//! About it.\nasync fn f() {}\n",
        "async",
        &[2],
    );
    check(
        "crates/machine/src/a.rs",
        "//! About it.\nfn f() -> std::collections::HashMap<u8, u8> {}\n",
        "HashMap",
        &[2],
    );
    check(
        "crates/machine/src/a.rs",
        "//! About it.\nfn f(a: A) { a.net(); }\n",
        "pure",
        &[],
    );
    let tests = "//! About it.\n#[cfg(test)]\nmod tests {\n    use std::collections::HashMap;\n}\n";
    check("crates/machine/src/a.rs", tests, "HashMap", &[]);
}

#[test]
fn wrapped_libraries_stay_in_their_crate() {
    let text = "//! About openraft.\nuse openraft::Raft;\n";
    check("crates/raft/src/a.rs", text, "openraft", &[]);
    check("crates/server/src/a.rs", text, "outside crate", &[2]);
    check(
        "crates/server/src/a.rs",
        "//! About openraft.\nfn f() { let openraft = 1; }\n",
        "outside crate",
        &[],
    );
    check(
        "crates/server/src/a.rs",
        "//! About it.\nuse rocksdb::DB;\n",
        "outside crate",
        &[2],
    );
}

#[test]
fn sockets_go_through_env() {
    let text = "//! About it.\nuse tokio::net::TcpStream;\n";
    check("crates/server/src/a.rs", text, "bypasses", &[2]);
    check("crates/env/src/net.rs", text, "bypasses", &[]);
    check("crates/server/src/a/tests.rs", text, "bypasses", &[]);
}

#[test]
fn injected_bugs_must_be_statements() {
    let text = "//! About it.
fn f() {
    if injected_bug::is_enabled(A) && x {}
    if x || injected_bug::is_enabled(B) {}
    let y = if injected_bug::is_enabled(C) { 1 } else { 2 };
}
";
    check("crates/x/src/lib.rs", text, "injected bug", &[4, 5]);
}

#[test]
fn unfinished_code_and_ignored_tests_are_rejected() {
    let path = "crates/x/src/lib.rs";
    check(path, "//! About it.\nfn f() { todo!() }\n", "todo", &[2]);
    check(
        path,
        "//! About it.\nfn f() {\n    unimplemented!(\"x\")\n}\n",
        "unimplemented",
        &[3],
    );
    check(path, "//! About it.\nfn f() { dbg!(1); }\n", "dbg", &[2]);
    check(
        path,
        "//! About it.\n// todo!\nfn todo() { todo(); }\n",
        "todo!",
        &[],
    );
    check(
        path,
        "//! About it.\n#[test]\n#[ignore]\nfn f() {}\n",
        "ignore",
        &[3],
    );
    check(
        path,
        "//! About it.\n#[test]\n#[ignore = \"slow\"]\nfn f() {}\n",
        "ignore",
        &[3],
    );
    check(
        path,
        "//! About it.\nfn f() { let ignore = [1]; g([ignore]); }\n",
        "disables a test",
        &[],
    );
}

#[test]
fn tests_may_sleep_only_while_polling() {
    let fixed_sleep = "//! About it.\nfn f() { std::thread::sleep(d); }\n";
    check("tests/e2e/tests/kill.rs", fixed_sleep, "sleep", &[2]);
    check("crates/x/src/a/tests.rs", fixed_sleep, "sleep", &[2]);
    check("crates/x/src/a.rs", fixed_sleep, "sleep", &[]);
    let durable = "//! About it.\nfn f() { ctx.sleep(d); }\nfn g() { clock.sleep(d); }\n";
    check("tests/e2e/tests/kill.rs", durable, "sleep", &[3]);
    let polling = "//! About it.\nfn ready(limit: D) { loop { std::thread::sleep(d); } }\n";
    check("tests/e2e/src/lib.rs", polling, "sleep", &[]);
    let endless = "//! About it.\nfn ready() { loop { std::thread::sleep(d); } }\nfn limit() {}\n";
    check("tests/e2e/src/lib.rs", endless, "sleep", &[2]);
}

#[test]
fn machine_paths_and_private_registries_are_rejected() {
    let machine_path = concat!("//! About it.\n// see /wo", "rk/here\n");
    check("crates/x/src/a.rs", machine_path, "machine-specific", &[2]);
    check(
        "crates/x/src/a.rs",
        concat!("//! About it.\n// see docs/wo", "rk/here\n"),
        "machine-specific",
        &[],
    );
    let host = concat!("//! About it.\n// https://x.Artif", "actory.example\n");
    check("crates/x/src/a.rs", host, "package host", &[2]);
    let lock = "[[package]]\nsource = \"registry+https://github.com/rust-lang/crates.io-index\"\nsource = \"git+x\"\n";
    assert_eq!(paths::check("Cargo.lock", lock).len(), 1);
}

#[test]
fn dependencies_follow_the_layer_table() {
    let members: Vec<String> = layers::members().map(str::to_string).collect();
    let found = |name: &str, dependency: &str| {
        let text = format!("[dependencies]\n{dependency}.workspace = true\n");
        let findings =
            layers::check_dependencies("x/Cargo.toml", &text, name, [dependency].into_iter(), &members);
        findings.iter().map(Finding::to_string).collect::<Vec<_>>()
    };
    assert!(found("machine", "types").is_empty());
    assert!(found("holdfast", "storage").is_empty());
    assert!(found("raft", "openraft").is_empty());
    assert!(found("machine", "storage")[0].starts_with("x/Cargo.toml:2: `machine` (layer 2) may not depend"));
    assert!(found("bench", "server")[0].contains("may not depend on `server`"));
    assert!(found("server", "holdfast-client")[0].contains("may not depend on `holdfast-client`"));
    assert!(found("server", "openraft")[0].contains("only raft"));
    assert!(found("storage", "anyhow")[0].contains("thiserror"));
    assert!(found("machine", "tokio")[0].contains("pure crate"));
    assert!(found("nowhere", "types")[0].contains("in no layer"));
}

#[test]
fn rows_list_only_lower_layers() {
    layers::assert_ordered();
}
