//! Decides whether the failures of a test run may be retried. They may only if every one of them is a test that starts real
//! processes and returned a timeout. A panic or any other error is a failed assertion, which always fails the run.

use anyhow::{Context, ensure};

/// The text of `tokio::time::error::Elapsed`, which `e2e::until` uses as well.
const DEADLINE: &str = "deadline has elapsed";
/// The test binary whose tests start real processes.
const END_TO_END: &str = "e2e::e2e";

/// Returns a nextest filter that selects the failed tests of a JUnit report, or an error if one may not be retried.
pub fn filter(junit: &str) -> anyhow::Result<String> {
    let report = roxmltree::Document::parse(junit).context("failed to parse the JUnit report")?;
    let mut tests = Vec::new();
    for case in report.descendants().filter(|node| node.has_tag_name("testcase")) {
        let child = |tag| case.children().find(|node| node.has_tag_name(tag));
        if child("failure").or(child("error")).is_none() {
            continue;
        }
        let name = case.attribute("name").unwrap_or_default();
        let stderr = child("system-err")
            .and_then(|node| node.text())
            .unwrap_or_default();
        ensure!(
            case.attribute("classname") == Some(END_TO_END) && timed_out(stderr),
            "test {name} failed, and only end-to-end tests that time out are retried"
        );
        tests.push(format!("test(={name})"));
    }
    ensure!(
        !tests.is_empty(),
        "the run failed, but its report lists no failed test"
    );
    Ok(format!("binary_id({END_TO_END}) & ({})", tests.join(" | ")))
}

/// Whether the error that the test returned is a timeout, or was caused by one. An assertion's message may quote a timeout,
/// so the text counts only at the start of the error or of one of its causes.
fn timed_out(stderr: &str) -> bool {
    let mut lines = stderr.lines().skip_while(|line| !line.starts_with("Error: "));
    let is_deadline = |line: &str| {
        let text = line.trim_start_matches("Error:");
        let text = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == ' ' || c == ':');
        text.starts_with(DEADLINE)
    };
    !stderr.contains("panicked at") && lines.any(is_deadline)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: &str =
        "logs: x\nError: waiting for a leader\n\nCaused by:\n    deadline has elapsed after 30s";

    fn run(failures: &[(&str, &str)]) -> Option<String> {
        let case = |(binary, stderr): &(&str, &str)| {
            format!(
                r#"<testcase name="a::b" classname="{binary}"><failure/><system-err>{stderr}</system-err></testcase>"#
            )
        };
        let cases: String = failures.iter().map(case).collect();
        filter(&format!(
            r#"<testsuites><testcase name="passed"/>{cases}</testsuites>"#
        ))
        .ok()
    }

    #[test]
    fn an_end_to_end_timeout_is_retried() {
        let expected = Some("binary_id(e2e::e2e) & (test(=a::b))");
        assert_eq!(run(&[(END_TO_END, TIMEOUT)]).as_deref(), expected);
        assert_eq!(
            run(&[(END_TO_END, "Error: deadline has elapsed")]).as_deref(),
            expected
        );
    }

    #[test]
    fn nothing_else_is_retried() {
        let assertion = (END_TO_END, "Error: job 3 ran twice");
        let panic = format!("thread 'a::b' panicked at a.rs:1:1\n{TIMEOUT}");
        assert_eq!(run(&[assertion]), None);
        assert_eq!(run(&[(END_TO_END, TIMEOUT), assertion]), None);
        assert_eq!(run(&[(END_TO_END, &panic)]), None);
        assert_eq!(
            run(&[(END_TO_END, "Error: 2 requests failed: deadline has elapsed")]),
            None
        );
        assert_eq!(run(&[("raft::it", TIMEOUT)]), None);
        assert_eq!(run(&[]), None);
    }
}
