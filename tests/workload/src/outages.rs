//! Outage workload: a web service and a replicated database keep running while a part of the control plane is away.
//!
//! Each run takes away the agent or the links of one host or of all, for longer than any timeout, and kills instances during
//! that time. The simulator's own faults strike the controllers. `monitor` has the invariants.
//!
//! The deadlines assume virtual time. The database is that of `groups`, so the two workloads cannot run together.

mod endpoints;
mod monitor;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use proto::v1;
use proto::v1::services_client::ServicesClient;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::client::Client;
use crate::groups::program::DatabaseProgram;
use crate::groups::requests::{self, DATABASE, Request, Response, Version};
use crate::groups::{self, NAMESPACE};
use crate::hosts::{self, DRIVER, Hosts, Pool};
use crate::record::{Checker, DynRecorder, History, ProcessId, Recorder, classify_status};
use crate::services::convergence_gap;
use crate::{Finding, Workload};
use monitor::Monitor;

/// The name of the workload, and of the web service's pool of hosts.
pub const NAME: &str = "outages";
/// The length of an outage. It exceeds the default grace period of a host.
pub const OUTAGE: Duration = Duration::from_secs(40);
/// How long the invariants are checked after the outage.
const AFTERMATH: Duration = Duration::from_secs(25);
/// The time between two kills. No kill is closer than this to the end of the outage.
const KILL_INTERVAL: Duration = Duration::from_secs(6);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const WEB: &str = "web";
/// The number of hosts in each pool.
const HOSTS: u64 = 4;
/// The number of instances of each service.
const INSTANCES: u32 = 3;

/// The `outages` workload.
#[derive(Default)]
pub struct Outages {
    record: Recorder<Outages>,
    fleet: OnceLock<Arc<Fleet>>,
    /// Runs the outage, and then stores the violations.
    director: OnceLock<AbortOnDropHandle<()>>,
    violations: Arc<Mutex<Option<Vec<String>>>>,
}

/// The hosts of both services.
struct Fleet {
    web: Hosts,
    database: Hosts,
    program: Arc<DatabaseProgram>,
    _load: AbortOnDropHandle<()>,
}

impl Fleet {
    fn start(client: &Client) -> std::io::Result<Fleet> {
        let program = Arc::new(DatabaseProgram::new(1, &client.context));
        program.heal();
        let start = |name, program| {
            let pool = Pool {
                name,
                size: HOSTS,
                max_fault_gap_ms: 60_000,
                sites: &[],
                program,
            };
            Hosts::start(client, &pool).inspect(Hosts::heal)
        };
        Ok(Fleet {
            web: start(NAME, None)?,
            database: start(groups::NAMESPACE, Some(program.clone() as _))?,
            _load: AbortOnDropHandle::new(tokio::spawn(program.clone().run_load())),
            program,
        })
    }
}

/// What is taken away, in both pools.
#[derive(Debug)]
struct Outage {
    hosts: Vec<u64>,
    /// The controllers that those hosts cannot reach. Without any, their agents are down.
    controllers: Vec<String>,
}

impl Outage {
    fn random(client: &Client) -> Outage {
        let all = &client.context.endpoints;
        let every_host = (1..=HOSTS).collect();
        let one_host = vec![client.below(HOSTS) + 1];
        let (hosts, controllers) = match client.below(6) {
            0 => (every_host, Vec::new()),
            1 => (one_host, Vec::new()),
            2 => (every_host, all.clone()),
            3 => (one_host, all.clone()),
            4 => (every_host, vec![all[client.any_node()].clone()]),
            _ => (Vec::new(), Vec::new()),
        };
        Outage { hosts, controllers }
    }

    fn stops_agent(&self, host: u64) -> bool {
        self.controllers.is_empty() && self.hosts.contains(&host)
    }

    fn set(&self, fleet: &Fleet, is_down: bool) {
        for pool in [&fleet.web, &fleet.database] {
            for host in &self.hosts {
                pool.set_agent_down(*host, is_down && self.stops_agent(*host));
                for controller in &self.controllers {
                    pool.set_link_down(*host, controller, is_down);
                }
            }
        }
    }
}

/// Runs one outage, and returns the violations.
async fn direct(client: &Client, fleet: &Fleet, mut monitor: Monitor<'_>) -> Vec<String> {
    let outage = Outage::random(client);
    tracing::info!(?outage, "outage begins");
    outage.set(fleet, true);
    let end = Instant::now() + OUTAGE;
    let mut next_kill = Instant::now() + KILL_INTERVAL.mul_f64(client.below(100) as f64 / 100.0);
    let mut result = Ok(());
    while result.is_ok() && Instant::now() < end + AFTERMATH {
        sleep(CHECK_INTERVAL).await;
        if Instant::now() >= end {
            outage.set(fleet, false);
        } else if Instant::now() >= next_kill && next_kill + KILL_INTERVAL < end {
            next_kill += KILL_INTERVAL;
            monitor.kill_instances(client, |host| outage.stops_agent(host).then_some(end));
        }
        result = monitor.check(outage.hosts.len() == 1);
    }
    outage.set(fleet, false);
    let violation = result.err().map(|text| format!("{text}, with {outage:?}"));
    violation.into_iter().chain(fleet.program.violations()).collect()
}

