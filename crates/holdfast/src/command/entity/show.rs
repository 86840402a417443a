//! `holdfast entity list` and `get`.

use super::{SERVICE_HINT, Target, invocations, payload};
use crate::command::Session;
use crate::command::service::display::{missing, or_dash};
use crate::command::service::table::number_or;
use crate::failure::Result;
use crate::output::{Output, Severity, Text, cell, count, json, size, time, word};
use holdfast_client::{ServiceName, v1};
use serde_json::Value;

/// Maximum number of entities in one request.
const PAGE_ENTITIES: u32 = 1000;

/// The part of a list to show.
#[derive(clap::Args, Debug)]
pub struct Page {
    /// Maximum number of entities
    #[arg(long, default_value_t = PAGE_ENTITIES, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Start after this name
    #[arg(long, value_name = "TYPE/ID")]
    after: Option<String>,
}

/// Which entities to list.
#[derive(Clone, Copy, PartialEq)]
pub enum Selection {
    All,
    /// Those that have parked messages.
    Parked,
    /// Those that have a running invocation.
    Running,
}

impl Page {
    pub const ALL: Page = Page {
        limit: u32::MAX,
        after: None,
    };

    /// Fetches the selected entities with `prefix`.
    pub async fn fetch(
        &self,
        session: &Session,
        service: &ServiceName,
        prefix: String,
        selection: Selection,
    ) -> Result<v1::ListEntitiesResponse> {
        self.fetch_where(session, service, prefix, selection, |_| true)
            .await
    }

    /// Like [`Page::fetch`], for those among them that meet a condition.
    pub async fn fetch_where(
        &self,
        session: &Session,
        service: &ServiceName,
        prefix: String,
        selection: Selection,
        is_wanted: impl Fn(&v1::EntityInfo) -> bool,
    ) -> Result<v1::ListEntitiesResponse> {
        let mut all = v1::ListEntitiesResponse {
            next: self.after.clone().unwrap_or_default(),
            ..Default::default()
        };
        loop {
            let request = v1::ListEntitiesRequest {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                prefix: prefix.clone(),
                after: all.next,
                limit: PAGE_ENTITIES.min(self.limit - all.entities.len() as u32),
                parked: selection == Selection::Parked,
                running: selection == Selection::Running,
                finished: false,
            };
            let page = session.call(session.cluster.list_entities(request)).await;
            let page = page.map_err(|error| missing(error, SERVICE_HINT))?;
            all.entities.extend(page.entities.into_iter().filter(&is_wanted));
            all.next = page.next;
            if all.next.is_empty() || all.entities.len() >= self.limit as usize {
                return Ok(all);
            }
        }
    }
}

/// Says on stderr where a truncated table continues. JSON has the key `next` instead.
pub fn note_truncation(output: &Output, next: &str) {
    if !output.is_json() && !next.is_empty() {
        eprintln!("the list is truncated; continue with --after '{next}', or raise --limit");
    }
}

/// `holdfast entity list`.
pub async fn list(session: &Session, service: &ServiceName, prefix: String, page: &Page) -> Result {
    let list = page.fetch(session, service, prefix, Selection::All).await?;
    let entities: Vec<Value> = list.entities.iter().map(summary_json).collect();
    let shown = serde_json::json!({"entities": entities, "next": list.next});
    session.output.show(&shown, |output| {
        let rows = list.entities.iter().map(|info| {
            vec![
                cell(&info.entity),
                status(info),
                cell(info.shard),
                cell(number_or(info.version, "-")),
                cell(size(info.state_bytes)),
                cell(info.pending),
                parked_count(info.parked.len() as u64),
                or_dash(&info.parent),
            ]
        });
        let header = [
            "ENTITY", "STATUS", "SHARD", "VERSION", "SIZE", "PENDING", "PARKED", "PARENT",
        ];
        output.table(&header, rows.collect())
    })?;
    note_truncation(&session.output, &list.next);
    Ok(())
}

/// An entry of a list, which has neither the state nor the payloads.
fn summary_json(info: &v1::EntityInfo) -> Value {
    let mut value = json(info);
    if let Some(fields) = value.as_object_mut() {
        fields.remove("state");
        fields.remove("messages");
    }
    value["parked"] = info.parked.iter().map(message_summary_json).collect();
    value["running"] = info.running.as_ref().map(message_summary_json).into();
    value
}

/// A message without its payload.
pub fn message_summary_json(message: &v1::EntityMessage) -> Value {
    let mut value = json(message);
    if let Some(fields) = value.as_object_mut() {
        fields.remove("payload");
    }
    if let Some(invocation) = &message.invocation {
        payload::set(&mut value["invocation"], "progress", &invocation.progress);
    }
    value
}

/// A message with its payload and its journal.
pub fn message_json(message: &v1::EntityMessage) -> Value {
    let mut value = json(message);
    if let Some(invocation) = &message.invocation {
        value["invocation"]["journal"] = invocation.journal.iter().map(invocations::step_json).collect();
        payload::set(&mut value["invocation"], "progress", &invocation.progress);
    }
    payload::set(&mut value, "payload", &message.payload);
    value
}

