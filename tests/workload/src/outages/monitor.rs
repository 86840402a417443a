//! Kills instances, and checks the invariants of an outage against what the hosts run:
//!
//! - While the web service has a process, its endpoints list one. The database's endpoints list its primary.
//! - A killed instance runs again within its backoff, if its agent is up.
//! - The primary, which is never killed, keeps its role.
//! - No other process ends, except the surplus after a single lost host has been replaced.

use std::collections::BTreeSet;
use std::time::Duration;

use checker::starts::Start;
use service_machine::workload::PRIMARY;
use tokio::time::Instant;

use super::endpoints::Table;
use super::{Fleet, INSTANCES};
use crate::client::Client;
use crate::hosts::Hosts;

/// The longest backoff of both services, in milliseconds.
pub const BACKOFF_MAX_MS: u64 = 1000;
/// Covers the agent's poll of its driver, and the launch.
const RESTART_SLACK: Duration = Duration::from_secs(2);
/// The time that a new agent may take to begin.
const AGENT_START: Duration = Duration::from_secs(4);

/// The state of the checks.
pub struct Monitor<'a> {
    fleet: &'a Fleet,
    web: Service<'a>,
    database: Service<'a>,
    primary: u64,
}

struct Service<'a> {
    hosts: &'a Hosts,
    table: Table,
    /// The starts that were killed, with the time by which each must have a successor.
    killed: Vec<(Start, Instant)>,
}

impl<'a> Monitor<'a> {
    /// Begins with both services ready.
    pub fn new(fleet: &'a Fleet, web: Table, database: Table) -> Monitor<'a> {
        let service = |hosts, table| Service {
            hosts,
            table,
            killed: Vec::new(),
        };
        Monitor {
            fleet,
            web: service(&fleet.web, web),
            database: service(&fleet.database, database),
            primary: fleet.program.primaries().pop().unwrap_or_default(),
        }
    }

    /// Kills a web instance and a replica. `agent_returns` says until when a host's agent is down.
    pub fn kill_instances(&mut self, client: &Client, agent_returns: impl Fn(u64) -> Option<Instant>) {
        self.web.kill_one(client, 0, &agent_returns);
        self.database.kill_one(client, self.primary, &agent_returns);
    }

    /// Returns the first violation.
    pub fn check(&self, may_replace_host: bool) -> Result<(), String> {
        let running = self.web.running();
        if !running
            .iter()
            .any(|start| self.web.table.get(start.instance).is_some())
        {
            return Err(format!("no endpoint leads to any of {running:?}"));
        }
        let primaries = self.fleet.program.primaries();
        if primaries != [self.primary] {
            return Err(format!(
                "the healthy primary {} gave way to {primaries:?}",
                self.primary
            ));
        }
        let endpoint = self.database.table.get(self.primary);
        if endpoint.as_ref().is_none_or(|endpoint| endpoint.role != PRIMARY) {
            return Err(format!("the endpoint of the healthy primary is {endpoint:?}"));
        }
        self.web.check(may_replace_host)?;
        self.database.check(false)
    }
}

impl Service<'_> {
    fn running(&self) -> Vec<Start> {
        let mut starts = self.hosts.starts();
        starts.retain(|start| start.until_ns.is_none());
        starts
    }

    /// Does nothing while an instance is missing, so that the service always has enough of them.
    fn kill_one(&mut self, client: &Client, spared: u64, agent_returns: impl Fn(u64) -> Option<Instant>) {
        let mut running = self.running();
        if running.len() < INSTANCES as usize {
            return;
        }
        running.retain(|start| start.instance != spared);
        let start = running.swap_remove(client.below(running.len() as u64) as usize);
        self.hosts.kill(start.instance);
        let noticed = agent_returns(start.host).map_or_else(Instant::now, |at| at + AGENT_START);
        let deadline = noticed + Duration::from_millis(BACKOFF_MAX_MS) + RESTART_SLACK;
        self.killed.push((start, deadline));
    }

    fn check(&self, may_replace_host: bool) -> Result<(), String> {
        let starts = self.hosts.starts();
        let instances: BTreeSet<u64> = starts.iter().map(|start| start.instance).collect();
        let replacements = instances.len() - INSTANCES as usize;
        if replacements > 0 && !may_replace_host {
            return Err(format!("an instance was replaced without evidence: {starts:?}"));
        }
        let mut unexplained = Vec::new();
        for ended in starts.iter().filter(|start| start.until_ns.is_some()) {
            let has_successor = || {
                starts
                    .iter()
                    .any(|next| next.instance == ended.instance && next.number > ended.number)
            };
            let mut kills = self.killed.iter();
            match kills.find(|(killed, _)| (killed.instance, killed.number) == (ended.instance, ended.number))
            {
                Some((_, deadline)) if has_successor() || Instant::now() < *deadline => {}
                _ => unexplained.push(ended),
            }
        }
        // One instance for each replacement is no longer needed.
        let affected: BTreeSet<u64> = unexplained.iter().map(|start| start.instance).collect();
        if affected.len() > replacements {
            return Err(format!(
                "stopped although healthy, or not restarted in time: {unexplained:?}"
            ));
        }
        Ok(())
    }
}
