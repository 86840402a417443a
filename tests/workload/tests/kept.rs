//! Tests saved histories: a reloaded history gets the same verdict, an edited one is reported as a violation,
//! and a corrupt file is rejected with its name and line.

use std::path::{Path, PathBuf};

use checker::history;
use checker::page::Background;
use serde_json::{Value, json};
use workload::Finding;
use workload::artifacts::{draw, load, save};
use workload::record::{GARBLED, parse_number};

/// Formats a successful operation, with its own client id, as a line of a history file.
fn line(at: u64, request: &Value, response: &Value) -> String {
    json!({
        "client": at, "node": 1, "call_ns": at * 10, "return_ns": at * 10 + 5, "ask": request, "outcome": { "ok": response },
    })
    .to_string()
}

fn lines(workload: &str, operations: &[(Value, Value)], metadata: &Value) -> Vec<String> {
    let mut lines = vec![json!({ "format": history::FORMAT, "workload": workload }).to_string()];
    let operations = (1..).zip(operations);
    lines.extend(operations.map(|(at, (request, response))| line(at, request, response)));
    lines.push(format!(
        "{{\"beside\":{}}}",
        json!({ "calm": false, "known": metadata })
    ));
    lines
}

fn registers() -> Vec<String> {
    let keyed = |key: &str, request: Value| json!({ "key": key, "ask": request });
    let operations = [
        (keyed("r1", json!({ "write": 7 })), json!("done")),
        (keyed("r2", json!({ "write": 8 })), json!("done")),
        (keyed("r1", json!("read")), json!({ "value": 7 })),
        (
            keyed("r1", json!({ "cas": { "from": 7, "to": 9 } })),
            json!({ "swapped": true }),
        ),
        (keyed("r1", json!("read")), json!({ "value": 9 })),
    ];
    lines("register", &operations, &Value::Null)
}

fn kv() -> Vec<String> {
    let pair = |value: &str, modified: i64| {
        json!({
            "key": "k1", "value": value, "created": 2, "modified": modified, "version": modified - 1, "lease": 0,
        })
    };
    let put = |value: &str| json!({ "put": { "key": "k1", "value": value, "lease": 0 } });
    let range = json!({ "range": { "key": "k0", "end": "k5", "revision": 0, "serializable": false } });
    let response = |revision: i64, body: Value| json!({ "revision": revision, "body": body });
    let operations = [
        (put("a"), response(2, json!({ "put": null }))),
        (put("b"), response(3, json!({ "put": pair("a", 2) }))),
        (range, response(3, json!({ "range": [pair("b", 3)] }))),
    ];
    let log = json!({ "2": [{ "put": pair("a", 2) }], "3": [{ "put": pair("b", 3) }] });
    lines("kv", &operations, &json!({ "log": log, "apart": null }))
}

fn leases() -> Vec<String> {
    let keyed = |request: &str| json!({ "key": "l1", "ask": request });
    let operations = [
        (keyed("grant"), json!("done")),
        (keyed("keep_alive"), json!({ "alive": true })),
        (keyed("read"), json!({ "there": true })),
    ];
    lines("lease", &operations, &json!({ "l1": 3 }))
}

fn watches() -> Vec<String> {
    let event = |revision: i64| {
        let pair = json!({
            "key": "k01", "value": "v", "created": 2, "modified": revision, "version": revision - 1, "lease": 0,
        });
        json!({ "put": pair })
    };
    let received = |revision: i64| {
        let observed = json!({ "revision": revision, "event": event(revision), "previous": null });
        json!({ "told": { "events": { "events": [observed], "fragment": false } } })
    };
    let operations = [
        (json!({ "put": { "key": "k01", "value": "v" } }), json!("done")),
        (json!({ "watch": 0 }), received(2)),
        (json!({ "watch": 0 }), received(3)),
    ];
    let watch =
        json!({ "key": "k00", "end": "k09", "start": 2, "puts": true, "deletes": true, "previous": false });
    let log = json!([{ "2": [event(2)], "3": [event(3)] }, 3]);
    lines("watch", &operations, &json!({ "watches": [watch], "log": log }))
}