fn web_request() -> v1::ApplyServiceRequest {
    let spec = v1::Spec {
        launch: Some(v1::Launch {
            driver: DRIVER.to_owned(),
            ports: vec![v1::Port {
                name: "http".to_owned(),
                port: 0,
            }],
            stop_grace_ms: 100,
            ..v1::Launch::default()
        }),
        scaling: Some(v1::Scaling {
            min: INSTANCES,
            max: INSTANCES,
            ..v1::Scaling::default()
        }),
        placement: Some(v1::Placement {
            labels: hosts::labels(NAME),
            ..v1::Placement::default()
        }),
        restarts: Some(v1::Restarts {
            backoff_min_ms: 100,
            backoff_max_ms: monitor::BACKOFF_MAX_MS,
            ..v1::Restarts::default()
        }),
        ..v1::Spec::default()
    };
    v1::ApplyServiceRequest {
        namespace: NAMESPACE.to_owned(),
        name: WEB.to_owned(),
        spec: Some(spec),
        ..v1::ApplyServiceRequest::default()
    }
}

fn database_request() -> v1::ApplyServiceRequest {
    let version = Version {
        number: 0,
        shards: 1,
        instances: INSTANCES,
        acks: 1,
    };
    let mut request = version.request();
    let components = request.spec.iter_mut().flat_map(|spec| &mut spec.components);
    for spec in components.filter_map(|component| component.spec.as_mut()) {
        // By default, a member waits for its host.
        spec.volume = Some(v1::VolumePolicy::default());
    }
    request
}

/// Fails until both services are complete and ready.
async fn expect_ready(client: &Client) -> Result<(), Status> {
    let mut services = ServicesClient::new(client.channel(client.any_node()));
    for name in [WEB, DATABASE] {
        let request = v1::ServiceRequest {
            namespace: NAMESPACE.to_owned(),
            name: name.to_owned(),
        };
        if let Some(gap) = convergence_gap(services.get(request).await?.get_ref(), INSTANCES as usize) {
            return Err(Status::unavailable(gap));
        }
    }
    Ok(())
}

#[async_trait]
impl Workload for Outages {
    fn name(&self) -> &'static str {
        NAME
    }

    fn namespace(&self) -> &'static str {
        NAMESPACE
    }

    async fn prepare(&self, client: &Client) -> Result<(), Status> {
        if self.fleet.get().is_none() {
            let fleet = Arc::new(Fleet::start(client)?);
            self.fleet.get_or_init(|| fleet);
        }
        let mut services = ServicesClient::new(client.channel(client.any_node()));
        services.apply(web_request()).await?;
        services.apply(database_request()).await?;
        expect_ready(client).await?;
        let fleet = self.fleet().clone();
        let web = endpoints::Table::follow(client, WEB).await;
        let database = endpoints::Table::follow(client, DATABASE).await;
        let client = client.clone();
        let violations = self.violations.clone();
        let director = async move {
            let found = direct(&client, &fleet, Monitor::new(&fleet, web, database)).await;
            *violations.lock() = Some(found);
        };
        self.director
            .get_or_init(|| AbortOnDropHandle::new(tokio::spawn(director)));
        Ok(())
    }

    async fn work(&self, client: Client) {
        let mut process_id = ProcessId::initial(&client);
        while client.is_running() {
            let (node, channel) = client.connect_any().await;
            let call = async {
                let result = requests::perform(channel, &Request::Topology).await;
                result.map_err(|status| classify_status(&status))
            };
            self.record
                .run(&client, &mut process_id, node, Request::Topology, call)
                .await;
            sleep(Duration::from_secs(2)).await;
        }
    }

    async fn finish(&self, client: &Client) -> Result<(), String> {
        let violations = self.violations.lock().clone().ok_or("the outage has not ended")?;
        if violations.is_empty() {
            expect_ready(client).await.map_err(|status| status.to_string())?;
            let program = &self.fleet().program;
            let primary = program.primaries().pop().unwrap_or_default();
            program.convergence_gap(0, primary).map_or(Ok(()), Err)?;
        }
        self.record.with_metadata(|metadata| *metadata = violations);
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Outages {
    fn fleet(&self) -> &Arc<Fleet> {
        self.fleet.get().expect("the hosts were started")
    }
}

impl Checker for Outages {
    type Request = Request;
    type Response = Response;
    /// The violations that the monitor and the model database have recorded.
    type Metadata = Vec<String>;

    fn check(history: &History<Outages>) -> Vec<Finding> {
        history.metadata.iter().cloned().map(Finding::new).collect()
    }
}
