//! Opens a node's stores, and starts over with empty ones if its log is damaged as a whole.
//!
//! The log holds the votes and the acknowledged entries of every local replica, so none of them may run again. The node
//! keeps its identity, and its peers rebuild each replica under a new id:
//!
//! ```text
//! damage found -> wait until the peers commit without this node -> tombstone the replicas -> set the stores aside
//!   -> start empty; the replicas are reported as corrupt, and replaced -> remove what was set aside
//! ```
//!
//! Invariants:
//!
//! - Nothing is changed until the meta partition has shown a quorum without this node. An operator may need the data.
//! - Nothing is deleted until every replica has been replaced.
//! - Each step can be repeated after a crash, because the damaged log is moved last.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_all;
use proto::peer::JoinRequest;
use storage::{CallbackDispatcher, Disk, LogOwner, OpenError, Stores};

use crate::core::Core;
use crate::host::Host;
use crate::http::{Startup, StartupPhase};
use crate::identity::{DataDir, Identity, IdentityError};
use crate::join::request_join;
use crate::start_error::StartError;

/// Interval between the checks whether all replicas have been replaced.
const REPLACED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Opens the stores, or replaces them. `member` is the request with which this node would join again.
pub(crate) async fn open_or_replace(
    host: &Host,
    data: &DataDir,
    identity: &Identity,
    member: &JoinRequest,
    startup: &Startup,
) -> Result<Stores, StartError> {
    let damage = match open_intact(host, data, identity).await? {
        Ok(stores) => return Ok(stores),
        Err(damage) => damage,
    };
    let others = data
        .initial_peers()?
        .into_iter()
        .filter(|(node, _)| *node != identity.node);
    let addresses: Vec<String> = others.map(|(_, address)| address).collect();
    if addresses.is_empty() {
        return Err(StartError::OnlyLogDamaged(damage));
    }
    tracing::error!(
        damage,
        ?addresses,
        "the log is damaged; waiting for a majority of the other controllers to replace this node's replicas. If there is \
         none, stop this node and see `holdfast recover`"
    );
    startup.set_phase(StartupPhase::Damaged);
    let request = JoinRequest {
        log_lost: true,
        ..member.clone()
    };
    // All peers are asked at once, because each of them may be waiting for this node before it votes.
    let requests = addresses
        .chunks(1)
        .map(|address| Box::pin(request_join(&host.env.net, address, &request)));
    select_all(requests).await.0?;
    for replica in on_disk(host, |disk| disk.stored_replicas()).await? {
        data.add_tombstone(replica)?;
    }
    data.forget_log()?;
    // The meta replica of a first start would be opened again under its id.
    data.finish_first_start()?;
    on_disk(host, |disk| disk.set_stores_aside()).await?;
    data.clear_outdated()?;
    tracing::warn!(
        "moved the damaged stores to `damaged` in the data directory, until their replicas are replaced"
    );
    open_stores(host, identity).await
}

/// Opens the stores, or else describes the damage of the log.
async fn open_intact(
    host: &Host,
    data: &DataDir,
    identity: &Identity,
) -> Result<Result<Stores, String>, StartError> {
    if data.is_outdated() {
        return Ok(Err(format!(
            "{} is an older copy of this node's directory",
            data.path().display()
        )));
    }
    match data.check_log() {
        Err(missing @ IdentityError::LogMissing(_)) => return Ok(Err(missing.to_string())),
        checked => checked?,
    }
    let stores = match open_stores(host, identity).await {
        Err(StartError::Storage(error)) if error.is_corrupt_log() => {
            return Ok(Err(error.source.to_string()));
        }
        opened => opened?,
    };
    let (found, expected) = (stores.log.sequence(), data.log_sequence_at_clean_stop()?);
    if found < expected {
        let path = data.path().display();
        return Ok(Err(format!(
            "the Raft log in {path} ends at write {found}, but had {expected} at a clean stop"
        )));
    }
    Ok(Ok(stores))
}

/// Removes the stores that were set aside, once this node serves every replica that the map assigns to it.
pub(crate) async fn remove_when_replaced(core: Arc<Core>, host: Host) {
    while core.read_map().await.is_err() || core.update_serving() {
        tokio::time::sleep(REPLACED_POLL_INTERVAL).await;
    }
    if let Err(error) = on_disk(&host, |disk| disk.remove_stores_set_aside()).await {
        tracing::warn!(%error, cause = %error.source, "failed to remove the damaged stores");
    }
}

async fn on_disk<T: Send + 'static>(
    host: &Host,
    work: impl FnOnce(Arc<dyn Disk>) -> io::Result<T> + Send + 'static,
) -> Result<T, OpenError> {
    let disk = host.disk.clone();
    let done = host.env.blocking.run(move || work(disk)).await.flatten();
    done.map_err(|source| OpenError {
        what: "the damaged stores",
        source,
    })
}

/// Returns a dispatcher that runs the log's completion callbacks on a tokio task. Each callback wakes a task,
/// and doing that from the log writer's thread would cost one cross-thread wake-up per callback instead of
/// one per batch. The log's own queue limit bounds the channel.
fn runtime_dispatcher() -> CallbackDispatcher {
    let (sender, mut finished) = tokio::sync::mpsc::unbounded_channel::<Vec<_>>();
    tokio::spawn(async move {
        while let Some(batch) = finished.recv().await {
            run_callbacks(batch);
        }
    });
    Arc::new(move |batch| {
        // The task is dropped with the runtime, which can happen before the log is closed.
        if let Err(unsent) = sender.send(batch) {
            run_callbacks(unsent.0);
        }
    })
}

fn run_callbacks(batch: Vec<(storage::WriteCallback, std::io::Result<()>)>) {
    for (done, result) in batch {
        done(result);
    }
}

/// Opens a node's Raft log and state stores.
pub async fn open_stores(host: &Host, identity: &Identity) -> Result<Stores, StartError> {
    let owner = LogOwner {
        cluster: identity.cluster,
        node: identity.node,
    };
    let disk = host.disk.clone();
    let fatal = host.fatal.clone();
    let finish = runtime_dispatcher();
    let opening = host.env.blocking.run(move || disk.open(owner, finish, fatal));
    Ok(opening.await.map_err(|source| OpenError {
        what: "the stores",
        source,
    })??)
}
