//! Takes the steps of `holdfast recipe test`, and checks the group after each.

use std::collections::BTreeSet;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use holdfast_client::{ServiceName, v1};
use serde::Serialize;
use spec::recipe::Test;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Cluster;
use super::combination::{Fields, Sequence};
use super::invariants;
use super::rules::{SEQUENCE_HOOKS, SEQUENCE_RULE, STEPS, Step};
use super::service_file::{SECRET, ServiceFile};
use super::writer::Writer;
use crate::failure::{Failure, Result};
use crate::output::{count, time};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of new writes that show that a group accepts them again.
const PROOF_WRITES: usize = 3;

#[derive(Serialize)]
pub struct Outcome {
    pub step: Step,
    pub hooks: &'static str,
    pub rule: &'static str,
    /// `passed`, `failed`, or `skipped` if the recipe lacks what it needs.
    pub result: &'static str,
    pub duration_ms: u64,
    pub error: String,
    /// What the step has done, if that varies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub actions: Vec<String>,
}

/// Why a step has failed.
pub type Verdict<T = ()> = std::result::Result<T, String>;

pub struct Run<'a> {
    pub cluster: &'a mut Cluster,
    pub writer: &'a Writer,
    pub file: &'a ServiceFile,
    pub test: &'a Test,
    /// The specification of the recipe's main component.
    pub spec: v1::Spec,
    pub service: ServiceName,
    /// The name of the backup, and the keys that it must have.
    pub backup: Option<(String, BTreeSet<u64>)>,
    /// What the step is waiting for.
    pub awaited: String,
    /// See [`Outcome::actions`].
    pub actions: Vec<String>,
    /// The fields that sequences edit, as they were at first.
    pub first_fields: Fields,
    /// The same, as they were applied last.
    pub fields: Fields,
}

