//! The lifecycle of a service in a minute or two, with real processes, most of which get killed. `make demo`
//! shows it and a test runs it. It fails if any client request fails.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::time::Instant;

use crate::cluster::{binary, free_base_port};
use crate::daemon::{Daemon, HttpLoad};
use crate::{Cluster, http, until};

const TIMEOUT: Duration = Duration::from_secs(90);

/// A low request target and short windows, so that the service scales up while the user is watching.
const SCALING: &str = "
[instances]
min = 2
max = 4
up_delay = \"1s\"
window = \"10s\"

[instances.target]
requests = 20
";

/// What the clients observed.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The number of requests, all of which succeeded.
    pub responses: u64,
    /// The latency of the slowest request.
    pub max_latency: Duration,
}

struct Demo {
    cluster: Cluster,
    hosts: Vec<Daemon>,
    _balancer: Daemon,
    listen: String,
    start_time: Instant,
}

impl Demo {
    fn print_step(&self, text: &str) {
        println!("{:>5.1} s  {text}", self.start_time.elapsed().as_secs_f64());
    }

    async fn start(cluster: Cluster, started: Instant) -> Result<Demo> {
        let hosts = [("host-a", "a"), ("host-b", "b")];
        let hosts = hosts.map(|(name, zone)| Daemon::agent(&cluster, name, zone));
        let listen = format!("127.0.0.1:{}", free_base_port()?);
        Ok(Demo {
            hosts: hosts.into_iter().collect::<Result<_>>()?,
            _balancer: Daemon::balancer(&cluster, "hello", &listen)?,
            cluster,
            listen,
            start_time: started,
        })
    }

    /// Applies a new version of the service with the given environment variable.
    fn apply(&self, variable: &str) -> Result<String> {
        let text = include_str!("../../../examples/services/hello.toml").replace("instances = 2\n", "");
        let file = self.cluster.dir.path().join("hello.toml");
        std::fs::write(&file, format!("{text}{SCALING}\n[environment]\n{variable}\n"))?;
        self.cluster
            .holdfast(1, &["service", "apply", &file.display().to_string(), "--wait"])
    }

    async fn wait_ready(&self, position: usize, expected: usize) -> Result<()> {
        until(&format!("{expected} instances are ready"), TIMEOUT, || async {
            let response = self.cluster.json(position, &["instance", "list", "hello"])?;
            let instances = response["instances"].as_array().context("no instances")?;
            let ready = instances
                .iter()
                .filter(|instance| instance["state"] == "ready")
                .count();
            ensure!(ready == expected, "{response}");
            Ok(Some(()))
        })
        .await
    }

    async fn wait_greeting(&self, greeting: &str) -> Result<()> {
        until(
            &format!("the service responds with {greeting}"),
            TIMEOUT,
            || async {
                let (status, body) = http::get(&self.listen, "/")?;
                let response: Value = serde_json::from_str(&body).unwrap_or_default();
                ensure!(
                    status == 200 && response["greeting"] == greeting,
                    "{status}: {body}"
                );
                Ok(Some(()))
            },
        )
        .await
    }
}

/// Runs the demo and prints each step.
pub async fn run() -> Result<Report> {
    let started = Instant::now();
    let mut demo = Demo::start(Cluster::start(3, 16).await?, started).await?;
    demo.print_step("started three controllers, one host in each of two zones, and a load balancer");
    demo.apply("GREETING = \"hello\"")?;
    demo.wait_greeting("hello").await?;
    demo.print_step("deployed a service with two instances; clients now send requests continuously");
    let clients = [(); 2].map(|()| HttpLoad::start(&demo.listen));

    demo.wait_ready(0, 4).await?;
    demo.print_step("the service scaled up to four instances");
    demo.cluster.kill(0)?;
    demo.hosts[1].kill()?;
    demo.print_step("killed a controller and the agent of host-b; its instances keep running");
    demo.apply("GREETING = \"good day\"")?;
    demo.wait_greeting("good day").await?;
    demo.print_step("rolled out a new version");
    demo.hosts[1].restart()?;
    demo.cluster.start_node(0)?;
    demo.cluster.wait_ready(3).await?;
    demo.print_step("restarted the controller and the agent");

    let bad = demo.apply("BROKEN = \"1\"");
    ensure!(
        bad.is_err(),
        "the rollout of a broken version was reported as successful"
    );
    demo.wait_ready(2, 4).await?;
    demo.wait_greeting("good day").await?;
    demo.print_step("deployed a broken version; it was rolled back automatically");
    demo.cluster.json(0, &["snapshot", "create", "--wait"])?;
    demo.print_step("took a snapshot of all partitions");
    let mut report = Report {
        responses: 0,
        max_latency: Duration::ZERO,
    };
    for client in clients {
        let (responses, longest) = client.finish().await?;
        report.responses += responses;
        report.max_latency = report.max_latency.max(longest);
    }

    let repository = demo.cluster.repository();
    let mut new_cluster = Cluster::empty(None)?;
    new_cluster.allocate_node();
    let restored = Command::new(binary()?)
        .args(["restore", "--from", &repository, "--data-dir"])
        .arg(&new_cluster.nodes[0].data)
        .output()?;
    ensure!(
        restored.status.success(),
        "{}",
        String::from_utf8_lossy(&restored.stderr)
    );
    drop(demo);
    new_cluster.start_node(0)?;
    new_cluster.wait_ready(1).await?;
    let demo = Demo::start(new_cluster, started).await?;
    demo.print_step("stopped everything and restored a new cluster from the snapshot, with new hosts");
    demo.wait_greeting("good day").await?;
    demo.print_step("the service is running on the new cluster");
    Ok(report)
}
