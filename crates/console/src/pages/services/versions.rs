//! The versions of a service, their specifications and the differences between them.
//!
//! Commands, environment variables, files, probes and driver settings often hold credentials. Unless the console
//! shows data, a text appears only if its field is in [`PUBLIC_FIELDS`], so a new field starts out hidden.

use std::time::Duration;

use maud::{Markup, html};
use proto::v1;
use serde_json::Value;
use similar::{ChangeTag, TextDiff};
use spec::Change;
use tonic::Status;

use super::{Service, ServicePath};
use crate::api::DATA_HIDDEN;
use crate::context::Context;
use crate::page::PageResult;
use crate::ui::{self, Tone};

/// The fields whose texts hold no credentials, by their table in a service file. `*` stands for a name.
const PUBLIC_FIELDS: [(&str, &str); 22] = [
    (
        "",
        "after components discover driver image on_disconnect.stop_after ports restore_from retain_data setup_timeout sites start",
    ),
    (
        "",
        "stop_grace stop_signal tls user resources.memory limits.memory hooks.*.timeout secrets.*.name",
    ),
    (
        "",
        "sites.*.ordinals downtime.from downtime.until schedule.from schedule.until backup.every",
    ),
    ("", "archive.retain restore_to origin.recipe"),
    ("instances.", "up_delay down_delay window target.latency"),
    (
        "readiness.",
        "method port initial_delay period timeout deadline unready_timeout",
    ),
    ("volume.", "retain replace_after"),
    (
        "placement.",
        "labels.* spread colocate_with separate_from host_grace anti_affinity",
    ),
    ("restart.", "window backoff_min backoff_max reset"),
    ("update.", "mode bake waves canary.promote_after"),
    ("update.concurrency.", "shard zone site total"),
    ("traffic.", "port listen balance affinity drain queue_timeout"),
    ("traffic.journal.", "header bytes keep"),
    ("listeners.", "tcp role port"),
    ("overrides.", "resources.memory labels.*"),
    (
        "roles.",
        "election period timeout failover_after max_lag priorities.ordinals priorities.site priorities.priority",
    ),
    (
        "kubernetes.",
        "image image_pull_policy storage storage_class node_selector.* service_account tolerations priority_class",
    ),
    ("entities.", "passivate_after memory"),
    (
        "guard.",
        "name allow actions rate.instances rate.per blast_radius.instances blast_radius.per",
    ),
    (
        "guard.",
        "max_unavailable max_unavailable_per_shard max_unavailable_per_zone max_unavailable_per_site",
    ),
    ("guard.freezes.", "reason from until"),
    ("guard.freezes.weekly.", "from until"),
];
/// Number of unchanged lines around a change within a long value.
const CONTEXT_LINES: usize = 3;
/// Time after which the comparison of one value settles for a coarser result.
const DIFF_TIMEOUT: Duration = Duration::from_millis(20);
/// Maximum number of changed fields that the list names for one version.
const MAX_NAMED_FIELDS: usize = 4;
/// Maximum number of rows of a specification or a difference.
const MAX_ROWS: usize = 3000;

pub(super) async fn page(context: Context, path: ServicePath) -> PageResult {
    let service = Service::load(&context, &path).await?;
    let versions = &service.view.versions;
    let to = context.number("to")?.unwrap_or(service.record.version);
    let numbers = versions.iter().map(|version| version.number);
    let previous = numbers.clone().filter(|number| *number < to).max();
    let from = context.number("from")?.or(previous);
    let select = |label: &str, name: &str, current: u64| {
        html! {
            label .field {
                (label)
                select name=(name) { @for number in numbers.clone().rev() { option selected[number == current] { (number) } } }
            }
        }
    };
    let after = spec_of(&service, to)?;
    let rows = html! { @for index in (0..versions.len()).rev() { (row(&context, &service, index)) } };
    let body = html! {
        (ui::card("Versions", ui::table(&["Version", "Status", "Applied", "By", "Changed fields", "Actions"], rows)))
        @if !context.shows_data() { (ui::notice(Tone::Neutral, ui::prose(DATA_HIDDEN))) }
        @if versions.len() > 1 {
            @let from = from.unwrap_or(to);
            section #diff .card {
                h2 { "Changes from version " (from) " to version " (to) }
                form .filters action={ (service.link("versions")) "#diff" } {
                    (select("From", "from", from)) (select("To", "to", to)) button { "Compare" }
                }
                (difference(&context, spec_of(&service, from)?, after))
            }
        }
        (ui::card(format!("Specification of version {to}"), listing(&context, &spec::additions(after))))
    };
    Ok(service.page(&context, "Versions", body))
}

