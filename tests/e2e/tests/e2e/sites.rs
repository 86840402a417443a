//! Services that span sites, with real controllers and agents: shares, ordinal ranges, drains, a site that is cut
//! off, explanations and rebalancing.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::native::client;
use e2e::{Cluster, fake_agent, until};
use holdfast_client::{Client, ServiceName};
use proto::v1;

const TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster with the sites `east` and `west`.
struct Sites {
    agents: Vec<Daemon>,
    cli: Cli,
    api: Client,
    cluster: Cluster,
}

impl Sites {
    /// Starts an agent for each name, in the site that precedes its dash.
    async fn start(controllers: u16, hosts: &[&str]) -> Result<Sites> {
        let cluster = Cluster::start(controllers, 2).await?;
        let cli = Cli::new(&cluster.nodes[0].client)?;
        let api = client(&cluster)?;
        cli.check("site add east --label region=eu", 0, &[])?;
        cli.check("site add west", 0, &[])?;
        let agent =
            |name: &&str| Daemon::site_agent(&cluster, name, name.split_once('-').context("no site")?.0);
        let agents = hosts.iter().map(agent).collect::<Result<_>>()?;
        until("every controller has all hosts", TIMEOUT, || async {
            let listed = api.hosts().await?;
            let attached = listed
                .iter()
                .filter(|host| host.controllers == u32::from(controllers));
            Ok((attached.count() == hosts.len()).then_some(()))
        })
        .await?;
        Ok(Sites {
            agents,
            cli,
            api,
            cluster,
        })
    }

    fn apply(&self, name: &str, settings: &str) -> Result<()> {
        let common = "command = ['sleep', '600']\nupdate.bake = '0s'\ntraffic.drain = '0s'";
        self.cli.write(
            "service.toml",
            &format!("name = '{name}'\n{common}\n{settings}\n"),
        )?;
        self.cli.check("service apply service.toml", 0, &[]).map(drop)
    }

    async fn instances(&self, name: &str) -> Result<Vec<v1::Instance>> {
        let mut instances = self.api.service(&service(name)).await?.instances;
        instances.sort_by_key(|instance| instance.ordinal);
        Ok(instances)
    }

    /// Waits until the service has exactly these numbers of ready instances in the east and in the west.
    async fn wait_ready(&self, name: &str, expected: [usize; 2]) -> Result<Vec<v1::Instance>> {
        until(&format!("{name} has {expected:?} instances"), TIMEOUT, || async {
            let mut ready = self.instances(name).await?;
            ready.retain(|instance| instance.state() == v1::InstanceState::InstanceReady);
            let count = |site| ready.iter().filter(|instance| instance.site == site).count();
            ensure!(["east", "west"].map(count) == expected, "{ready:?}");
            Ok(Some(ready))
        })
        .await
    }

    async fn wait_output(&self, line: &str, parts: &[&str]) -> Result<()> {
        let check = || async { self.cli.check(line, 0, parts).map(|_| Some(())) };
        until(&format!("`{line}` shows {parts:?}"), TIMEOUT, check).await
    }
}

fn service(name: &str) -> ServiceName {
    ServiceName {
        namespace: "default".into(),
        name: name.into(),
    }
}