/// `holdfast entity get`.
pub async fn get(session: &Session, target: &Target) -> Result {
    let call = session.cluster.entity(&target.service, &target.entity);
    let info = target.request(session, call).await?;
    let mut shown = json(&info);
    payload::set(&mut shown, "state", &info.state);
    shown["messages"] = info.messages.iter().map(message_json).collect();
    shown["parked"] = info.parked.iter().map(message_json).collect();
    shown["running"] = info.running.as_ref().map(message_json).into();
    payload::show(&session.output, &shown, |output| describe(output, &info))
}

fn describe(output: &Output, info: &v1::EntityInfo) -> String {
    let mut rows = vec![
        vec![cell("name"), cell(&info.entity)],
        vec![cell("status"), status(info)],
        vec![cell("shard"), cell(info.shard)],
    ];
    let has_state = info.version != 0;
    let optional = [
        ("reason", Some(info.stopped.clone())),
        ("version", has_state.then(|| info.version.to_string())),
        ("schema", has_state.then(|| info.schema.to_string())),
        ("parent", Some(info.parent.clone())),
        ("on failure", info.supervision.as_ref().map(policy)),
        ("watchers", Some(info.watchers.join(", "))),
        ("stays active", info.keep_active.then(|| "yes".to_owned())),
    ];
    for (name, text) in optional {
        let text = text.filter(|text| !text.is_empty());
        rows.extend(text.map(|text| vec![cell(name), cell(text)]));
    }
    let mut parts = vec![output.table(&["ENTITY", ""], rows)];
    // A column would be as wide as the state, which may exceed the width that a table supports.
    parts.extend(has_state.then(|| format!("STATE\n{}", payload::text(&info.state))));
    let pending = info.messages.iter().map(|message| match message.delay_ms {
        0 => (message, cell("now")),
        delay_ms => (message, cell(format!("in {}", time(delay_ms)))),
    });
    let parked = info.parked.iter();
    let parked = parked.map(|message| (message, Text::styled("parked", Severity::Warn)));
    let running = info
        .running
        .iter()
        .map(|message| (message, invocations::status(message)));
    let rows: Vec<_> = running.chain(pending).chain(parked).map(message_row).collect();
    if !rows.is_empty() {
        let header = ["MESSAGE", "DUE", "METHOD", "FROM", "FAILURES", "PAYLOAD", "ERROR"];
        parts.push(output.table(&header, rows));
    }
    let hidden = (info.pending as usize).saturating_sub(info.messages.len());
    parts.extend((hidden > 0).then(|| format!("{hidden} more messages are pending")));
    let unfinished = info.running.iter().chain(&info.parked);
    parts.extend(unfinished.filter_map(|message| invocations::journal(output, &info.entity, message)));
    parts.join("\n\n")
}

/// The start of a payload, for a table.
pub fn abbreviated(bytes: &[u8]) -> String {
    const PAYLOAD_CHARACTERS: usize = 60;
    let mut text = payload::text(bytes);
    if let Some((end, _)) = text.char_indices().nth(PAYLOAD_CHARACTERS) {
        text.replace_range(end.., "...");
    }
    text
}

fn message_row((message, due): (&v1::EntityMessage, Text)) -> Vec<Text> {
    let text = abbreviated(&message.payload);
    vec![
        cell(message.id),
        due,
        cell(&message.method),
        origin(message),
        cell(message.attempts),
        or_dash(&text),
        or_dash(&message.error),
    ]
}

/// The timer or the entity that a message is from.
pub fn origin(message: &v1::EntityMessage) -> Text {
    match message.timer.as_str() {
        "" => or_dash(&message.sender),
        timer => cell(format!("timer {timer}")),
    }
}

/// A number of parked messages, which need attention.
pub fn parked_count(parked: u64) -> Text {
    match parked {
        0 => cell(0),
        _ => Text::styled(parked, Severity::Warn),
    }
}

fn status(info: &v1::EntityInfo) -> Text {
    match (info.stopped.is_empty(), info.suspended_ms) {
        (false, _) => Text::styled("stopped", Severity::Bad),
        (true, 0) if info.running.is_some() => cell("busy"),
        (true, 0) if info.parked.iter().any(|message| message.blocks) => {
            Text::styled("blocked", Severity::Bad)
        }
        (true, 0) => cell("ready"),
        (true, left_ms) => Text::styled(format!("restarts in {}", time(left_ms)), Severity::Warn),
    }
}

fn policy(policy: &v1::Supervision) -> String {
    match policy.strategy() {
        v1::SupervisionStrategy::StrategyRestart => format!(
            "restart after {} to {}, at most {} in {}",
            time(policy.min_backoff_ms),
            time(policy.max_backoff_ms),
            count(policy.max_restarts as usize, "time"),
            time(policy.window_ms)
        ),
        strategy => word(strategy.as_str_name()),
    }
}
