//! Compares `holdfast lb --all` in a cluster of many services with one in a cluster of a single service.

use std::time::Duration;

use anyhow::Context;
use holdfast_client::{Client, v1};
use tokio::process::Child;
use tokio::time::sleep;

use super::balancer::{WARM_UP, load, start_backends};
use super::{NAMESPACE, PARTITIONS, SERVICES, delete_service, holdfast, numbered, start_agents};
use crate::measure::median;
use crate::report::{Section, row};
use crate::system::{Kind, System};
use crate::{Options, ports, process, progress};

/// The host name of the service under load. `wrk` sends the one in its URL.
const HOST_NAME: &str = "localhost";
/// Time for the load balancer to follow the new services and to send their first reports.
const SETTLE_TIME: Duration = Duration::from_secs(15);

/// A load balancer for all services that it knows.
struct Balancer {
    address: String,
    process: Child,
}

async fn start_balancer(options: &Options, system: &System) -> anyhow::Result<Balancer> {
    let port = ports::free().await?;
    let mut command = holdfast(options, system, "lb", &system.dir.join("lb"));
    command.args(["--all", "--listen", &format!("127.0.0.1:{port}")]);
    let process = command.spawn().context("start holdfast lb --all")?;
    ports::wait_listening("holdfast lb --all", port).await?;
    let address = format!("{HOST_NAME}:{port}");
    Ok(Balancer { address, process })
}

/// Creates services that have a host name each, and have scaled to zero.
async fn create_idle_services(client: &Client) -> anyhow::Result<()> {
    for number in 1..SERVICES {
        let service = numbered(number);
        let spec = v1::Spec {
            launch: Some(v1::Launch {
                command: vec!["sleep".to_owned(), "600".to_owned()],
                ports: vec![v1::Port {
                    name: "http".to_owned(),
                    port: 0,
                }],
                ..v1::Launch::default()
            }),
            scaling: Some(v1::Scaling::default()),
            traffic: Some(v1::Traffic {
                host_names: vec![format!("{}.test", service.name)],
                ..v1::Traffic::default()
            }),
            ..v1::Spec::default()
        };
        let request = v1::ApplyServiceRequest {
            namespace: service.namespace,
            name: service.name,
            spec: Some(spec),
            ..v1::ApplyServiceRequest::default()
        };
        client.apply_service(request).await.context("apply a service")?;
    }
    Ok(())
}

/// Measures both in alternation. Both clusters run throughout, so that their controllers cost each the same.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut sides = Vec::new();
    for has_many in [false, true] {
        progress("load balancer for all services: start a cluster");
        let system = System::start(
            options,
            Kind::Holdfast {
                partitions: PARTITIONS,
            },
        )
        .await?;
        let agents = start_agents(options, &system, 1).await?;
        let client = Client::new(&system.endpoints, holdfast_client::Options::default())?;
        client.allow_host_names(NAMESPACE, vec!["*".to_owned()]).await?;
        let service = start_backends(&client).await?;
        let mut spec = client.service(&service).await?.spec.unwrap_or_default();
        spec.traffic.get_or_insert_default().host_names = vec![HOST_NAME.to_owned()];
        let request = v1::ApplyServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            spec: Some(spec),
            ..v1::ApplyServiceRequest::default()
        };
        client.apply_service(request).await?;
        if has_many {
            create_idle_services(&client).await?;
        }
        let balancer = start_balancer(options, &system).await?;
        sides.push((balancer, client, service, agents, system));
    }
    sleep(SETTLE_TIME).await;
    let mut rates = [Vec::new(), Vec::new()];
    for round in 1..=options.rounds {
        progress(format!(
            "load balancer for all services: round {round} of {}",
            options.rounds
        ));
        for ((balancer, ..), rates) in sides.iter().zip(&mut rates) {
            load(&balancer.address, WARM_UP).await?;
            rates.push(load(&balancer.address, options.load_length()).await?.rate);
        }
    }
    let pid = sides[1].0.process.id().context("the load balancer has exited")?;
    let memory_mb = process::resident_bytes(pid)? as f64 / 1e6;
    for (balancer, client, service, agents, system) in sides {
        drop(balancer);
        delete_service(&client, &service).await?;
        drop(agents);
        system.stop().await?;
    }
    let [one, many] = rates.map(median);
    Ok(Section {
        title: "Load balancer for all services".to_owned(),
        note: format!(
            "The load of the load balancer's benchmark goes to one host name, in alternation through a `holdfast lb --all` that \
             follows only that service ({one:.0}/s), and one in another cluster that follows {SERVICES}. The others have a host \
             name each, and no instances. Command: `make bench ONLY=all-services`."
        ),
        rows: vec![
            row("request rate relative to one service", "", many / one),
            row("resident memory after the load", "MB", memory_mb),
        ],
    })
}
