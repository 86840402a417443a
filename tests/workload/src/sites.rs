//! Sites, change plans and the guard: real agents in three sites run a sharded database and its proxy.
//!
//! Clients update and restart the service, drain hosts and sites, request evictions and carry them out late, and
//! pause, resume, approve and abort plans. Meanwhile agents are killed and whole sites are cut off.
//!
//! A watch records every committed revision of the service, and `check` verifies budgets, ordinals and the order of
//! steps in each. After all faults are healed, an operator who acts only on what the plans show must bring all of
//! them to an end.

mod check;
mod program;
mod requests;
mod revisions;
mod rules;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use proto::v1;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::Workload;
use crate::client::Client;
use crate::hosts::{Hosts, Pool};
use crate::record::{DynRecorder, ProcessId, Recorder, classify_status};
use crate::services::convergence_gap;
use check::Evidence;
use program::RolesProgram;
use requests::{OpenPlan, Request, Response};
use revisions::{Log, Records, State};
use rules::{DATABASE, Rules};

/// The namespace of the service, and the name of its hosts' pool and of its cluster policy.
const NAMESPACE: &str = "sites";
const SITES: &[&str] = &["east", "west", "north"];
/// The number of hosts in all sites together.
const HOSTS: u64 = 6;
/// The longest interval between two faults of one kind on one host or site. The budgets stop all plans during most
/// faults, so these are rarer than in the other workloads.
const MAX_FAULT_GAP_MS: u64 = 150_000;
/// The mean interval between the changes of all clients together, in milliseconds.
const CHANGE_INTERVAL_MS: u64 = 1200;
/// The longest delay of an admitted eviction, in milliseconds.
const MAX_EVICTION_DELAY_MS: u64 = 10_000;

/// The `sites` workload.
#[derive(Default)]
pub struct Sites {
    record: Recorder<Sites>,
    fleet: OnceLock<Fleet>,
    /// Allocates unique version numbers.
    versions: AtomicU64,
    /// The earliest time of the next change.
    next_change_ns: AtomicU64,
}

/// The simulated side of the service.
struct Fleet {
    rules: Rules,
    hosts: Hosts,
    log: Arc<Mutex<Log>>,
    _follower: AbortOnDropHandle<()>,
}

impl Fleet {
    fn start(client: &Client) -> std::io::Result<Fleet> {
        let pool = Pool {
            name: NAMESPACE,
            size: HOSTS,
            max_fault_gap_ms: MAX_FAULT_GAP_MS,
            sites: SITES,
            program: Some(Arc::<RolesProgram>::default()),
        };
        let log = Arc::<Mutex<Log>>::default();
        Ok(Fleet {
            rules: Rules::random(client),
            hosts: Hosts::start(client, &pool)?,
            _follower: AbortOnDropHandle::new(tokio::spawn(revisions::follow(client.clone(), log.clone()))),
            log,
        })
    }

    /// The most recent records that the watch has delivered.
    fn records(&self) -> Records {
        let log = self.log.lock();
        log.revisions
            .last()
            .map(|(_, records)| records.clone())
            .unwrap_or_default()
    }

    /// Kills an incarnation, if it is still running.
    fn evict(&self, instance: u64, incarnation: u64) {
        // The upper half of a start number is the agent's.
        let is_evicted =
            |(_, id, start): &(u32, u64, u64)| *id == instance && *start as u32 == incarnation as u32;
        if self
            .hosts
            .running()
            .is_ok_and(|running| running.iter().any(is_evicted))
        {
            self.hosts.kill(instance);
        }
    }
}

