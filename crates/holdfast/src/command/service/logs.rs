//! `holdfast service logs`: reads the logs of instances from their hosts.

use super::super::Session;
use super::names::{InstanceRef, name};
use super::show::find;
use crate::command::site::view::ServiceSites;
use crate::failure::{Failure, Result};
use holdfast_client::{ErrorKind, ServiceName, v1};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time between polls with `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Number of polls between checks for new instances.
const POLLS_PER_REFRESH: u32 = 10;
/// Number of polls without output after which an unterminated line is printed.
const POLLS_PER_FLUSH: u32 = 5;

#[derive(clap::Args, Debug)]
pub struct Logs {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Show only the instance with this ID or name [default: all]
    #[arg(long)]
    instance: Option<InstanceRef>,
    /// Show only the instances of this component
    #[arg(long, value_name = "NAME", conflicts_with = "instance")]
    component: Option<String>,
    /// Number of recent lines per instance, taken from the last 256 KiB of its log
    #[arg(long, default_value_t = 100)]
    lines: usize,
    /// Keep printing new output, including that of new instances
    #[arg(short, long)]
    follow: bool,
}

#[derive(Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    source: &'a Source,
    text: &'a str,
}

/// The instance that wrote a line.
#[derive(Debug, Default, Serialize)]
struct Source {
    instance: u64,
    /// Only in a service with components.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// Only in a service that uses sites.
    #[serde(skip_serializing_if = "String::is_empty")]
    site: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    node: String,
}

impl Source {
    fn new(instance: v1::Instance, has_sites: bool) -> Source {
        Source {
            instance: instance.id,
            name: name(&instance),
            site: if has_sites { instance.site } else { String::new() },
            node: instance.node,
        }
    }

    /// `redis-0-1@east/node-7`.
    fn prefix(&self) -> String {
        let mut prefix = self.name.clone().unwrap_or_else(|| self.instance.to_string());
        for (separator, part) in [('@', &self.site), ('/', &self.node)] {
            if !part.is_empty() {
                prefix = format!("{prefix}{separator}{part}");
            }
        }
        prefix
    }
}

/// The read position in one instance's log.
#[derive(Debug, Default)]
pub struct Log {
    source: Source,
    /// Offset of the next chunk. `None` before the first read.
    next: Option<u64>,
    /// An incomplete last line.
    partial: Vec<u8>,
    /// Whether the current line has been printed, although its newline has not arrived.
    is_flushed: bool,
    /// Number of consecutive empty chunks.
    idle_polls: u32,
}

impl Log {
    /// Reads from the oldest output that is kept, instead of the latest.
    pub fn from_start() -> Log {
        Log {
            next: Some(0),
            ..Log::default()
        }
    }

    /// Where the next chunk begins.
    pub fn offset(&self) -> Option<u64> {
        self.next
    }

    /// Appends a chunk and returns the lines that it completes. An unterminated line is included if
    /// `is_last`, or once the log has been idle for a while.
    pub fn take(&mut self, chunk: v1::LogPiece, is_last: bool) -> Vec<String> {
        let starts_mid_line = self.next.is_none() && chunk.from > 0;
        let mut lines = Vec::new();
        if self.next.is_some_and(|next| next != chunk.from) {
            // The output in between is no longer available.
            lines.extend(self.flush());
        }
        self.next = Some(chunk.from + chunk.text.len() as u64);
        self.idle_polls = if chunk.text.is_empty() {
            self.idle_polls + 1
        } else {
            0
        };
        let mut text = &chunk.text[..];
        if !text.is_empty() && std::mem::take(&mut self.is_flushed) {
            text = text.strip_prefix(b"\n").unwrap_or(text);
        }
        self.partial.extend(text);
        let end = self.partial.iter().rposition(|byte| *byte == b'\n');
        let complete: Vec<u8> = self.partial.drain(..end.map_or(0, |end| end + 1)).collect();
        lines.extend(String::from_utf8_lossy(&complete).lines().map(str::to_owned));
        if starts_mid_line && lines.len() + usize::from(!self.partial.is_empty()) > 1 {
            lines.remove(0);
        }
        if is_last || self.idle_polls >= POLLS_PER_FLUSH {
            lines.extend(self.flush());
        }
        lines
    }

    /// Takes the unterminated line, if there is one.
    fn flush(&mut self) -> Option<String> {
        let partial = std::mem::take(&mut self.partial);
        self.is_flushed |= !partial.is_empty();
        (!partial.is_empty()).then(|| String::from_utf8_lossy(&partial).into_owned())
    }
}

/// Runs the command.
pub async fn run(session: &Session, args: Logs) -> Result {
    let mut logs = BTreeMap::new();
    let mut polls = 0;
    let mut sites = None;
    loop {
        if polls % POLLS_PER_REFRESH == 0 {
            let view = find(session, &args.service).await?;
            if sites.is_none() && view.instances.iter().any(|instance| instance.host != 0) {
                let fetched = sites.insert(ServiceSites::fetch(session, &view).await);
                for warning in fetched.warnings() {
                    eprintln!("warning: {warning}");
                }
            }
            let has_sites = sites.as_ref().is_some_and(|sites| !sites.is_empty());
            for instance in select(view.instances, &args)? {
                let log: &mut Log = logs.entry(instance.id).or_default();
                log.source = Source::new(instance, has_sites);
            }
        }
        polls += 1;
        let is_single = logs.len() == 1;
        let mut unread = None;
        for (instance, log) in &mut logs {
            let first = log.next.is_none();
            let read = session.cluster.read_log(&args.service, *instance, log.next);
            let lines = match session.call(read).await {
                Ok(chunk) => log.take(chunk, !args.follow),
                // The instance or its host is gone. Continue with the others.
                Err(error) if error.kind == ErrorKind::NotFound => {
                    unread = Some(error);
                    log.flush().into_iter().collect()
                }
                Err(error) => return Err(error.into()),
            };
            let surplus = if first {
                lines.len().saturating_sub(args.lines)
            } else {
                0
            };
            for text in lines.into_iter().skip(surplus) {
                let line = Line {
                    source: &log.source,
                    text: &text,
                };
                session.output.show(&line, |_| {
                    if is_single {
                        text.clone()
                    } else {
                        format!("{} | {text}", log.source.prefix())
                    }
                })?;
            }
        }
        if !args.follow {
            let hint = format!("check its host with: holdfast service describe {}", args.service);
            return unread.map_or(Ok(()), |error| Err(Failure::from(error).with_hint(hint)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The existing instances that the arguments select.
fn select(mut selected: Vec<v1::Instance>, args: &Logs) -> Result<Vec<v1::Instance>> {
    let service = &args.service;
    selected.retain(|instance| {
        args.instance
            .as_ref()
            .is_none_or(|wanted| wanted.matches(instance))
            && args
                .component
                .as_ref()
                .is_none_or(|wanted| *wanted == instance.component)
    });
    // An instance without a host has no log. That is an error only if no other instance has one.
    if selected.iter().any(|instance| instance.host != 0) {
        selected.retain(|instance| instance.host != 0);
    }
    let within = args
        .component
        .as_ref()
        .map(|name| format!(" in component {name}"))
        .unwrap_or_default();
    match &args.instance {
        _ if args.follow || !selected.is_empty() => Ok(selected),
        Some(instance) => Err(instance.not_found(service)),
        None => Err(
            Failure::failed(format!("service {service} has no instances{within}"))
                .with_hint(format!("for details: holdfast service describe {service}")),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(from: u64, text: &str) -> v1::LogPiece {
        v1::LogPiece {
            from,
            text: text.as_bytes().to_vec(),
            ask: 0,
        }
    }

    #[test]
    fn joins_chunks_into_lines() {
        let mut log = Log::default();
        let mut take = |from, text: &str| log.take(chunk(from, text), false);
        // The first chunk starts in the middle of a line.
        assert_eq!(take(100, "ne\ntwo\nthree\nhal"), ["two", "three"]);
        assert_eq!(take(116, "f\nmore\n"), ["half", "more"]);
        assert!(take(123, "").is_empty() && take(123, "last").is_empty());
        // The log was truncated.
        assert_eq!(take(0, "fresh\nloading"), ["last", "fresh"]);
        let idle: Vec<String> = (0..2 * POLLS_PER_FLUSH).flat_map(|_| take(13, "")).collect();
        assert_eq!(idle, ["loading"]);
        assert_eq!(take(13, "\ndone\n"), ["done"]);
    }

    #[test]
    fn last_read_includes_an_unterminated_line() {
        assert_eq!(Log::default().take(chunk(0, "one\ntwo"), true), ["one", "two"]);
        assert_eq!(
            Log::default().take(chunk(9, "of a long line\n"), true),
            ["of a long line"]
        );
    }
}
