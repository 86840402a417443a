//! The end of a run: wait for convergence, stop the clients, do the final reads and check the histories.
//!
//! Every wait here is bounded, and the histories are always saved. An unresponsive cluster is exactly the
//! kind of bug that a run looks for.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use testkit::Wait;
use tokio::task::JoinSet;
use workload::{Workload, artifacts};

use super::Run;
use crate::cluster::Cluster;
use crate::convergence;
use crate::judge::{self, CheckedWorkload};
use crate::scheduler::FaultScheduler;
use crate::security::access::ProbeResult;

/// How long clients may take to stop. Each of their requests has its own timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which processes are reaped and restarted while waiting for convergence.
const REAP_INTERVAL: Duration = Duration::from_secs(5);
/// How long a workload may take to finish after a violation has already been found.
const FINISH_TIMEOUT_AFTER_VIOLATION: Duration = Duration::from_secs(30);
/// Delay between attempts to finish a workload.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Run {
    /// Waits for convergence after all faults have healed. Restarts any process that crashes late from a
    /// fault.
    pub(super) async fn wait_reconverged(
        &mut self,
        cluster: &mut Cluster,
        scheduler: &mut FaultScheduler,
    ) -> Result<()> {
        self.stop_reconfiguring.store(true, Ordering::Relaxed);
        let end = self.now() + self.options.ground.patience;
        loop {
            scheduler.reap_and_restart(cluster, self.now())?;
            match self.wait_converged(cluster, REAP_INTERVAL).await {
                Ok(()) => return Ok(()),
                Err(reason) if self.now() >= end => {
                    let text = format!("did not converge after all faults healed: {reason}");
                    self.violations.push(text);
                    return Ok(());
                }
                Err(_) => {}
            }
        }
    }

    /// Records a violation unless all replicas become consistent within the timeout.
    pub(super) async fn check_consistency(&mut self, cluster: &mut Cluster) {
        let wait = Wait::up_to(self.options.ground.patience).every(Duration::from_millis(500));
        if let Err(error) = wait.retry(async || convergence::check_consistency(cluster)).await {
            self.violations.push(format!("{error:#}"));
        }
    }

    /// Tells the clients to stop and waits for them. The last operation of a stuck client is missing from the
    /// history, so its effect could cause a false finding. A run therefore continues without such a client
    /// only if it has already found a violation.
    pub(super) async fn stop(&mut self, clients: &mut JoinSet<()>) -> Result<()> {
        self.site.stop.store(true, Ordering::Relaxed);
        self.stop_reconfiguring.store(true, Ordering::Relaxed);
        let stopped = tokio::time::timeout(STOP_TIMEOUT, join_all(clients)).await;
        if let Ok(ended) = stopped {
            return ended;
        }
        let text = format!("{} clients did not stop", clients.len());
        clients.abort_all();
        if self.violations.is_empty() {
            self.workloads
                .iter()
                .try_for_each(|workload| self.save_history(&**workload))?;
            bail!(text);
        }
        self.violations.push(format!(
            "{text}: their last operations are missing from the histories"
        ));
        Ok(())
    }

    /// Waits for the probe of a secure run, and records a violation if it was ever served. Returns the reason
    /// if it proved nothing.
    pub(super) async fn check_probe(&mut self) -> Result<Option<String>> {
        let Some(probe) = self.probe.take() else {
            return Ok(None);
        };
        let ProbeResult { denied, allowed } = probe.await.context("the probe panicked")?;
        eprintln!("jepsen: requests without permission: {denied} denied, {allowed} served");
        if allowed > 0 {
            self.violations
                .push(format!("{allowed} requests without permission were served"));
        }
        Ok((denied == 0).then(|| "no request without permission got a decision".to_owned()))
    }

    /// Finishes each workload, saves its history and checks it.
    pub(super) async fn check_workloads(&mut self) -> Result<Vec<CheckedWorkload>> {
        let mut all = Vec::new();
        for workload in self.workloads.clone() {
            let name = workload.name();
            if let Err(text) = self.finish(&workload).await {
                self.violations.push(format!("{name}: cannot finish: {text}"));
            }
            // Save first, so that the history survives if the checker hangs or crashes.
            self.save_history(&*workload)?;
            eprintln!("jepsen: checking {name}");
            all.push(CheckedWorkload::check(workload, &*self.site.env.clock));
        }
        Ok(all)
    }

    fn save_history(&self, workload: &dyn Workload) -> Result<()> {
        artifacts::save(&self.store.dir().join(judge::HISTORIES), workload)
            .with_context(|| format!("cannot save the history of {}", workload.name()))
    }

    async fn finish(&mut self, workload: &Arc<dyn Workload>) -> Result<(), String> {
        let timeout = if self.violations.is_empty() {
            self.options.ground.patience
        } else {
            FINISH_TIMEOUT_AFTER_VIOLATION.min(self.options.ground.patience)
        };
        let end = self.now() + timeout;
        let mut last_error = String::new();
        loop {
            // Use a new client for each attempt: the previous one may have an operation with an unknown
            // outcome.
            let client = self.client(workload.name());
            let left = end.saturating_sub(self.now());
            match tokio::time::timeout(left, workload.finish(&client)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(text)) => last_error = text,
                Err(_) => {
                    return Err(format!("timed out after {timeout:?}; last error: {last_error:?}"));
                }
            }
            if self.now() >= end {
                return Err(last_error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn join_all(clients: &mut JoinSet<()>) -> Result<()> {
    while let Some(ended) = clients.join_next().await {
        ended.context("a client panicked")?;
    }
    Ok(())
}
