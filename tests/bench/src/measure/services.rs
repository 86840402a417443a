//! Service orchestration: how fast all services are reconciled when a controller dies, and how fast a new
//! service becomes ready. The submodules measure endpoint updates, the load balancer and large services.

pub mod against_release;
pub mod all_services;
mod applies;
pub mod balancer;
pub mod endpoints;
pub mod fleet;
mod hosts;
pub mod scale;
mod shards;

use std::ops::Range;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use holdfast_client::{Client, ServiceName, v1};
use tokio::process::{Child, Command};
use tokio::time::Instant;

use self::hosts::Hosts;
use super::{SETUP_TIMEOUT, SETUP_WAIT, idle, largest, median};
use crate::process::{self, Signal};
use crate::report::{Row, Section, row};
use crate::system::{Kind, System};
use crate::{Options, progress};

const PARTITIONS: u32 = 16;
const NAMESPACE: &str = "default";
const SERVICES: usize = 1000;
/// Instances per service.
const INSTANCES: u32 = 10;
/// Number of simulated hosts, which speak the agent protocol but run nothing.
const HOSTS: u64 = 20;
/// Number of simulated hosts in the idle measurement, as in a large cluster.
const MANY_HOSTS: u64 = 1000;
/// Number of clients that create services concurrently.
const CREATOR_TASKS: usize = 16;
/// Number of trials. Each starts a new cluster and kills one controller.
const TRIALS: usize = 3;
const VICTIM: usize = 1;
/// Instances of the service that is started on real agents.
const STARTED_INSTANCES: u32 = 100;
const AGENTS: usize = 2;

/// Measures reconciliation, idle cost and startup time.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut rows = measure_reconciliation(options).await?;
    rows.extend(measure_idle_hosts(options).await?);
    rows.extend(measure_startup(options).await?);
    rows.extend(applies::measure(options).await?);
    let note = format!(
        "{SERVICES} services of {INSTANCES} instances on {HOSTS} simulated hosts, which speak the agent \
         protocol but run nothing, with {PARTITIONS} partitions. One instance of each service exits, and \
         the time runs until the last restart is assigned: first with all three controllers up, then from a \
         kill -9 of one of them (the slowest of {TRIALS} trials). The idle rows show the maximum over the \
         controllers during 20 s, with the same services on {MANY_HOSTS} hosts. The `apply` rows start \
         {STARTED_INSTANCES} instances of `sleep` on {AGENTS} real agents. One `apply` creates a service of one \
         instance; its CPU is that of all three controllers until the instance is ready, less their idle use, \
         as the mean of 100 in a row. Command: `make bench ONLY=services`."
    );
    Ok(Section {
        title: "Service reconciliation".to_string(),
        note,
        rows,
    })
}

async fn measure_reconciliation(options: &Options) -> anyhow::Result<Vec<Row>> {
    let mut created_s = Vec::new();
    let mut healthy_s = Vec::new();
    let mut killed_s = Vec::new();
    for trial in 1..=TRIALS {
        progress(format!("services: trial {trial} of {TRIALS}"));
        let partitions = PARTITIONS;
        let system = System::start(options, Kind::Holdfast { partitions }).await?;
        let hosts = Hosts::start(&system.endpoints, HOSTS).await?;
        let start = Instant::now();
        create_services(&system.endpoints, 0..SERVICES, INSTANCES).await?;
        hosts.wait_ready(SERVICES * INSTANCES as usize).await?;
        created_s.push(start.elapsed().as_secs_f64());
        healthy_s.push(time_restarts(&hosts).await?);
        process::signal(system.pids[VICTIM], Signal::KILL)?;
        killed_s.push(time_restarts(&hosts).await?);
        progress(format!(
            "  created in {:.1} s; reconciled in {:.2} s, after a controller kill in {:.2} s",
            created_s[trial - 1],
            healthy_s[trial - 1],
            killed_s[trial - 1]
        ));
    }
    Ok(vec![
        row(
            "from the first `apply` to all instances ready",
            "s",
            median(created_s),
        ),
        row("all services reconciled", "s", median(healthy_s)),
        row(
            "all services reconciled after a controller kill",
            "s",
            largest(&killed_s),
        ),
    ])
}