pub(super) fn spec_of(service: &Service, number: u64) -> Result<&v1::Spec, Status> {
    let version = service
        .view
        .versions
        .iter()
        .find(|version| version.number == number);
    let missing = || Status::not_found(format!("Service {} retains no version {number}.", service.name()));
    version
        .and_then(|version| version.spec.as_ref())
        .ok_or_else(missing)
}

fn row(context: &Context, service: &Service, index: usize) -> Markup {
    let versions = &service.view.versions;
    let version = &versions[index];
    let number = versions[index].number;
    let before = versions[..index].last().and_then(|version| version.spec.as_ref());
    let changes = before
        .zip(version.spec.as_ref())
        .map(|(before, after)| spec::changes(before, after));
    let names: Vec<&str> = changes.iter().flatten().map(|change| &*change.field).collect();
    let named = names.len().min(MAX_NAMED_FIELDS);
    html! {
        tr {
            td .nowrap { a href={ (service.link("versions").with("to", number)) "#diff" } { "Version " (number) } }
            td {
                @if number == service.record.version { (ui::badge(Tone::Neutral, "desired")) " " }
                @if number == service.status.good { (ui::badge(Tone::Good, "last good")) }
            }
            td { (ui::time(context, version.created_wall_ms)) }
            td .name { @if version.principal.is_empty() { span .muted { "anonymous" } } @else { (version.principal) } }
            td .wrap.mono { (names[..named].join(", ")) @if names.len() > named { " and " (names.len() - named) " more" } }
            td {
                @if service.can_operate && number != service.record.version {
                    (ui::action(context, "Roll back", service.link("rollback").with("to", number)))
                }
            }
        }
    }
}

fn is_public(field: &str, value: &Value) -> bool {
    // A component has the fields of a service, and its name has no dot.
    let in_component = field
        .strip_prefix("components.")
        .and_then(|rest| rest.split_once('.'));
    let own = in_component.map_or(field, |(_, own)| own);
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => true,
        Value::Array(items) => items.iter().all(|item| is_public(field, item)),
        Value::Object(table) => table
            .iter()
            .all(|(key, item)| is_public(&format!("{field}.{key}"), item)),
        Value::String(_) => PUBLIC_FIELDS.iter().any(|(table, patterns)| {
            own.strip_prefix(table).is_some_and(|key| {
                patterns.split(' ').any(|pattern| match pattern.split_once('*') {
                    Some((prefix, suffix)) => key.starts_with(prefix) && key.ends_with(suffix),
                    None => key == pattern,
                })
            })
        }),
    }
}

/// A value as text. A list has one item on each line if any is a script or a table.
fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) if !text.is_empty() => text.clone(),
        Value::Array(items)
            if items
                .iter()
                .any(|item| item.is_object() || text(item).contains('\n')) =>
        {
            items.iter().map(text).collect::<Vec<_>>().join("\n")
        }
        other => other.to_string(),
    }
}

/// A line of a field's value, with how it changed. `None` stands for a hidden value.
type Line = (ChangeTag, Option<String>);

fn changed_lines(change: &Change, shows_data: bool) -> Vec<Line> {
    let sides = [
        (ChangeTag::Delete, &change.before),
        (ChangeTag::Insert, &change.after),
    ];
    if !shows_data && sides.iter().any(|(_, value)| !is_public(&change.field, value)) {
        let present = sides.into_iter().filter(|(_, value)| !value.is_null());
        return present.map(|(tag, _)| (tag, None)).collect();
    }
    let before = text(&change.before);
    let after = text(&change.after);
    let [before, after] =
        [&before, &after].map(|text| text.split('\n').filter(|_| !text.is_empty()).collect::<Vec<_>>());
    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_slices(&before, &after);
    let mut lines = Vec::new();
    for hunk in diff.grouped_ops(CONTEXT_LINES) {
        if !lines.is_empty() {
            lines.push((ChangeTag::Equal, Some("⋮".to_owned())));
        }
        let changes = hunk.iter().flat_map(|operation| diff.iter_changes(operation));
        lines.extend(changes.map(|line| (line.tag(), Some(line.value().to_string()))));
    }
    lines
}

