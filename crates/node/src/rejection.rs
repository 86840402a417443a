//! Ends a process whose identity its peers have rejected. See `raft::peer::handshake` for their reasons.

use std::sync::Arc;

use storage::FatalHandler;

use crate::core::Core;
use crate::identity::DataDir;

/// Waits for a rejection. `boots` is the number of this start. An older copy of the directory that `is_in_place` of its
/// original restarts, and is then rebuilt by its peers.
pub(crate) async fn run(
    core: Arc<Core>,
    data: Arc<DataDir>,
    restart: FatalHandler,
    boots: u64,
    is_in_place: bool,
) {
    let mut refusal = core.raft().fatal_refusal();
    let Ok(Some(text)) = refusal.wait_for(Option::is_some).await.map(|text| text.clone()) else {
        return;
    };
    if !core.raft().is_older_copy() {
        return core.fatal(&text);
    }
    let recorded = if is_in_place {
        data.mark_outdated(boots, core.env().clock.wall_ms())
    } else {
        // Otherwise a supervisor's restarts would raise the counter until the copy is accepted.
        data.set_boots(boots - 1)
    };
    match recorded {
        Ok(()) if is_in_place => restart(&format!(
            "{text}; the other controllers rebuild it at its next start"
        )),
        Ok(()) => core.fatal(&text),
        Err(error) => core.fatal(&format!("{text}; {error}")),
    }
}
