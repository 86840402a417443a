//! The sets in the repository, and their verification. The cluster keeps no record of a verification, so its result
//! is the response to the action.

use std::cmp::Reverse;
use std::time::Duration;

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt};
use maud::{Markup, html};
use proto::v1;
use tonic::Status;

use super::{ROWS_PER_PAGE, job_link, labels, section, set_link};
use crate::action::Action;
use crate::context::Context;
use crate::format;
use crate::page::{Page, PageResult};
use crate::pages::cluster::{parse_id, partition_link};
use crate::ui::{self, Tone};

/// Number of partitions on one page.
const PARTITIONS_PER_PAGE: usize = 50;
/// Time after which a verification stops and shows its results so far. Proxies commonly allow a minute.
const VERIFY_TIME_LIMIT: Duration = Duration::from_secs(45);

fn state(set: &v1::SnapshotSet) -> Markup {
    html! {
        @if set.damage.is_empty() { (ui::badge(Tone::Good, "readable")) } @else { (ui::badge(Tone::Bad, "unreadable")) }
        @if !set.missing_partitions.is_empty() { " " (ui::badge(Tone::Bad, "partial")) }
        @if set.pinned { " " (ui::badge(Tone::Neutral, "pinned")) }
        @if !set.key_ids.is_empty() { " " (ui::badge(Tone::Neutral, "encrypted")) }
    }
}

fn verify_button(context: &Context, set: u64) -> Markup {
    ui::action(context, "Verify", section().join("sets").join(set).join("verify"))
}

pub(super) fn table(context: &Context, mut list: v1::ListSnapshotSetsResponse, can_verify: bool) -> Markup {
    list.sets.reverse();
    let (shown, pager) = ui::paginate(context, "sets", &list.sets, ROWS_PER_PAGE);
    let rows = html! {
        @for set in shown {
            tr {
                td .nowrap { (set_link(set.id)) }
                td { (state(set)) }
                td { (ui::time(context, set.taken_ms)) }
                td .number { (format::number(set.partitions.len())) }
                td .number { (format::size(set.bytes)) }
                td .wrap { (labels(&set.labels)) (set.damage) }
                td .number { @if can_verify { (verify_button(context, set.id)) } }
            }
        }
    };
    html! {
        @if shown.is_empty() {
            (ui::empty("No sets", "A job that covers all partitions publishes one: `holdfast snapshot create`."))
        } @else {
            (ui::table(&["Set", "Manifest", "Taken", ">Partitions", ">Size", "Labels", ""], rows)) (pager)
        }
        p .muted.footnote {
            "The repository is " code { (list.repository) } ". Sets share files, so it may hold less than the sum of "
            "their sizes. Only a verification reads the data."
        }
    }
}

/// Finds a set in the listing. `GetSet` would also read the manifest of every partition.
async fn find(context: &Context, id: &str) -> Result<v1::SnapshotSet, Status> {
    let id: u64 = parse_id("set", id)?;
    let list = context
        .api
        .snapshots()
        .list_sets(v1::ListSnapshotSetsRequest {})
        .await?;
    let found = list.into_inner().sets.into_iter().find(|set| set.id == id);
    found.ok_or_else(|| {
        Status::not_found(format!(
            "The repository has no set {id}. It may have been pruned."
        ))
    })
}

fn verify_command(set: u64) -> Vec<String> {
    ["snapshot", "verify", "--set", &set.to_string()]
        .map(str::to_owned)
        .into()
}