fn snapshots() -> Vec<String> {
    let pair = json!({ "key": "k1", "value": "a", "created": 2, "modified": 2, "version": 1, "lease": 0 });
    let put = json!({ "store": { "put": { "key": "k1", "value": "a", "lease": 0 } } });
    let order = json!({ "session": 7, "seq": 1, "at_least": 0 });
    let operations = [
        (
            put,
            json!({ "store": { "revision": 2, "body": { "put": null } } }),
        ),
        (json!("look"), json!({ "at": { "revision": 2, "index": 10 } })),
        (
            json!({ "take": order }),
            json!({ "taken": { "ids": [1], "set": 4, "taken": [[1, 10]] } }),
        ),
    ];
    let snapshot = json!({
        "name": "1/10", "index": 10, "damage": null, "space": [2, [pair]], "jobs": [], "sessions": [],
    });
    let published = json!({ "snapshots": [snapshot], "sets": [4] });
    let log = json!({ "2": [{ "put": pair }] });
    lines(
        "snapshots",
        &operations,
        &json!({ "log": log, "published": published }),
    )
}

fn ids() -> Vec<String> {
    let operations = [(json!("draw"), json!(71)), (json!("draw"), json!(72))];
    lines("unique", &operations, &Value::Null)
}

fn file(dir: &Path, lines: &[String]) -> PathBuf {
    let path = dir.join("kept.jsonl");
    std::fs::write(&path, lines.join("\n") + "\n").expect("written");
    path
}

/// Checks a history file, asserts that saving and reloading it in both formats gives the same result, and
/// returns the findings with the first timeline.
fn check_file(lines: &[String]) -> (Vec<Finding>, Option<String>) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let workload = load(&file(dir.path(), lines)).expect("readable");
    let findings = workload.recorder().check();
    save(dir.path(), &*workload).expect("saved");
    for extension in ["jsonl", "edn"] {
        let reloaded = dir.path().join(format!("{}.{extension}", workload.name()));
        let reloaded = load(&reloaded).expect("readable");
        assert_eq!(reloaded.recorder().check(), findings, "{extension}");
        assert_eq!(
            reloaded.recorder().tally(),
            workload.recorder().tally(),
            "{extension}"
        );
    }
    let pages = draw(dir.path(), &*workload, &findings, &|_| Background::default()).expect("rendered");
    let page = pages
        .first()
        .map(|page| std::fs::read_to_string(page).expect("a page"));
    (findings, page)
}

#[test]
fn valid_histories_stay_valid_after_reload() {
    for lines in [registers(), kv(), leases(), watches(), snapshots(), ids()] {
        assert_eq!(check_file(&lines), (Vec::new(), None), "{lines:?}");
    }
}

#[test]
fn edited_histories_are_reported_and_rendered() {
    let check =
        |mut lines: Vec<String>, at: usize, change: &dyn Fn(&str) -> Option<String>, expected: &[&str]| {
            match change(&lines[at]) {
                Some(changed) => lines[at] = changed,
                None => drop(lines.remove(at)),
            }
            let (findings, page) = check_file(&lines);
            let page = page.unwrap_or_default();
            assert!(!findings.is_empty(), "{lines:?}");
            for expected in expected {
                assert!(
                    page.contains(expected),
                    "{expected} is missing in {findings:?}\n{page}"
                );
            }
        };
    let dropped = |_: &str| None;
    let other = |from: &'static str, to: &'static str| {
        move |line: &str| {
            assert!(line.contains(from), "{line}");
            Some(line.replace(from, to))
        }
    };
    check(
        registers(),
        1,
        &dropped,
        &["<h1>register r1</h1>", "not linearizable"],
    );
    check(
        registers(),
        5,
        &other("9}", "7}"),
        &["<h1>register r1</h1>", "class=\"order\">3 "],
    );
    // A revision without a writer is attributed to the first operation that observed it.
    check(
        kv(),
        1,
        &dropped,
        &["<h1>kv k1</h1>", "no operation wrote revision 2"],
    );
    check(
        kv(),
        3,
        &other("\"b\"", "\"a\""),
        &["<h1>kv k0</h1>", "class=\"impossible\""],
    );
    check(
        leases(),
        3,
        &other("true", "false"),
        &["<h1>lease l1</h1>", "early"],
    );
    check(watches(), 2, &dropped, &["<h1>watch 0</h1>", "was skipped"]);
    check(
        ids(),
        2,
        &other("72", "71"),
        &["<h1>unique 71</h1>", "already allocated", "class=\"against\""],
    );
    check(
        snapshots(),
        4,
        &other("\"sets\":[4]", "\"sets\":[]"),
        &[
            "<h1>snapshots published</h1>",
            "set 4 is the newest but does not exist",
        ],
    );
}

