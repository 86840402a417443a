//! The periodic tasks that serve all groups of a node.

use std::sync::Arc;

use env::Env;
use storage::{LogStore, PartitionStores};
use tokio::task::JoinHandle;

use crate::config::NodeConfig;
use crate::groups::Groups;
use crate::network::Network;
use crate::{ColdStart, cold_start, purge, reclaim, step_down, ticks};

/// Spawns the tasks. They end when the groups are dropped.
pub(super) fn spawn(
    config: &NodeConfig,
    env: &Env,
    groups: &Arc<Groups>,
    network: &Arc<Network>,
    log: &Arc<dyn LogStore>,
    stores: &Arc<dyn PartitionStores>,
) -> Vec<JoinHandle<()>> {
    let groups = || Arc::downgrade(groups);
    let purging = purge::run(
        groups(),
        Arc::downgrade(network),
        log.clone(),
        stores.clone(),
        config.retention,
    );
    let reclaiming = reclaim::run(
        groups(),
        log.clone(),
        stores.clone(),
        config.disk_reserve_bytes,
        env.blocking,
    );
    let mut tasks = vec![
        tokio::spawn(purging),
        tokio::spawn(reclaiming),
        tokio::spawn(reclaim::maintain_stores(groups(), env.blocking)),
        tokio::spawn(step_down::run(groups(), Arc::downgrade(&network.peers))),
        tokio::spawn(ticks::run(
            groups(),
            Arc::downgrade(&network.peers),
            config.timing,
        )),
    ];
    if config.cold_start != ColdStart::No {
        let peers = Arc::downgrade(&network.peers);
        tasks.push(tokio::spawn(cold_start::run(groups(), peers, config.timing)));
    }
    tasks
}