pub(super) async fn set(context: Context, Path(id): Path<String>) -> PageResult {
    let set = find(&context, &id).await?;
    let largest = set
        .partitions
        .iter()
        .map(|partition| partition.bytes)
        .max()
        .unwrap_or(0);
    let (shown, pager) = ui::paginate(&context, "page", &set.partitions, PARTITIONS_PER_PAGE);
    let rows = html! {
        @for partition in shown {
            tr {
                td { a href=(partition_link(partition.partition)) { (partition.partition) } }
                td { (ui::meter(Tone::Busy, partition.bytes as f64, largest as f64, format::size(partition.bytes))) }
                td .number { (format::number(partition.log_index)) }
                td .mono.number { (partition.manifest) }
            }
        }
    };
    let mut details = vec![
        ("Taken", html! { (format::date(set.taken_ms)) }),
        (
            "Size",
            html! { (format::size(set.bytes)) " in " (format::count(set.partitions.len(), "partition")) },
        ),
        ("Published by", job_link(set.job)),
    ];
    let missing: Vec<String> = set.missing_partitions.iter().map(u32::to_string).collect();
    details.extend((!missing.is_empty()).then(|| ("Lacks partitions", html! { (missing.join(", ")) })));
    details.extend((!set.labels.is_empty()).then(|| ("Labels", labels(&set.labels))));
    details.extend((!set.key_ids.is_empty()).then(|| ("Keys", html! { (set.key_ids.join(", ")) })));
    let body = html! {
        @if !set.damage.is_empty() { (ui::notice(Tone::Bad, ui::prose(&set.damage))) }
        div .columns {
            (ui::card("Details", ui::properties(&details)))
            (ui::card("Verification", html! {
                p { "A verification reads the set back and checks it. The cluster does not record the result." }
                (ui::command(&verify_command(set.id)))
            }))
        }
        @if !shown.is_empty() {
            (ui::card("Partitions", html! { (ui::table(&["Partition", "Size", ">Log index", ">Manifest"], rows)) (pager) }))
        }
    };
    let page = Page::new(format!("Snapshot set {}", set.id), body).parent("Snapshots", section());
    let can_verify = super::can_write(&context).await;
    // A set does not change.
    Ok(page
        .toolbar(html! { (state(&set)) @if can_verify { (verify_button(&context, set.id)) } })
        .refresh(None))
}

pub(super) async fn verify(context: Context, Path(id): Path<String>) -> PageResult<Response> {
    let set = find(&context, &id).await?;
    let link = section().join("sets").join(set.id);
    if context.form.is_none() {
        let action = Action {
            title: format!("Verify set {}?", set.id),
            label: "Verify",
            effect: html! {
                p {
                    "This controller downloads " (format::size(set.bytes)) ", checks the checksums, opens the data and "
                    "compares the state hashes. It stops after " (VERIFY_TIME_LIMIT.as_secs()) " s, so use the command "
                    "for a large set."
                }
            },
            command: verify_command(set.id),
            is_disruptive: false,
            back: link.clone(),
        };
        return Ok(action.serve(&context, std::future::ready(Ok(link))).await);
    }
    let request = v1::VerifySnapshotRequest {
        set: set.id,
        ..Default::default()
    };
    let verified = async {
        let results = context.api.snapshots().verify(request).await?.into_inner();
        results
            .take_until(tokio::time::sleep(VERIFY_TIME_LIMIT))
            .try_collect()
            .await
    };
    let page = match verified.await {
        Ok(results) => Page::new(
            format!("Verification of set {}", set.id),
            verification(&set, results),
        ),
        Err(status) => Page::from(status),
    };
    let page = page
        .parent("Snapshots", section())
        .parent(format!("Set {}", set.id), link);
    Ok(page.refresh(None).into_response())
}

fn verdict(result: &v1::VerifiedSnapshot) -> (Tone, &'static str) {
    match result.state() {
        v1::Integrity::Whole => (Tone::Good, "ok"),
        v1::Integrity::Damaged => (Tone::Bad, "corrupt"),
        v1::Integrity::Hashed => (Tone::Warn, "checksums only"),
        _ => (Tone::Warn, "unreadable"),
    }
}

fn verification(set: &v1::SnapshotSet, mut results: Vec<v1::VerifiedSnapshot>) -> Markup {
    results.sort_by_key(|result| (Reverse(verdict(result).0), result.partition));
    let count = |tone| results.iter().filter(|result| verdict(result).0 == tone).count();
    let intact = count(Tone::Good);
    let corrupt = count(Tone::Bad);
    let total = set.partitions.len();
    let (tone, summary) = match corrupt {
        0 if intact == total => (Tone::Good, "The set is intact."),
        0 => (Tone::Warn, "The verification is incomplete."),
        _ => (Tone::Bad, "The set is corrupt. Take a new snapshot."),
    };
    let rows = html! {
        @for result in &results {
            @let (tone, word) = verdict(result);
            tr {
                td { (result.partition) }
                td { (ui::badge(tone, word)) }
                td .number { (format::number(result.files)) }
                td .number { (format::size(result.bytes)) }
                td .wrap { (result.error) }
            }
        }
    };
    html! {
        (ui::notice(tone, html! {
            strong { (summary) } " " (format::number(intact)) " of " (format::count(total, "partition")) " passed."
            @if results.len() < total { " The time ran out before " (format::number(total - results.len())) " were checked." }
        }))
        @if tone == Tone::Warn { (ui::command(&verify_command(set.id))) }
        (ui::card("Partitions", ui::table(&["Partition", "Result", ">Files", ">Checked", "Error"], rows)))
    }
}