impl Run<'_> {
    /// Takes the steps until one fails. The sequences with these `seeds`, if any, replace all steps but the first.
    pub async fn all(
        &mut self,
        hosts: usize,
        password: &str,
        limit: Duration,
        seeds: Range<u64>,
    ) -> Result<Vec<Outcome>> {
        let prepared = timeout(limit, self.prepare(hosts, password)).await;
        let prepared = prepared.unwrap_or_else(|_| Err(self.awaited.clone()));
        prepared.map_err(|error| Failure::failed(format!("the local cluster did not start: {error}")))?;
        let mut outcomes = Vec::new();
        let fixed = if seeds.is_empty() { STEPS.len() } else { 1 };
        let sequences = seeds.map(|seed| (Step::Sequence(seed), SEQUENCE_HOOKS, SEQUENCE_RULE));
        for (step, hooks, rule) in STEPS.into_iter().take(fixed).chain(sequences) {
            let started = Instant::now();
            let mut outcome = Outcome {
                step,
                hooks,
                rule,
                result: "skipped",
                duration_ms: 0,
                error: String::new(),
                actions: Vec::new(),
            };
            if self.applies(step) {
                eprintln!("testing {}", step.name());
                self.awaited = "it did not finish".to_owned();
                outcome.error = match timeout(limit, self.take(step)).await {
                    Ok(verdict) => verdict.err().unwrap_or_default(),
                    Err(_) => format!(
                        "after {}, {}{}",
                        time(limit.as_millis() as u64),
                        self.awaited,
                        self.diagnose().await
                    ),
                };
                outcome.result = if outcome.error.is_empty() {
                    "passed"
                } else {
                    "failed"
                };
                outcome.duration_ms = started.elapsed().as_millis() as u64;
                outcome.actions = std::mem::take(&mut self.actions);
            }
            let has_failed = !outcome.error.is_empty();
            outcomes.push(outcome);
            if has_failed {
                break;
            }
        }
        Ok(outcomes)
    }

    async fn prepare(&mut self, hosts: usize, password: &str) -> Verdict {
        let attached = async |run: &Run<'_>| {
            let found = run
                .cluster
                .client
                .hosts()
                .await
                .map_err(|error| error.to_string())?
                .len();
            (found == hosts)
                .then_some(())
                .ok_or(format!("{found} of {hosts} agents have attached"))
        };
        self.until(attached).await;
        self.set_secret(password).await
    }

    pub async fn set_secret(&self, password: &str) -> Verdict {
        let path = self.cluster.directory.join("cluster").join(SECRET);
        let written = std::fs::File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path);
        written
            .and_then(|mut file| file.write_all(password.as_bytes()))
            .map_err(|error| error.to_string())?;
        self.cluster
            .run(&["secret", "set", SECRET, "--file", &path.to_string_lossy()])
            .await
            .map(drop)
    }

    fn applies(&self, step: Step) -> bool {
        let has_replicas = self.spec.scaling.as_ref().is_some_and(|scaling| scaling.min > 1);
        let roles = self.spec.roles.clone().unwrap_or_default();
        let controls_hosts = has_replicas && self.cluster.is_local();
        let mut secrets = self.spec.launch.iter().flat_map(|launch| &launch.secrets);
        match step {
            Step::InterruptedHooks => controls_hosts && self.spec.hooks.contains_key("promote"),
            Step::LonePrimary => controls_hosts && roles.acks > 0,
            Step::EmptyReplicas => controls_hosts,
            Step::NewPassword => has_replicas && secrets.any(|secret| secret.name == SECRET && secret.reload),
            Step::Options => has_replicas && !self.test.options.is_empty(),
            Step::Bootstrap | Step::Restart | Step::PowerLoss | Step::Sequence(_) => true,
            Step::Switchover | Step::Failover => has_replicas,
            Step::BusyFailover => has_replicas && self.test.disturbs,
            Step::Drill => ["dump", "load", "check"]
                .iter()
                .all(|hook| self.spec.hooks.contains_key(*hook)),
            Step::Reconfigure => self.test.change.is_some(),
            Step::InvalidConfiguration => self.test.invalid.is_some(),
            Step::Backup => self.spec.hooks.contains_key("dump"),
            Step::Restore => self.backup.is_some() && self.spec.hooks.contains_key("load"),
        }
    }

    async fn take(&mut self, step: Step) -> Verdict {
        match step {
            Step::Bootstrap => self.bootstrap().await?,
            Step::Switchover => self.switch_over().await?,
            Step::Failover => self.fail_over().await?,
            Step::BusyFailover => self.fail_over_beside_users().await?,
            Step::Restart => drop(
                self.cluster
                    .run(&["service", "restart", "test", "--wait"])
                    .await?,
            ),
            Step::PowerLoss => {
                self.cluster.power_off(None).await?;
                self.cluster.power_on().await?;
            }
            Step::InterruptedHooks => return invariants::interrupted_hooks(self).await,
            Step::LonePrimary => invariants::lone_primary(self).await?,
            Step::EmptyReplicas => invariants::empty_replicas(self).await?,
            Step::NewPassword => invariants::new_password(self).await?,
            Step::Options => invariants::options(self).await?,
            Step::Reconfigure => self.apply(&Vec::from_iter(&self.test.change)).await?,
            Step::InvalidConfiguration => self.reject_invalid().await?,
            Step::Backup => self.back_up().await?,
            Step::Sequence(seed) => return Sequence::new(self, seed).take().await,
            Step::Restore => return self.restore().await,
            Step::Drill => {
                return self
                    .cluster
                    .run(&["service", "backup", "drill", "test", "--wait"])
                    .await
                    .map(drop);
            }
        }
        let may_lose = matches!(
            step,
            Step::Failover | Step::BusyFailover | Step::PowerLoss | Step::EmptyReplicas | Step::Options
        );
        self.check_group(self.test.lossless || !may_lose).await
    }

    /// Waits until the group is ready and takes writes, and then checks its roles and its data.
    pub async fn check_group(&mut self, lossless: bool) -> Verdict {
        self.await_writes().await;
        self.until(async |run: &Run<'_>| run.is_settled(&run.service).await)
            .await;
        self.await_writes().await;
        self.check_replicas().await?;
        self.check_writes(lossless).await
    }

    /// Polls until `check` succeeds. The step's time limit ends the wait.
    pub async fn until<T>(&mut self, check: impl AsyncFn(&Run<'_>) -> Verdict<T>) -> T {
        loop {
            match check(self).await {
                Ok(value) => return value,
                Err(reason) => self.awaited = reason,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn apply(&self, changes: &[&String]) -> Verdict {
        self.file.write(changes)?;
        self.cluster
            .run(&["service", "apply", &self.file.path.to_string_lossy(), "--wait"])
            .await
            .map(drop)
    }

    async fn bootstrap(&mut self) -> Verdict {
        self.apply(&[]).await?;
        self.until(async |run: &Run<'_>| {
            run.writer
                .call(&run.writer.members(&run.service).await?[0], &["setup"])
                .await
        })
        .await;
        self.writer.is_paused.set(false);
        Ok(())
    }

    pub async fn switch_over(&self) -> Verdict {
        let component = format!("--component={}", self.file.component);
        let arguments = ["service", "switchover", "test", &component, "--shard=0"];
        self.cluster.run(&arguments).await.map(drop)
    }

    pub async fn fail_over(&mut self) -> Verdict {
        let old = self.writer.members(&self.service).await?.remove(0);
        self.cluster.power_off(Some(&old)).await?;
        let replaced = async |run: &Run<'_>| {
            let primary = run.writer.members(&run.service).await?.remove(0);
            (primary.name != old.name)
                .then_some(())
                .ok_or("no replica was promoted".to_owned())
        };
        self.until(replaced).await;
        self.cluster.power_on().await
    }

    /// The sessions outlast the step's time limit, so a hook that waits for one fails the step.
    async fn fail_over_beside_users(&mut self) -> Verdict {
        let members = self.writer.members(&self.service).await?;
        let mut sessions = Vec::new();
        for replica in &members[1..] {
            sessions.push(self.writer.hold(replica).await?);
        }
        self.writer.call(&members[0], &["disturb"]).await?;
        self.await_writes().await;
        self.fail_over().await
    }

    async fn reject_invalid(&mut self) -> Verdict {
        let changes: Vec<&String> = self.test.change.iter().chain(&self.test.invalid).collect();
        match self.apply(&changes).await {
            Ok(()) => Err("the change was applied".to_owned()),
            Err(error) if error.contains("hook validate failed") => Ok(()),
            Err(error) => Err(format!("the change failed later: {error}")),
        }
    }

    async fn back_up(&mut self) -> Verdict {
        let keys = self.writer.acknowledged.borrow().clone();
        // A backup is taken from a replica, which may lag by a moment.
        self.await_writes().await;
        let created = self
            .cluster
            .run(&["service", "backup", "create", "test", "--wait", "-o", "json"])
            .await?;
        let created: serde_json::Value = serde_json::from_str(&created).map_err(|error| error.to_string())?;
        self.backup = Some((created["name"].as_str().unwrap_or_default().to_owned(), keys));
        Ok(())
    }

    async fn restore(&mut self) -> Verdict {
        let (backup, keys) = self.backup.take().unwrap_or_default();
        self.writer.is_paused.set(true);
        self.service = ServiceName::new("default", "restored");
        self.cluster
            .run(&[
                "service",
                "backup",
                "restore",
                &backup,
                "--name=restored",
                "--no-listeners",
                "--wait",
            ])
            .await?;
        self.writer.acknowledged.replace(keys);
        self.check_writes(true).await
    }

    async fn await_writes(&mut self) {
        let target = self.writer.acknowledged.borrow().len() + PROOF_WRITES;
        let has_progressed = async |run: &Run<'_>| {
            let is_done = run.writer.acknowledged.borrow().len() >= target;
            is_done
                .then_some(())
                .ok_or_else(|| format!("no write succeeds: {}", run.writer.last_error.borrow()))
        };
        self.until(has_progressed).await;
    }

    pub async fn is_settled(&self, service: &ServiceName) -> Verdict {
        let groups = self
            .cluster
            .client
            .topology(service)
            .await
            .map_err(|error| error.to_string())?;
        for group in &groups {
            let status = group.status.clone().unwrap_or_default();
            if status.health() != v1::Health::Ready || status.rollout.is_some() {
                return Err(format!("{}-{} is not ready", group.component, group.shard));
            }
            if let Some(member) = group.members.iter().find(|member| member.restart_pending) {
                return Err(format!("{} still reports a pending restart", member.name));
            }
        }
        Ok(())
    }

    async fn check_replicas(&self) -> Verdict {
        let members = self.writer.members(&self.service).await.unwrap_or_default();
        for replica in members.iter().skip(1) {
            if self.writer.write(replica).await.is_ok()
                && self.writer.members(&self.service).await?[0].name == members[0].name
            {
                return Err(format!(
                    "{} accepts writes, although {} is the primary",
                    replica.name, members[0].name
                ));
            }
        }
        Ok(())
    }

    /// Reads the acknowledged writes back. Unless the step is `lossless`, the last ones may be missing.
    pub async fn check_writes(&mut self, lossless: bool) -> Verdict {
        let keys = self.writer.acknowledged.borrow().clone();
        let missing = self
            .until(async |run: &Run<'_>| run.writer.missing(&run.service, &keys).await)
            .await;
        if !missing.is_empty() && (lossless || missing.first() == keys.first()) {
            return Err(format!(
                "{} of {} lost",
                missing.len(),
                count(keys.len(), "acknowledged write")
            ));
        }
        self.writer
            .acknowledged
            .borrow_mut()
            .retain(|key| !missing.contains(key));
        Ok(())
    }

    /// What the controller knows about the hooks that fail or hang.
    async fn diagnose(&self) -> String {
        let mut found = String::new();
        for group in self
            .cluster
            .client
            .topology(&self.service)
            .await
            .unwrap_or_default()
        {
            let reason = group
                .status
                .map(|status| status.reason)
                .filter(|reason| !reason.is_empty());
            let task = group
                .hook
                .map(|hook| format!("hook {} has not succeeded: {}", hook.name, hook.output));
            let running = group.members.into_iter().filter_map(|member| {
                let hook = member.running_hook?;
                Some(format!(
                    "hook {} is still running on {}: {}",
                    hook.name, member.name, hook.output
                ))
            });
            found.extend(running.chain(task).chain(reason).map(|text| format!("; {text}")));
        }
        found
    }
}