/// A table of fields with their values. `is_diff` marks the lines that were removed and added.
fn table(context: &Context, changes: &[Change], is_diff: bool) -> Markup {
    let rows = changes.iter().flat_map(|change| {
        let lines = changed_lines(change, context.shows_data())
            .into_iter()
            .enumerate();
        lines.map(move |(index, line)| ((index == 0).then_some(&change.field), line))
    });
    let rows: Vec<_> = rows.take(MAX_ROWS + 1).collect();
    html! {
        table .spec {
            @for (field, (tag, line)) in rows.iter().take(MAX_ROWS) {
                tr .first[field.is_some()] {
                    th scope="row" { @if let Some(field) = field { (field) } }
                    @let value = html! { @if let Some(line) = line { (line) } @else { em .muted { "hidden" } } };
                    @match tag {
                        _ if !is_diff => td { (value) },
                        ChangeTag::Delete => td .bad { del { "- " (value) } },
                        ChangeTag::Insert => td .good { ins { "+ " (value) } },
                        ChangeTag::Equal => td { "  " (value) },
                    }
                }
            }
        }
        @if rows.len() > MAX_ROWS { p .muted { (ui::prose("The rest is omitted. Print it with `holdfast service get`.")) } }
    }
}

/// The values of the fields that `spec::additions` returns.
pub(super) fn listing(context: &Context, fields: &[Change]) -> Markup {
    table(context, fields, false)
}

pub(super) fn difference(context: &Context, before: &v1::Spec, after: &v1::Spec) -> Markup {
    match &spec::changes(before, after)[..] {
        [] => html! { p .muted { "The specifications are identical." } },
        changes => table(context, changes, true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> v1::Spec {
        spec::with_defaults(&spec::parse(text, spec::Syntax::Toml).unwrap().spec)
    }

    fn shown(changes: &[Change], shows_data: bool) -> String {
        let lines = changes
            .iter()
            .flat_map(|change| changed_lines(change, shows_data));
        let line = |(tag, line): Line| format!("{tag}{}\n", line.as_deref().unwrap_or("hidden"));
        lines.map(line).collect()
    }

    #[test]
    fn credentials_are_hidden_unless_data_is_shown() {
        let fields = spec::additions(&parse(
            r#"name = "db"
            [components.data]
            command = ["db", "--password=hunter2"]
            setup = "login hunter2"
            ports = { http = 0 }
            stop_grace = "17s"
            environment = { "user" = "hunter2", "restart.window" = "hunter2" }
            readiness = { http = "/?key=hunter2", headers = { port = "hunter2" }, body = "hunter2" }
            overrides = [{ ordinals = [0], environment = { A = "hunter2" } }]
            hooks = { bootstrap = "init hunter2" }
            files = { "x.timeout" = "a\nhunter2" }"#,
        ));
        assert_eq!(shown(&fields, true).matches("hunter2").count(), 10);
        let public = shown(&fields, false);
        assert!(!public.contains("hunter2") && public.contains("+17s"), "{public}");
        assert!(!is_public("traffic.new_field", &"text".into()));
    }

    #[test]
    fn the_examples_hide_only_free_form_fields() {
        let free_form =
            "command setup directory environment settings http headers body exec probe template overrides";
        for example in [
            spec::EXAMPLE,
            spec::COMPONENTS_EXAMPLE,
            spec::SITES_EXAMPLE,
            spec::ENTITIES_EXAMPLE,
        ] {
            for Change { field, after, .. } in spec::additions(&parse(example)) {
                let is_free_form = field
                    .split('.')
                    .any(|key| free_form.split(' ').any(|name| name == key));
                assert!(is_free_form || is_public(&field, &after), "{field}");
            }
        }
    }

    #[test]
    fn a_specification_lists_each_value_once_including_defaults() {
        let mut fields = spec::additions(&parse("name = 'a'\ncommand = 'x'\nupdate.max_unavailable = 2"));
        fields.retain(|change| ["update.max_unavailable", "update.mode"].contains(&&*change.field));
        assert_eq!(shown(&fields, true), "+2\n+rolling\n");
    }

    #[test]
    fn a_long_value_is_compared_by_line() {
        let spec = |last| parse(&format!("name = 'a'\ncommand = \"1\\n2\\n3\\n4\\n{last}\""));
        let changes = spec::changes(&spec("old"), &spec("new"));
        assert_eq!(shown(&changes, true), " 2\n 3\n 4\n-old\n+new\n");
        assert_eq!(shown(&changes, false), "-hidden\n+hidden\n");
    }
}