async fn measure_idle_hosts(options: &Options) -> anyhow::Result<Vec<Row>> {
    progress(format!("services: {MANY_HOSTS} idle hosts"));
    let partitions = PARTITIONS;
    let system = System::start(options, Kind::Holdfast { partitions }).await?;
    let hosts = Hosts::start(&system.endpoints, MANY_HOSTS).await?;
    create_services(&system.endpoints, 0..SERVICES, INSTANCES).await?;
    hosts.wait_ready(SERVICES * INSTANCES as usize).await?;
    let cost = idle::measure_idle(&system).await?;
    system.stop().await?;
    let label = |label: &str| format!("{MANY_HOSTS} idle hosts, {label}");
    Ok(vec![
        row(&label("CPU"), "% of a core", cost.cpu_percent),
        row(&label("memory"), "MB", cost.memory_mb),
    ])
}

/// Fails one instance of each service. Returns the seconds until the last restart was assigned.
async fn time_restarts(hosts: &Hosts) -> anyhow::Result<f64> {
    let start = Instant::now();
    hosts.fail_one_per_service();
    let check = async || {
        let restarts = hosts.restart_times().ok_or(())?;
        let last = *restarts.iter().max().ok_or(())?;
        Ok((restarts.len(), last))
    };
    let Ok::<_, ()>((count, last)) = SETUP_WAIT.every(Duration::from_millis(5)).retry(check).await else {
        bail!("not every service was reconciled within {SETUP_TIMEOUT:?}");
    };
    if count != SERVICES {
        bail!("instances of {count} services exited, expected {SERVICES}");
    }
    Ok(last.duration_since(start).as_secs_f64())
}

fn numbered(number: usize) -> ServiceName {
    ServiceName::new(NAMESPACE, &format!("service-{number:04}"))
}

async fn create_services(endpoints: &[String], numbers: Range<usize>, instances: u32) -> anyhow::Result<()> {
    let creators = (0..CREATOR_TASKS).map(|creator| async move {
        // A client's writes are sequential, so each task needs its own.
        let client = Client::new(endpoints, holdfast_client::Options::default())?;
        for number in (numbers.start + creator..numbers.end).step_by(CREATOR_TASKS) {
            apply(&client, &numbered(number), instances, v1::Launch::default()).await?;
        }
        anyhow::Ok(())
    });
    futures::future::try_join_all(creators).await?;
    Ok(())
}

/// Creates a service whose instances restart without backoff.
async fn apply(
    client: &Client,
    service: &ServiceName,
    instances: u32,
    launch: v1::Launch,
) -> anyhow::Result<()> {
    let command = if launch.command.is_empty() {
        vec!["sleep".to_owned(), "600".to_owned()]
    } else {
        launch.command
    };
    let spec = v1::Spec {
        launch: Some(v1::Launch { command, ..launch }),
        scaling: Some(v1::Scaling {
            min: instances,
            max: instances,
            ..v1::Scaling::default()
        }),
        restarts: Some(v1::Restarts {
            backoff_min_ms: 1,
            backoff_max_ms: 1,
            ..v1::Restarts::default()
        }),
        ..v1::Spec::default()
    };
    let request = v1::ApplyServiceRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        spec: Some(spec),
        ..v1::ApplyServiceRequest::default()
    };
    client.apply_service(request).await.context("apply a service")?;
    Ok(())
}

