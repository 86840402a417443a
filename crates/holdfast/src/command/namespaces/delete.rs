//! `holdfast namespace delete`. Asks for confirmation, because only a snapshot can undo it.

use super::Session;
use crate::command::confirm::confirm;
use crate::failure::{Failure, Result};
use crate::output::{count, size};
use serde::Serialize;

#[derive(Serialize)]
struct Deleted<'a> {
    name: &'a str,
    id: u32,
    partition: u32,
    /// The number of keys just before the deletion.
    /// `None` if the namespace was unavailable.
    keys: Option<u64>,
    deleted: bool,
}

/// Deletes the namespace after confirmation.
pub async fn run(session: &Session, name: &str, yes: bool) -> Result {
    let all = session.call(session.cluster.namespaces()).await?;
    let Some(old) = all.into_iter().find(|old| old.name == name) else {
        return Err(Failure::failed(format!("namespace {name:?} does not exist"))
            .with_hint("list them with: holdfast namespace"));
    };
    let keys = old.unavailable.is_empty().then_some(old.keys);
    if !yes {
        let contents = match keys {
            Some(keys) => format!("{} ({})", count(keys as usize, "key"), size(old.live_bytes)),
            None => format!("an unknown number of keys ({})", old.unavailable),
        };
        let what = format!("namespace {name} has {contents}, which will be deleted");
        confirm(&what, name)?;
    }
    let removed = session.call(session.cluster.delete_namespace(name)).await?;
    let deleted = Deleted {
        name,
        id: removed.id,
        partition: removed.partition,
        keys,
        deleted: true,
    };
    let count = keys.map(|keys| format!("{keys} ")).unwrap_or_default();
    let text = format!("namespace {name} deleted with its {count}keys");
    session.output.done(&deleted, text)
}
