//! The audit log, newest first, with the filters of `holdfast audit`.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use chrono::NaiveDateTime;
use maud::{Markup, html};
use proto::v1;
use service_machine::guard::DENIED;
use tonic::Status;

use super::escape::escape;
use crate::api::DATA_HIDDEN;
use crate::context::Context;
use crate::format;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Number of entries on one page.
const PAGE_ENTRIES: u32 = 50;
/// The interval between updates. Each reads the whole log.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The gRPC services of `holdfast.v1` whose requests name users' data, as those of etcd's API do.
const DATA_SERVICES: [&str; 3] = ["Entities/", "EntityStore/", "Secrets/"];
/// What replaces a text that the console does not show.
const HIDDEN: &str = "(hidden)";

pub(super) fn routes() -> Router {
    Router::new().route("/console/audit", get(page))
}

async fn page(context: Context) -> PageResult {
    let since_wall_ms = since_ms(context.param("since").trim(), context.now_ms());
    let request = v1::ListAuditRequest {
        before: context.number("before")?.unwrap_or(0),
        limit: PAGE_ENTRIES,
        newest: true,
        principal: context.param("principal").trim().to_owned(),
        namespace: context.param("namespace").trim().to_owned(),
        denied_only: !context.param("denied").is_empty(),
        since_wall_ms: since_wall_ms?,
        ..Default::default()
    };
    let mut log = context.api.audit().list(request.clone()).await?.into_inner();
    if !context.shows_data() {
        log.entries.iter_mut().for_each(hide_data);
    }
    let headings = ["ID", "Time", "Principal", "Request", "Outcome", "Details"];
    let hint = "Administrative requests and denials appear here, if they match the filters.";
    let older = log.entries.first().filter(|_| log.more);
    let body = html! {
        @if !context.shows_data() { (ui::notice(Tone::Neutral, ui::prose(DATA_HIDDEN))) }
        form .filters method="get" {
            (ui::filter(&context, "Principal", "principal"))
            (ui::filter(&context, "Namespace", "namespace"))
            (ui::filter(&context, "Since (1h, or a UTC time)", "since"))
            label .audit-denied { input type="checkbox" name="denied" value="1" checked[request.denied_only]; " Only denials" }
            button { "Filter" }
        }
        section .card {
            @if log.entries.is_empty() { (ui::empty("No entries", hint)) }
            @else { (ui::table(&headings, html! { @for entry in log.entries.iter().rev() { (row(&context, entry)) } })) }
            @if older.is_some() || request.before != 0 {
                nav .pager aria-label="Pages" {
                    @if request.before != 0 { a .button href=(context.here.clone().with("before", "")) { "Newest" } }
                    @if let Some(entry) = older {
                        a .button rel="next" href=(context.here.clone().with("before", entry.id)) { "Older" }
                    }
                }
            }
        }
    };
    Ok(Page::new("Audit", body).refresh(Some(REFRESH_INTERVAL)))
}

/// Parses an age or a UTC time into Unix milliseconds. An empty text is 0.
fn since_ms(text: &str, now_ms: u64) -> Result<u64, Status> {
    if text.is_empty() {
        return Ok(0);
    }
    let time = text
        .trim_end_matches("UTC")
        .trim_end_matches([' ', 'Z'])
        .replace(' ', "T");
    let parse = |rest: &str| NaiveDateTime::parse_from_str(&format!("{time}{rest}"), "%FT%T").ok();
    let time = ["", ":00", "T00:00:00"].into_iter().find_map(parse);
    let time = time.and_then(|time| u64::try_from(time.and_utc().timestamp_millis()).ok());
    let ago = |age: Duration| now_ms.saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX));
    let problem = format!(
        "`since` must be an age such as 1h, or a UTC time such as 2026-03-01T12:30, got `{text:.64}`."
    );
    let since = time.or_else(|| spec::units::duration(text).ok().map(ago));
    since.ok_or_else(|| Status::invalid_argument(problem))
}

/// Keeps only the texts that are known to hold no users' data. A target can name a key or an entity, and an error can
/// quote any part of its request.
fn hide_data(entry: &mut v1::AuditEntry) {
    let is_guard = entry.method.starts_with("guard/");
    let method = entry.method.strip_prefix("holdfast.v1.");
    let is_administrative =
        method.is_some_and(|method| !DATA_SERVICES.iter().any(|name| method.starts_with(name)));
    let is_guard_denial = is_administrative && entry.message.starts_with(DENIED);
    for (text, is_safe) in [
        (&mut entry.target, is_guard || is_administrative),
        (&mut entry.message, is_guard || is_guard_denial),
    ] {
        if !is_safe && !text.is_empty() {
            HIDDEN.clone_into(text);
        }
    }
}

/// Anyone can put text into the log, so what could hide or reorder text is escaped.
fn row(context: &Context, entry: &v1::AuditEntry) -> Markup {
    let text = |text: &str| escape(text.as_bytes());
    let filtered = |name: &str, value: &str| context.here.clone().with("before", "").with(name, value);
    let tone = match entry.outcome() {
        v1::AuditOutcome::Succeeded => Tone::Good,
        v1::AuditOutcome::Denied => Tone::Bad,
        _ => Tone::Warn,
    };
    html! {
        tr {
            td .muted title={ "Request " (entry.request_id) " on node " (entry.node) } { (entry.id) }
            td .nowrap { (format::date(entry.wall_ms)) }
            td .text {
                @if !entry.principal.is_empty() {
                    a href=(filtered("principal", &entry.principal)) { (text(&entry.principal)) }
                }
                div .muted { (entry.source) }
            }
            td {
                (entry.method.trim_start_matches("holdfast.v1."))
                @if !entry.namespace.is_empty() {
                    div .muted.wrap { "in " a href=(filtered("namespace", &entry.namespace)) { (text(&entry.namespace)) } }
                }
            }
            td .nowrap { (ui::badge(tone, &entry.outcome)) @if entry.count > 1 { " ×" (format::number(entry.count)) } }
            td .text { (text(&entry.target)) div .muted { (text(&entry.message)) } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_data_includes_keys_entities_and_errors() {
        let shown = |method: &str, message: &str| {
            let mut entry = v1::AuditEntry {
                method: method.to_owned(),
                target: "target".to_owned(),
                message: message.to_owned(),
                ..Default::default()
            };
            hide_data(&mut entry);
            [entry.target, entry.message]
        };
        for method in [
            "etcdserverpb.KV/Put",
            "v3lockpb.Lock/Lock",
            "holdfast.v1.Entities/Delete",
            "new.Api/Call",
        ] {
            assert_eq!(shown(method, DENIED), [HIDDEN, HIDDEN], "{method}");
        }
        assert_eq!(
            shown("holdfast.v1.Services/Apply", "invalid PASSWORD=x"),
            ["target", HIDDEN]
        );
        assert_eq!(shown("holdfast.v1.Services/Scale", DENIED), ["target", DENIED]);
        assert_eq!(shown("holdfast.v1.Services/Scale", ""), ["target", ""]);
    }

    #[test]
    fn since_is_an_age_or_a_time() {
        let since = |text| since_ms(text, 10_000_000).ok();
        let texts = [
            "",
            "1h",
            "1970-01-02",
            "1970-01-01T00:01",
            "1970-01-01 00:00:02 UTC",
            "soon",
        ];
        let expected = [
            Some(0),
            Some(6_400_000),
            Some(86_400_000),
            Some(60_000),
            Some(2000),
            None,
        ];
        assert_eq!(texts.map(since), expected);
    }
}
