//! Reports the changes of a group's leadership.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;

use super::{Group, leader_of};
use crate::listener::ApplyListener;

/// Notifies the listener of leader and term changes, and keeps the voter sets of [`Followers`] current.
pub(super) async fn notify_leadership(group: Arc<Group>, listener: Arc<dyn ApplyListener>) {
    let mut server = group.server.clone();
    let mut notified = None;
    loop {
        let current = {
            let server = server.borrow_watched();
            group
                .followers
                .set_voters(server.membership_config.get_joint_config());
            let is_leader = server.vote.committed
                && server.vote.leader_id.node_id == group.replica.0
                && server.state.is_leader();
            (
                leader_of(&server).map(|(_, node)| node),
                server.vote.leader_id.term,
                is_leader,
            )
        };
        if notified != Some(current) {
            notified = Some(current);
            let (leader, term, is_leader) = current;
            listener.leadership_changed(group.partition, leader, term, is_leader);
        }
        if server.changed().await.is_err() {
            // The core has stopped, for whatever reason.
            group.progress.stop();
            let term = notified.map_or(0, |(_, term, _)| term);
            listener.leadership_changed(group.partition, None, term, false);
            return;
        }
    }
}
