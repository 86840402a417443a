//! `holdfast audit`: shows, follows and exports the audit log.

use super::{Session, now_ms};
use crate::args::{duration, timestamp};
use crate::failure::Result;
use crate::output::{Output, Severity, Text, cell, date, json, print};
use holdfast_client::{Error, ErrorKind, v1};
use std::time::Duration;

/// Number of entries shown without `--limit`.
const DEFAULT_LIMIT: u32 = 50;
/// Time between polls with `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast audit
  holdfast audit --denied --since 1h
  holdfast audit --principal user:ann -n team-a --follow
  holdfast audit --export > audit.jsonl
  holdfast audit --export --after 1200 --follow

The log is bounded, so export it regularly, with --after set to the last exported ID. The outcome `unknown` means that
the request was in flight, timed out or was cancelled. Times are in UTC.")]
pub struct Args {
    /// Only the requests of this principal, such as user:ann, token:ci or anonymous
    #[arg(long)]
    principal: Option<String>,
    /// Only the requests about this namespace
    #[arg(short, long)]
    namespace: Option<String>,
    /// Only denials
    #[arg(long)]
    denied: bool,
    /// Only entries from this UTC time on, such as 2026-03-01T12:30, or of this age at most, such as 1h
    #[arg(long, value_name = "TIME", value_parser = since_ms)]
    since: Option<u64>,
    /// Only entries with a higher ID
    #[arg(long, value_name = "ID")]
    after: Option<u64>,
    /// Show only the newest N entries [default: 50; all with --since, --after or --export]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Keep printing new entries; JSON is then one entry per line
    #[arg(short, long)]
    follow: bool,
    /// Print JSON lines: one entry per line
    #[arg(long)]
    export: bool,
}

fn since_ms(text: &str) -> std::result::Result<u64, String> {
    let ago = |age: Duration| now_ms().saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    let start_of_second = timestamp(text).map(|millis| millis - millis % 1000);
    start_of_second.or_else(|error| {
        duration(text)
            .map(ago)
            .map_err(|_| format!("{error}, or an age such as 1h"))
    })
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let is_complete = args.export || args.since.is_some() || args.after.is_some();
    let limit = args.limit.or((!is_complete).then_some(DEFAULT_LIMIT));
    let mut filter = v1::ListAuditRequest {
        after: args.after.unwrap_or(0),
        principal: args.principal.unwrap_or_default(),
        namespace: args.namespace.unwrap_or_default(),
        denied_only: args.denied,
        since_wall_ms: args.since.unwrap_or(0),
        ..Default::default()
    };
    let mut entries = fetch(&session, filter.clone(), limit).await?;
    let output = &session.output;
    if !args.follow && !args.export {
        return output.show(&serde_json::json!({ "entries": entries }), |output| {
            table(output, &entries)
        });
    }
    let mut has_header = false;
    let mut last_seen = last_id(&entries);
    loop {
        if args.export || output.is_json() {
            entries
                .iter()
                .try_for_each(|entry| print(&json(entry).to_string()))?;
        } else {
            let skipped = usize::from(std::mem::replace(&mut has_header, true));
            table(output, &entries)
                .lines()
                .skip(skipped)
                .try_for_each(print)?;
        }
        if !args.follow {
            return Ok(());
        }
        filter.after = filter.after.max(last_id(&entries));
        tokio::time::sleep(POLL_INTERVAL).await;
        entries = match fetch(&session, filter.clone(), None).await {
            Err(error)
                if matches!(
                    error.kind,
                    ErrorKind::Retry | ErrorKind::Unavailable | ErrorKind::Unknown
                ) =>
            {
                eprintln!("warning: {error}; retrying");
                Vec::new()
            }
            fetched => fetched?,
        };
        hold_back_in_flight(&mut entries, &mut last_seen);
    }
}

fn last_id(entries: &[v1::AuditEntry]) -> u64 {
    entries.last().map_or(0, |entry| entry.id)
}