async fn measure_startup(options: &Options) -> anyhow::Result<Vec<Row>> {
    progress(format!(
        "services: {STARTED_INSTANCES} instances on {AGENTS} agents"
    ));
    let partitions = PARTITIONS;
    let system = System::start(options, Kind::Holdfast { partitions }).await?;
    let agents = start_agents(options, &system, AGENTS).await?;
    let client = Client::new(&system.endpoints, holdfast_client::Options::default())?;
    let service = ServiceName::new(NAMESPACE, "sleepers");
    let start = Instant::now();
    apply(&client, &service, STARTED_INSTANCES, v1::Launch::default()).await?;
    let first_s = wait_ready(&client, &service, 1, start).await?;
    let all_s = wait_ready(&client, &service, STARTED_INSTANCES as usize, start).await?;
    progress(format!(
        "  the first is ready after {first_s:.3} s, the last after {all_s:.3} s"
    ));
    delete_service(&client, &service).await?;
    drop(agents);
    system.stop().await?;
    Ok(vec![
        row("from `apply` to the first of 100 ready", "s", first_s),
        row("from `apply` to the last of 100 ready", "s", all_s),
    ])
}

/// Starts agents with ample capacity and waits until they are attached to all controllers. Dropping them
/// leaves their instances running.
async fn start_agents(options: &Options, system: &System, count: usize) -> anyhow::Result<Vec<Child>> {
    let mut agents = Vec::new();
    for number in 1..=count {
        let data_dir = system.dir.join(format!("agent-{number}"));
        let mut command = holdfast(options, system, "agent", &data_dir);
        command.args(["--name", &format!("agent-{number}")]);
        command.args(["--capacity", "cpu=1000,mem=1024GiB"]);
        agents.push(command.spawn().context("start an agent")?);
    }
    let client = Client::new(&system.endpoints, holdfast_client::Options::default())?;
    let mut hosts = Vec::new();
    let check = async || {
        hosts = client.hosts().await?;
        let attached = |host: &&v1::Host| host.controllers as usize == system.endpoints.len();
        anyhow::Ok((hosts.iter().filter(attached).count() == count).then_some(()))
    };
    if SETUP_WAIT.poll(check).await?.is_none() {
        bail!("not all agents found the controllers within {SETUP_TIMEOUT:?}: {hosts:?}");
    }
    Ok(agents)
}

/// Builds a command that runs the subcommand `name` of the binary under test.
fn holdfast(options: &Options, system: &System, name: &str, data_dir: &Path) -> Command {
    let mut command = Command::new(&options.holdfast);
    command
        .args([name, "--endpoints", &system.endpoints.join(",")])
        .arg("--data-dir")
        .arg(data_dir)
        .env("HOLDFAST_LOG_LEVEL", "warn")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    command
}

/// Waits until `count` instances are ready and returns the seconds since `start`.
async fn wait_ready(
    client: &Client,
    service: &ServiceName,
    count: usize,
    start: Instant,
) -> anyhow::Result<f64> {
    let mut changes = client.watch_service(service).await?;
    let ready = async {
        while let Some(view) = changes.next().await? {
            let is_ready = |instance: &&v1::Instance| instance.state() == v1::InstanceState::InstanceReady;
            if view.instances.iter().filter(is_ready).count() >= count {
                return Ok(start.elapsed().as_secs_f64());
            }
        }
        bail!("the service was deleted")
    };
    let waited = tokio::time::timeout(SETUP_TIMEOUT, ready).await;
    waited.with_context(|| format!("timed out waiting for {count} ready instances"))?
}

/// Deletes a service and waits until all its instances have stopped.
async fn delete_service(client: &Client, service: &ServiceName) -> anyhow::Result<()> {
    client.set_service_state(service, v1::Desired::Deleted).await?;
    let check = async || {
        let found = holdfast_client::ignore_not_found(client.service(service).await)?;
        anyhow::Ok(found.is_none().then_some(()))
    };
    let deleted = SETUP_WAIT.poll(check).await?;
    deleted.with_context(|| format!("the service was not deleted within {SETUP_TIMEOUT:?}"))
}