/// Joins the texts of the findings.
fn join_texts(findings: Vec<Finding>) -> String {
    let texts: Vec<String> = findings.into_iter().map(|finding| finding.text).collect();
    texts.join("; ")
}

#[test]
fn garbled_response_is_a_violation() {
    let garbled = parse_number("7\u{fffd}");
    assert_eq!((garbled, parse_number("7")), (GARBLED, 7));
    let read = |key: &str, observed: Value| json!(["r", key, observed]);
    let transfer = json!({ "transfer": { "from": 0, "to": 1, "amount": 1 } });
    let balances = json!({ "0": 99, "1": 101, "2": 100, "3": 100, "4": -1_000_000_000 });
    let keyed = |request: Value| json!({ "key": "r1", "ask": request });
    for (workload, operations, expected) in [
        (
            "register",
            [
                (keyed(json!({ "write": 7 })), json!("done")),
                (keyed(json!("read")), json!({ "value": garbled })),
            ],
            "not linearizable",
        ),
        (
            "append",
            [
                (json!([["append", "l1", 7]]), json!([["append", "l1", 7]])),
                (
                    json!([read("l1", Value::Null)]),
                    json!([read("l1", json!([garbled]))]),
                ),
            ],
            "never appended",
        ),
        (
            "set",
            [
                (json!({ "add": 7 }), json!("added")),
                (json!("read"), json!({ "elements": [7, garbled] })),
            ],
            "phantom element",
        ),
        (
            "bank",
            [
                (transfer, json!({ "transferred": true })),
                (json!("read"), json!({ "balances": balances })),
            ],
            "account 4 has -1000000000",
        ),
    ] {
        let words = join_texts(check_file(&lines(workload, &operations, &Value::Null)).0);
        assert!(words.contains(expected), "{workload}: {words}");
    }
}

#[test]
fn unusable_evidence_is_reported_even_for_short_histories() {
    let mut with_gap = watches();
    let end = with_gap.pop().expect("the end");
    with_gap.push(end.replace("\"2\":", "\"4\":"));
    assert_eq!(
        join_texts(check_file(&with_gap).0),
        "undecided: log is missing revision 2"
    );
    let mut diverged = kv();
    let end = diverged.pop().expect("the end");
    diverged.push(end.replace("\"apart\":null", "\"apart\":\"logs diverge\""));
    assert_eq!(join_texts(check_file(&diverged).0), "logs diverge");
    // A client with overlapping operations is malformed, and EDN cannot represent it, so skip the round trip.
    let mut overlapping = leases();
    overlapping[2] = overlapping[2]
        .replace("\"client\":2", "\"client\":1")
        .replace("\"call_ns\":20", "\"call_ns\":12");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let overlapping = load(&file(dir.path(), &overlapping)).expect("readable");
    let words = join_texts(overlapping.recorder().check());
    assert!(words.starts_with("undecided: operation 1: client"), "{words}");
}

#[test]
fn load_errors_name_the_file_and_line() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let lines = registers();
    let rejected = |path: &Path, expected: &str| {
        let Err(error) = load(path) else {
            panic!("load succeeded, expected error: {expected}");
        };
        let (file, text) = error.split_once(": ").expect("a file");
        assert_eq!(file, path.display().to_string());
        assert!(text.starts_with(expected), "{text}");
    };
    rejected(&file(dir.path(), &lines[..4]), "line 5: history is truncated");
    let mut torn = lines.clone();
    torn[3].truncate(20);
    rejected(&file(dir.path(), &torn), "line 4: ");
    rejected(&file(dir.path(), &["{}".to_owned()]), "line 1: ");
    let mut other = lines.clone();
    other[0] = other[0].replace("register", "nothing");
    rejected(&file(dir.path(), &other), "unknown workload \"nothing\"");
    rejected(&dir.path().join("none.jsonl"), "");

    let workload = load(&file(dir.path(), &lines)).expect("readable");
    save(dir.path(), &*workload).expect("saved");
    let path = dir.path().join("register.edn");
    let contents = std::fs::read_to_string(&path).expect("readable");
    let lines: Vec<&str> = contents.lines().collect();
    std::fs::write(&path, lines[..6].join("\n")).expect("written");
    rejected(&path, "line 7: history is truncated");
    std::fs::write(&path, contents.replace(":f :cas", ":f :nothing")).expect("written");
    rejected(&path, "line 8: ");
}