/// A change is recorded before it runs. To print it with its outcome, this leaves a new entry that has none, and
/// those after it, to the next poll.
fn hold_back_in_flight(entries: &mut Vec<v1::AuditEntry>, last_seen: &mut u64) {
    let in_flight = entries
        .iter()
        .position(|entry| entry.outcome() == v1::AuditOutcome::Unknown && entry.id > *last_seen);
    *last_seen = last_id(entries).max(*last_seen);
    entries.truncate(in_flight.unwrap_or(entries.len()));
}

/// The newest `limit` entries that match, or all of them, oldest first.
async fn fetch(
    session: &Session,
    mut request: v1::ListAuditRequest,
    limit: Option<u32>,
) -> std::result::Result<Vec<v1::AuditEntry>, Error> {
    if let Some(limit) = limit {
        let newest = v1::ListAuditRequest {
            limit,
            newest: true,
            ..request.clone()
        };
        let page = session.call(session.cluster.audit(newest)).await?;
        // Otherwise the limit exceeds a page, and pages can only be read forwards.
        if !page.more || page.entries.len() >= limit as usize {
            return Ok(page.entries);
        }
    }
    let mut entries = Vec::new();
    loop {
        let page = session.call(session.cluster.audit(request.clone())).await?;
        entries.extend(page.entries);
        if !page.more {
            let excess = limit.map_or(0, |limit| entries.len().saturating_sub(limit as usize));
            return Ok(entries.split_off(excess));
        }
        request.after = last_id(&entries);
    }
}

/// Anyone can put text into the log. This escapes what could control a terminal, or hide or reorder text.
fn escaped(text: &str) -> String {
    text.escape_debug()
        .to_string()
        .replace("\\\"", "\"")
        .replace("\\'", "'")
}

fn table(output: &Output, entries: &[v1::AuditEntry]) -> String {
    let rows = entries.iter().map(|entry| {
        let text = |text: &str| {
            cell(if text.is_empty() {
                "-".to_owned()
            } else {
                escaped(text)
            })
        };
        let severity = match entry.outcome() {
            v1::AuditOutcome::Succeeded => Severity::Good,
            v1::AuditOutcome::Denied => Severity::Bad,
            _ => Severity::Warn,
        };
        let outcome = match entry.count {
            0 | 1 => escaped(&entry.outcome),
            count => format!("{} x{count}", escaped(&entry.outcome)),
        };
        let details = [entry.target.as_str(), entry.message.as_str()];
        let details: Vec<&str> = details.into_iter().filter(|part| !part.is_empty()).collect();
        vec![
            cell(entry.id),
            cell(date(entry.wall_ms)),
            text(&entry.principal),
            text(&entry.source),
            Text::styled(outcome, severity),
            text(entry.method.trim_start_matches("holdfast.v1.")),
            text(&entry.namespace),
            text(&details.join(": ")),
        ]
    });
    let header = [
        "ID",
        "TIME",
        "PRINCIPAL",
        "SOURCE",
        "OUTCOME",
        "METHOD",
        "NAMESPACE",
        "DETAILS",
    ];
    output.table(&header, rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_control_the_terminal() {
        let text = "é \"a\"\u{1b}[2J\n\u{9b}\u{202e}\u{2028}\u{200b}";
        assert_eq!(escaped(text), r#"é "a"\u{1b}[2J\n\u{9b}\u{202e}\u{2028}\u{200b}"#);
    }

    #[test]
    fn entry_in_flight_waits_for_one_poll() {
        let entries = [(1, "ok"), (2, "unknown"), (3, "ok")].map(|(id, outcome)| v1::AuditEntry {
            id,
            outcome: outcome.to_owned(),
            ..Default::default()
        });
        let mut last_seen = 0;
        for expected in [1, 3] {
            let mut polled = entries.to_vec();
            hold_back_in_flight(&mut polled, &mut last_seen);
            assert_eq!(last_id(&polled), expected);
        }
    }

    #[test]
    fn since_is_a_time_or_an_age() {
        assert_eq!(since_ms("1970-01-01T00:01"), Ok(60_000));
        assert!(since_ms("1h").unwrap() <= now_ms() - 3_600_000);
        assert!(since_ms("yesterday").is_err());
    }
}
