//! The commands that move slots: `partition split`, `merge`, `moves` and `cancel-move`, and `namespace move`.

use std::time::Duration;

use holdfast_client::v1;
use holdfast_client::v1::move_slots_request::Operation;
use serde::Serialize;

use crate::command::Session;
use crate::failure::{Failure, Result};
use crate::output::{Output, cell, size};
use crate::progress::View;

/// Interval at which a move's progress is read.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of namespaces that a summary names.
const NAMED_NAMESPACES: usize = 10;

/// How a move is started.
#[derive(clap::Args, Debug, Clone, Copy)]
pub struct MoveOptions {
    /// Show what would move without moving it
    #[arg(long)]
    dry_run: bool,
    /// Return once the move has started
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
}

#[derive(Serialize)]
struct List {
    moves: Vec<v1::SlotMove>,
}

/// Starts a move, and follows it to its end unless `options` say otherwise.
pub async fn start(session: &Session, operation: Operation, options: MoveOptions) -> Result {
    let started = session
        .call(session.cluster.move_slots(operation, options.dry_run))
        .await?;
    if options.dry_run {
        return session
            .output
            .done(&started, format!("would move {}", summary(&started)));
    }
    if options.no_wait {
        let text = format!("move {} has started: {}", started.id, summary(&started));
        return session.output.done(&started, text);
    }
    let ended = wait_until_done(session, started).await?;
    session.output.done(&ended, format!("moved {}", summary(&ended)))
}

/// Shows a move's progress, and returns it once it is done. Fails if it ends otherwise.
pub(super) async fn wait_until_done(session: &Session, started: v1::SlotMove) -> Result<v1::SlotMove> {
    let view = View::new(&started.reason);
    let ended = follow(session, started, &view).await;
    view.end();
    let ended = ended?;
    match ended.state.as_str() {
        "done" => Ok(ended),
        "cancelled" => Err(Failure::failed(format!("move {} was cancelled", ended.id))),
        _ => {
            let text = format!(
                "move {} failed after {} attempts: {}",
                ended.id, ended.attempts, ended.error
            );
            Err(Failure::failed(text).with_hint("the slots stay where they were; see: holdfast status"))
        }
    }
}

async fn follow(session: &Session, mut current: v1::SlotMove, view: &View) -> Result<v1::SlotMove> {
    let id = current.id;
    let mut shown = None;
    while matches!(current.state.as_str(), "pending" | "copying") {
        let tenths = (10 * current.copied_bytes / current.size_bytes.max(1)).min(9) as u32;
        let stage = (current.attempts.max(1), tenths, current.waiting_for.clone());
        if shown.replace(stage.clone()) != Some(stage) {
            let mut text = match (current.copied_bytes, current.waiting_for.as_str()) {
                (0, "") => "copying".to_owned(),
                (0, what) => format!("waiting for {what}"),
                (bytes, "") => format!("copied {}", size(bytes)),
                (bytes, what) => format!("copied {}; waiting for {what}", size(bytes)),
            };
            if !current.error.is_empty() {
                text = format!("{text}; an earlier attempt was aborted: {}", current.error);
            }
            view.step(&v1::Progress {
                done: tenths,
                total: 10,
                text,
            });
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => {
                let hint = format!("it continues; to end it: holdfast partition cancel-move {id}");
                return Err(Failure::failed(format!("stopped following move {id}")).with_hint(hint));
            }
        }
        let listed = session.call(session.cluster.slot_moves()).await?;
        let found = listed.into_iter().find(|entry| entry.id == id);
        current =
            found.ok_or_else(|| Failure::failed(format!("move {id} has ended and is no longer listed")))?;
    }
    Ok(current)
}

fn target(entry: &v1::SlotMove) -> String {
    match entry.target {
        0 => "a new partition".to_owned(),
        id => format!("partition {id}"),
    }
}

fn slot_count(entry: &v1::SlotMove) -> u32 {
    entry.slots.iter().map(|range| range.last - range.first + 1).sum()
}

fn summary(entry: &v1::SlotMove) -> String {
    let slots = match slot_count(entry) {
        1 => "1 slot".to_owned(),
        count => format!("{count} slots"),
    };
    let (named, others) = entry
        .namespaces
        .split_at(entry.namespaces.len().min(NAMED_NAMESPACES));
    let contents = match (named.len(), others.len()) {
        (0, _) => "no namespace".to_owned(),
        (_, 0) => named.join(", "),
        (_, others) => format!("{} and {others} more", named.join(", ")),
    };
    format!(
        "{slots} from partition {} to {}, with {} in {contents}",
        entry.source,
        target(entry),
        size(entry.size_bytes)
    )
}

/// Lists the moves.
pub async fn list(session: &Session) -> Result {
    let list = List {
        moves: session.call(session.cluster.slot_moves()).await?,
    };
    session.output.show(&list, |output| table(output, &list.moves))
}

fn table(output: &Output, moves: &[v1::SlotMove]) -> String {
    let rows = moves.iter().map(|entry| {
        vec![
            cell(entry.id),
            cell(&entry.state),
            cell(&entry.reason),
            cell(entry.source),
            cell(if entry.target == 0 {
                "new".to_owned()
            } else {
                entry.target.to_string()
            }),
            cell(slot_count(entry)),
            cell(size(entry.size_bytes)),
            cell(entry.attempts),
            cell(&entry.waiting_for),
            cell(&entry.error),
        ]
    });
    let header = [
        "ID",
        "STATE",
        "REASON",
        "FROM",
        "TO",
        "SLOTS",
        "SIZE",
        "ATTEMPTS",
        "WAITING FOR",
        "LAST ERROR",
    ];
    output.table(&header, rows.collect())
}

/// Cancels a move.
pub async fn cancel(session: &Session, id: u64) -> Result {
    let ended = session.call(session.cluster.cancel_slot_move(id)).await?;
    let text = format!(
        "move {id} has ended; its slots stay in partition {}",
        ended.source
    );
    session.output.done(&ended, text)
}
