//! Tests of table and JSON output.

use super::*;

fn plain() -> Output {
    Output {
        format: Format::Table,
        colour: false,
    }
}

#[test]
fn tables_line_up_and_have_no_colour_in_a_pipe() {
    let rows = vec![
        vec![cell(1), Text::styled("alive", Severity::Good)],
        vec![cell(20), cell("x")],
    ];
    assert_eq!(
        plain().table(&["ID", "STATE"], rows),
        "ID   STATE\n1    alive\n20   x"
    );
}

#[test]
fn control_characters_do_not_leave_a_cell() {
    let rows = vec![vec![cell("one\ntwo\x1b[2J")]];
    assert_eq!(plain().table(&["OUTPUT"], rows), "OUTPUT\none two [2J");
}

/// A writer that always fails with the given error.
struct FailingWriter(ErrorKind);

impl Write for FailingWriter {
    fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
        Err(self.0.into())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Err(self.0.into())
    }
}

#[test]
fn write_errors_fail_except_for_a_broken_pipe() {
    assert!(write(&mut FailingWriter(ErrorKind::BrokenPipe), "x").is_ok());
    let error = write(&mut FailingWriter(ErrorKind::StorageFull), "x").expect_err("lost");
    assert_eq!(error.outcome(), crate::failure::Outcome::Failed);
}

#[test]
fn a_terminal_gets_colour() {
    let output = Output {
        format: Format::Table,
        colour: true,
    };
    let text = output.table(&["STATE"], vec![vec![Text::styled("dead", Severity::Bad)]]);
    assert!(text.contains("\u{1b}["), "{text:?}");
}

#[test]
fn json_is_snake_case_with_hexadecimal_cluster_id() {
    let status = holdfast_client::v1::StatusResponse {
        cluster_id: 0xabc,
        node_id: 2,
        ..Default::default()
    };
    let value = json(&status);
    assert_eq!(value["cluster_id"], "0000000000000abc");
    assert_eq!(value["node_id"], 2);
    assert_eq!(value["partitions_with_leader"], 0);
    let inside = json(&[[status]]);
    assert_eq!(inside[0][0]["cluster_id"], "0000000000000abc");
}

#[test]
fn dates() {
    for (seconds, text) in [
        (0, "1970-01-01 00:00:00"),
        (951_782_399, "2000-02-28 23:59:59"),
        (951_782_400, "2000-02-29 00:00:00"),
        (951_868_800, "2000-03-01 00:00:00"),
        (1_767_225_599, "2025-12-31 23:59:59"),
        (4_107_542_400, "2100-03-01 00:00:00"),
    ] {
        assert_eq!(date(seconds * 1000), text);
    }
}

#[test]
fn units_and_words() {
    assert_eq!(
        word(holdfast_client::v1::Phase::RollingBack.as_str_name()),
        "rolling back"
    );
    assert_eq!(
        (count(1, "port"), count(0, "port")),
        ("1 port".to_owned(), "0 ports".to_owned())
    );
    assert_eq!(size(0), "0 B");
    assert_eq!(size(1536), "1.5 KiB");
    assert_eq!(size(8 << 30), "8.0 GiB");
    assert_eq!(time(250), "250 ms");
    assert_eq!(time(12_300), "12.3 s");
    assert_eq!(time(3_600_000), "60 min");
    assert_eq!(time(30 * 86_400_000), "30.0 days");
}
