//! Tests that a saved run gets the same verdict as the live run.

use super::*;

const REGISTER: &str = "histories/register.jsonl";

/// Builds the result directory of a run with register writes and reads, one fault and one leader.
fn store(violations: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("create temp dir");
    let write = |name: &str, text: String| std::fs::write(dir.path().join(name), text).expect("write file");
    std::fs::create_dir(dir.path().join(HISTORIES)).expect("create directory");
    let mut lines = vec![r#"{"format":2,"workload":"register"}"#.to_owned()];
    for at in 1..=20 {
        let (request, response) = match at % 2 {
            1 => (format!(r#"{{"write":{at}}}"#), r#""done""#.to_owned()),
            _ => (r#""read""#.to_owned(), format!(r#"{{"value":{}}}"#, at - 1)),
        };
        lines.push(format!(
            r#"{{"client":1,"node":1,"call_ns":{at}0,"return_ns":{at}5,"ask":{{"key":"r1","ask":{request}}},"outcome":{{"ok":{response}}}}}"#
        ));
    }
    lines.push(r#"{"beside":{"calm":false,"known":null}}"#.to_owned());
    write(REGISTER, lines.join("\n"));
    let evidence = Evidence {
        workloads: [("register".to_owned(), WorkloadResult::default())].into(),
        violations: violations.iter().map(|text| (*text).to_owned()).collect(),
        rate: 2.0,
        seconds: 5.0,
        ..Evidence::default()
    };
    write(EVIDENCE, serde_json::to_string(&evidence).expect("encode"));
    write(PARTITIONS, r#"{"register":3}"#.into());
    let period = r#"{"partition":3,"node":2,"term":5,"from_ms":0,"to_ms":9}"#;
    write(
        LEADERS,
        format!("{period}\n{}\n", period.replace(":3", ":4").replace(":5", ":6")),
    );
    let fault = r#"{"from_ms":0,"to_ms":1,"kind":"cut","text":"cut [2]","seen":null}"#;
    write(FAULTS, format!("{fault}\n"));
    dir
}

#[test]
fn saved_run_gets_the_same_verdict() {
    let verdict = |dir: &Path| check_saved(dir, false).map(|judgement| judgement.verdict);
    let dir = store(&[]);
    assert_eq!(verdict(dir.path()).expect("check"), Verdict::Passed);
    assert_eq!(
        verdict(&dir.path().join(REGISTER)).expect("check"),
        Verdict::Passed
    );
    assert_eq!(
        verdict(store(&["a panic"]).path()).expect("check"),
        Verdict::Violated
    );

    // Too few responses remain for the required rate.
    let path = dir.path().join(REGISTER);
    let history = std::fs::read_to_string(&path).expect("read file");
    let lines: Vec<&str> = history.lines().collect();
    let half = [&lines[..5], &lines[21..]].concat().join("\n");
    std::fs::write(&path, half).expect("write file");
    assert_eq!(verdict(dir.path()).expect("check"), Verdict::Inconclusive);

    std::fs::write(&path, lines[..9].join("\n")).expect("write file");
    let error = verdict(dir.path()).expect_err("truncated history").to_string();
    assert!(
        error.ends_with("register.jsonl: line 10: history is truncated: missing trailer"),
        "{error}"
    );
    std::fs::rename(&path, dir.path().join("histories/other.txt")).expect("rename");
    assert!(verdict(dir.path()).is_err(), "there is no history");
}

#[test]
fn findings_are_rendered_with_faults_and_leaders() {
    let dir = store(&[]);
    let path = dir.path().join(REGISTER);
    let history = std::fs::read_to_string(&path).expect("read file");
    std::fs::write(&path, history.replace(r#"{"value":7}"#, r#"{"value":8}"#)).expect("write file");
    let judgement = check_saved(dir.path(), true).expect("check");
    assert_eq!(judgement.verdict, Verdict::Violated);
    let page = std::fs::read_to_string(dir.path().join("pages/register-r1.html")).expect("read file");
    for expected in [
        "register r1",
        "node 2 led in term 5",
        "cut [2]",
        "{&quot;value&quot;:8}",
    ] {
        assert!(page.contains(expected), "{expected} is missing in {page}");
    }
    assert!(!page.contains("term 6"), "another partition's leader is shown");
    let overview = std::fs::read_to_string(dir.path().join("pages/overview.html")).expect("read file");
    assert!(overview.contains("Violated"), "{overview}");
}