#[async_trait]
impl Workload for Sites {
    fn name(&self) -> &'static str {
        NAMESPACE
    }

    async fn prepare(&self, client: &Client) -> Result<(), Status> {
        if self.fleet.get().is_none() {
            let fleet = Fleet::start(client)?;
            self.fleet.get_or_init(|| fleet);
        }
        requests::create(client.channel(client.any_node()), &self.fleet().rules).await
    }

    async fn work(&self, client: Client) {
        let mut process_id = ProcessId::initial(&client);
        // The admitted evictions that have not happened yet: when, and of which incarnation.
        let mut evictions: Vec<(u64, u64, u64)> = Vec::new();
        while client.is_running() {
            let request = self.next_request(&client);
            let response = self.run(&client, &mut process_id, &request).await;
            if let (
                Request::Admit {
                    instance,
                    incarnation,
                },
                Some(Response::Admitted(_)),
            ) = (request, response)
            {
                let delay_ms = client.below(2) * client.below(MAX_EVICTION_DELAY_MS);
                evictions.push((client.now_ns() + delay_ms * 1_000_000, instance, incarnation));
            }
            for (_, instance, incarnation) in
                evictions.extract_if(.., |(due_ns, ..)| *due_ns <= client.now_ns())
            {
                self.fleet().evict(instance, incarnation);
            }
            // The think time factor does not apply, because `CHANGE_INTERVAL_MS` sets the pace.
            tokio::time::sleep(Duration::from_millis(300 + client.below(1000))).await;
        }
    }

    async fn finish(&self, client: &Client) -> Result<(), String> {
        let fleet = self.fleet();
        fleet.hosts.heal();
        let converged = self.converge(client).await;
        let log = fleet.log.lock();
        let evidence = Evidence {
            rules: Some(fleet.rules.clone()),
            revisions: log.revisions.clone(),
            error: log.error.clone(),
        };
        self.record.with_metadata(|metadata| *metadata = evidence);
        match converged {
            Ok(revision) if log.through >= revision => Ok(()),
            // A violation may prevent convergence, and is the more useful report.
            _ if !self.record.check().is_empty() => Ok(()),
            Ok(revision) => Err(format!("the watch has not reached revision {revision}")),
            Err(gap) => Err(gap),
        }
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Sites {
    fn fleet(&self) -> &Fleet {
        self.fleet.get().expect("the workload was prepared")
    }

    /// Executes and records a request.
    async fn run(&self, client: &Client, process_id: &mut ProcessId, request: &Request) -> Option<Response> {
        let (node, channel) = client.connect_any().await;
        let call = async {
            let result = requests::perform(channel, &self.fleet().rules, request).await;
            result.map_err(|status| classify_status(&status))
        };
        self.record
            .run(client, process_id, node, request.clone(), call)
            .await
    }

    /// Picks a change if one is due, and otherwise a read. Most plans get the time to reach their second wave.
    fn next_request(&self, client: &Client) -> Request {
        let now_ns = client.now_ns();
        if now_ns < self.next_change_ns.load(Ordering::Relaxed) {
            return Request::Plans;
        }
        let next_ns = now_ns + client.below(2 * CHANGE_INTERVAL_MS) * 1_000_000;
        self.next_change_ns.store(next_ns, Ordering::Relaxed);
        let Records { members, plans, .. } = self.fleet().records();
        let pick = |count: usize| client.below(count.max(1) as u64) as usize;
        let open: Vec<_> = plans.iter().filter(|plan| plan.is_open).collect();
        let is_idle = open.iter().all(|plan| plan.rolls_out.is_none());
        if client.once_in(if is_idle { 2 } else { 20 }) {
            return if client.once_in(3) {
                Request::Restart
            } else {
                Request::Apply(self.versions.fetch_add(1, Ordering::Relaxed) + 1)
            };
        }
        match (
            client.below(24),
            open.get(pick(open.len())),
            members.get(pick(members.len())),
        ) {
            (0, ..) => Request::Drain(Some(SITES[pick(SITES.len())].to_owned())),
            (1, ..) => Request::Drain(Some(format!("{NAMESPACE}-{}", client.below(HOSTS) + 1))),
            (2 | 3, ..) => Request::Drain(None),
            (4, Some(plan), _) => Request::Abort(plan.id),
            (5 | 6, Some(plan), _) => Request::Pause(plan.id),
            (7..16, Some(plan), _) if plan.is_paused => Request::Resume(plan.id),
            (7..16, Some(plan), _) if plan.blocked.is_some() => Request::Approve(plan.id),
            (.., Some(member)) => Request::Admit {
                instance: member.id,
                incarnation: member.incarnation,
            },
            _ => Request::Plans,
        }
    }

    /// Does what the open plans ask of an operator. Returns the service's revision once it has converged, and
    /// otherwise describes what is missing. It requests no new change, which would supersede a plan that is stuck.
    async fn converge(&self, client: &Client) -> Result<i64, String> {
        let fleet = self.fleet();
        let channel = client.channel(client.any_node());
        let running = fleet.hosts.running()?.len();
        let open = requests::open_plans(channel.clone())
            .await
            .map_err(|status| status.to_string())?;
        let view = requests::view(channel.clone())
            .await
            .map_err(|status| status.to_string())?;
        let mut process_id = ProcessId::initial(client);
        for request in open
            .iter()
            .filter_map(remedy)
            .chain(forced_failover(&view, &fleet.records()))
        {
            self.run(client, &mut process_id, &request).await;
        }
        let instances = fleet.rules.instances();
        let gap = convergence_gap(&view, instances)
            .or_else(|| (running != instances).then(|| format!("{running} instances are running")))
            .or_else(|| open.first().map(|_| "all instances are ready".to_owned()));
        gap.map_or(Ok(view.revision), |gap| {
            Err(format!("{gap}; open plans: {open:?}"))
        })
    }
}

/// The request that a plan's visible state calls for. A plan that claims to be running gets no help.
fn remedy(plan: &OpenPlan) -> Option<Request> {
    let is_drain = v1::ChangeKind::from_name(&plan.kind) == v1::ChangeKind::Drain;
    match v1::ChangeState::from_name(&plan.state) {
        v1::ChangeState::Paused => Some(Request::Resume(plan.id)),
        _ if plan.needs_approval => Some(Request::Approve(plan.id)),
        v1::ChangeState::Blocked if is_drain => Some(Request::Drain(None)),
        // No instance is in the first wave's site.
        v1::ChangeState::Blocked if plan.lacks_evidence => Some(Request::Abort(plan.id)),
        _ => None,
    }
}

/// Promotes a member of the shard whose failover the service reports as blocked.
fn forced_failover(view: &v1::ServiceView, records: &Records) -> Option<Request> {
    let reason = &view.service.as_ref()?.status.as_ref()?.reason;
    let is_blocked =
        |shard: u32| reason.contains("--force") && reason.contains(&format!("{DATABASE}-{shard}"));
    let members = records
        .members
        .iter()
        .filter(|member| member.component == DATABASE && !member.is_replaced);
    let candidate = members
        .filter(|member| is_blocked(member.shard))
        .max_by_key(|member| member.state == State::Ready)?;
    Some(Request::ForceSwitchover {
        shard: candidate.shard,
        to: candidate.id,
    })
}