fn ordinals(instances: &[v1::Instance]) -> Vec<u32> {
    instances.iter().map(|instance| instance.ordinal).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn service_follows_weights_and_ranges_and_leaves_a_drained_site() -> Result<()> {
    let sites = Sites::start(3, &["east-1", "east-2", "west-1"]).await?;
    let shares = "sites.east = { weight = 2, ordinals = '0-99' }\nsites.west = { ordinals = '100-199' }";
    sites.apply("web", &format!("instances = 6\n{shares}"))?;
    assert_eq!(
        ordinals(&sites.wait_ready("web", [4, 2]).await?),
        [0, 1, 2, 3, 100, 101]
    );
    sites.cli.check("service scale web 3", 0, &[])?;
    assert_eq!(ordinals(&sites.wait_ready("web", [2, 1]).await?), [0, 1, 100]);

    sites
        .cli
        .check("site remove west", 1, &["site west still has instances"])?;
    sites.cli.check("site drain north", 1, &["north"])?;
    sites.cli.check("site drain west", 0, &[])?;
    assert_eq!(ordinals(&sites.wait_ready("web", [3, 0]).await?), [0, 1, 2]);
    sites.wait_output("site remove west", &[]).await?;
    let left = sites.api.sites().await?;
    assert_eq!((left.len(), &*left[0].name, left[0].hosts.len()), (1, "east", 2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_off_site_keeps_its_instances_until_it_is_drained() -> Result<()> {
    let mut sites = Sites::start(1, &["east-1", "west-1", "west-2"]).await?;
    sites.apply(
        "web",
        "instances = 4\nsites = ['east', 'west']\nplacement.host_grace = '3s'",
    )?;
    let before = sites.wait_ready("web", [2, 2]).await?;
    let starts =
        |all: &[v1::Instance]| Vec::from_iter(all.iter().map(|instance| (instance.id, instance.incarnation)));

    sites.agents[1..].iter_mut().try_for_each(Daemon::kill)?;
    sites.wait_ready("web", [2, 0]).await?;
    sites
        .wait_output("service describe web", &["site west is cut off"])
        .await?;
    let west = sites.api.sites().await?.remove(1);
    assert!(
        west.state == "unreachable" && west.status_age_ms >= Some(5000),
        "{west:?}"
    );
    assert_eq!(starts(&sites.instances("web").await?), starts(&before));
    sites.agents[1..].iter_mut().try_for_each(Daemon::restart)?;
    assert_eq!(starts(&sites.wait_ready("web", [2, 2]).await?), starts(&before));

    sites.agents[1..].iter_mut().try_for_each(Daemon::kill)?;
    sites.wait_ready("web", [2, 0]).await?;
    sites.cli.check("site drain west", 0, &[])?;
    sites.wait_ready("web", [4, 0]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn explanation_covers_site_labels_capacity_and_other_services() -> Result<()> {
    let mut sites = Sites::start(1, &["east-1", "east-2", "west-1"]).await?;
    sites.apply("batch", "placement.labels = { region = 'eu' }")?;
    let batch = sites.wait_ready("batch", [1, 0]).await?[0].host;
    sites.apply("helper", "placement.colocate_with = ['batch']")?;
    assert_eq!(sites.wait_ready("helper", [1, 0]).await?[0].host, batch);
    sites
        .cli
        .check("service explain helper", 0, &["by `colocate_with`", "runs batch"])?;

    sites.cli.check("site add east --capacity 3", 0, &[])?;
    sites.apply(
        "web",
        "instances = 2\nsites = ['east']\nplacement.separate_from = ['batch']",
    )?;
    assert_ne!(sites.wait_ready("web", [1, 0]).await?[0].host, batch);
    let obstacles = [
        "site east is full",
        "runs service batch",
        "not in one of the service's sites",
    ];
    sites.wait_output("service explain web", &obstacles).await?;
    let unknown = sites.api.explain(&service("web"), Some(99)).await;
    assert!(unknown.is_err_and(|error| error.to_string().contains("no instance 99")));

    sites.cluster.stop(0).await?;
    sites.cluster.start_node(0)?;
    sites.cluster.wait_ready(1).await?;
    assert_eq!(sites.api.sites().await?[0].capacity, 3);
    sites.cli.check("site add east --capacity 4", 0, &[])?;
    sites.wait_ready("web", [2, 0]).await.map(drop)
}

/// Attaches a host in the east that reports a utilisation, and that all of its instances are ready.
async fn measured_host(api: &Client, uid: u64, cpu_percent: u32) -> Result<()> {
    let hello = v1::HostHello {
        labels: [("site".to_owned(), "east".to_owned())].into(),
        ..fake_agent::hello(&format!("host-{uid}"), uid)
    };
    let (sender, receiver) = futures::channel::mpsc::unbounded();
    let send = move |what| anyhow::Ok(sender.unbounded_send(what)?);
    let mut measured = hello.clone();
    measured
        .utilization
        .insert(v1::Utilization::default())
        .cpu_percent = cpu_percent;
    send(v1::from_host::What::Hello(measured))?;
    let mut stream = api.attach_host(fake_agent::outbound(hello, receiver)).await?;
    tokio::spawn(async move {
        while let Some(message) = stream.next().await? {
            let Some(v1::to_host::What::Orders(orders)) = message.what else {
                continue;
            };
            let status = |order: &v1::Order| v1::InstanceFact {
                instance: order.instance,
                incarnation: order.incarnation,
                state: if order.runs {
                    v1::ProcessState::ProcessRunning.into()
                } else {
                    v1::ProcessState::ProcessStopped.into()
                },
                ready: order.runs,
                ..Default::default()
            };
            send(v1::from_host::What::Facts(v1::HostFacts {
                space: orders.space,
                instances: orders.orders.iter().map(status).collect(),
                ..Default::default()
            }))?;
        }
        anyhow::Ok(())
    });
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalance_moves_an_instance_off_an_overloaded_host_if_the_guard_allows_it() -> Result<()> {
    let sites = Sites::start(1, &[]).await?;
    measured_host(&sites.api, 1, 90).await?;
    sites.apply(
        "web",
        "instances = 3\nguard = { actions = ['rebalance'], freezes = [{ reason = 'test' }] }",
    )?;
    let hot = sites.wait_ready("web", [3, 0]).await?[0].host;
    sites
        .wait_output("rebalance --dry-run", &["host-1 stays at about 90%"])
        .await?;
    measured_host(&sites.api, 2, 10).await?;
    sites
        .wait_output("rebalance --dry-run", &["host-2 would be at about 40%"])
        .await?;
    sites.cli.check("rebalance web", 1, &["denied by the guard"])?;

    sites.apply("web", "instances = 3")?;
    sites.cli.check("rebalance", 0, &["host-2"])?;
    until("the plan is done", TIMEOUT, || async {
        let plans = sites.cli.json("change list web")?;
        ensure!(plans["plans"][0]["state"] == "done", "{plans}");
        Ok(Some(()))
    })
    .await?;
    let instances = sites.wait_ready("web", [3, 0]).await?;
    assert_eq!(
        instances.iter().filter(|instance| instance.host == hot).count(),
        2
    );
    Ok(())
}
