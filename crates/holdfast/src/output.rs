//! Prints results as tables or JSON. Uses colour only on a terminal.

use crate::args::Format;
use crate::failure::{Failure, Result};
use comfy_table::{Cell, Color, ContentArrangement, Table, presets};
use serde::Serialize;
use serde_json::Value;
use std::io::{ErrorKind, IsTerminal, Write};

/// Standard output, in the selected format.
pub struct Output {
    format: Format,
    colour: bool,
}

/// The severity of a cell, which selects its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Neutral.
    Plain,
    /// Healthy.
    Good,
    /// May need attention.
    Warn,
    /// Failed.
    Bad,
}

/// One cell of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text {
    text: String,
    severity: Severity,
}

impl Text {
    /// A coloured cell.
    pub fn styled(text: impl ToString, severity: Severity) -> Text {
        Text {
            text: text.to_string(),
            severity,
        }
    }
}

/// A plain cell.
pub fn cell(text: impl ToString) -> Text {
    Text::styled(text, Severity::Plain)
}

impl Output {
    /// Prints to stdout, in colour if that is a terminal and NO_COLOR is not set.
    pub fn new(format: Format) -> Output {
        let colour = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        Output { format, colour }
    }

    /// Whether `--output json` was given.
    pub fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints `value` in JSON mode, and the result of `table` otherwise.
    pub fn show<T: Serialize>(&self, value: &T, table: impl FnOnce(&Output) -> String) -> Result {
        let text = match self.format {
            Format::Json => json(value).to_string(),
            Format::Table => table(self),
        };
        print(&text)
    }

    /// Prints in table mode only.
    pub fn table_only(&self, table: impl FnOnce(&Output) -> String) -> Result {
        match self.format {
            Format::Json => Ok(()),
            Format::Table => print(&table(self)),
        }
    }

    /// Prints in JSON mode only.
    pub fn json_only<T: Serialize>(&self, value: &T) -> Result {
        match self.format {
            Format::Json => print(&json(value).to_string()),
            Format::Table => Ok(()),
        }
    }

    /// Prints `value` in JSON mode, and `sentence` otherwise.
    pub fn done<T: Serialize>(&self, value: &T, message: impl Into<String>) -> Result {
        self.show(value, |_| message.into())
    }

    /// Renders rows under a header.
    pub fn table(&self, header: &[&str], rows: Vec<Vec<Text>>) -> String {
        let mut table = Table::new();
        table
            .load_style(presets::NOTHING)
            .set_content_arrangement(ContentArrangement::Disabled);
        if self.colour {
            table.enforce_styling();
        } else {
            table.force_no_tty();
        }
        table.set_header(header.to_vec());
        for row in rows {
            table.add_row(row.into_iter().map(|text| self.cell(text)).collect::<Vec<Cell>>());
        }
        let count = table.column_count();
        for index in 0..count {
            if let Some(column) = table.column_mut(index) {
                column.set_padding((0, if index + 1 == count { 0 } else { 3 }));
            }
        }
        table.trim_fmt()
    }

    fn cell(&self, text: Text) -> Cell {
        let cell = Cell::new(one_line(&text.text));
        match text.severity {
            Severity::Plain => cell,
            Severity::Good => cell.fg(Color::Green),
            Severity::Warn => cell.fg(Color::Yellow),
            Severity::Bad => cell.fg(Color::Red),
        }
    }
}

/// Text may quote a user or a program, and must neither break its line nor control the terminal.
pub fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Prints a line to stdout.
pub fn print(text: &str) -> Result {
    write(&mut std::io::stdout().lock(), text)
}

fn write(out: &mut impl Write, text: &str) -> Result {
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        // The reader closed the pipe, as `| head` does.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(|error| {
            Failure::failed(format!("cannot write to stdout: {error}"))
                .with_hint("the operation itself may have succeeded")
        }),
    }
}

/// Serializes with snake_case keys. Cluster IDs become hexadecimal strings, because they do not fit a double.
pub fn json<T: Serialize>(value: &T) -> Value {
    let mut value = serde_json::to_value(value).unwrap_or(Value::Null);
    format_cluster_ids(&mut value);
    value
}

fn format_cluster_ids(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                match field.as_u64() {
                    Some(id) if name == "cluster_id" => *field = Value::String(format!("{id:016x}")),
                    _ => format_cluster_ids(field),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(format_cluster_ids),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// The display name of an enum value: `PHASE_ROLLING_BACK` becomes `rolling back`.
pub fn word(name: &str) -> String {
    holdfast_client::v1::name(name).replace('_', " ")
}

/// `3 instances`, `1 instance`.
pub fn count(number: usize, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

/// `1.5 MiB`.
pub fn size(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if value < 1024.0 {
            return if unit == "B" {
                format!("{bytes} B")
            } else {
                format!("{value:.1} {unit}")
            };
        }
        value /= 1024.0;
    }
    format!("{value:.1} TiB")
}

/// `250 ms`, `12.3 s`, `5 min`, `3.5 h`, `12.0 days`.
pub fn time(millis: u64) -> String {
    match millis {
        0..=999 => format!("{millis} ms"),
        1_000..=119_999 => format!("{:.1} s", millis as f64 / 1000.0),
        120_000..=7_199_999 => format!("{} min", millis / 60_000),
        7_200_000..=172_799_999 => format!("{:.1} h", millis as f64 / 3_600_000.0),
        _ => format!("{:.1} days", millis as f64 / 86_400_000.0),
    }
}

/// Formats Unix milliseconds in UTC, as `2026-03-01 12:00:00`.
pub fn date(wall_ms: u64) -> String {
    let time = i64::try_from(wall_ms)
        .ok()
        .and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(|| "-".to_owned(), |time| time.format("%F %T").to_string())
}

#[cfg(test)]
mod tests;
