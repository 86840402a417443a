//! Agents, load balancers and HTTP clients that run next to a cluster.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::launch::Process;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::Cluster;
use crate::cluster::binary;
use crate::secure::Identity;
use crate::tool::tool;

/// An agent or load balancer process, killed when dropped.
pub struct Daemon {
    /// For an agent, the directory that holds its instances' data.
    data: Option<String>,
    program: PathBuf,
    arguments: Vec<String>,
    log: PathBuf,
    child: Option<Process>,
}

impl Daemon {
    /// Starts `holdfast` with these arguments. Its output goes to a log file in the cluster's directory.
    pub fn start(cluster: &Cluster, name: &str, arguments: &[&str]) -> Result<Daemon> {
        Daemon::start_as(cluster, cluster.admin(), name, arguments)
    }

    /// Like [`Daemon::start`], with other credentials.
    pub fn start_as(
        cluster: &Cluster,
        identity: &Identity,
        name: &str,
        arguments: &[&str],
    ) -> Result<Daemon> {
        let endpoints = cluster.endpoints().join(",");
        let mut all = vec!["--endpoints".to_owned(), endpoints];
        all.extend(identity.flags());
        all.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        let mut daemon = Daemon {
            data: None,
            program: binary()?,
            arguments: all,
            log: cluster.dir.path().join(format!("{name}.log")),
            child: None,
        };
        daemon.restart()?;
        Ok(daemon)
    }

    /// Starts the agent of a host in `zone`. This build's example programs are on its instances' `PATH`.
    pub fn agent(cluster: &Cluster, name: &str, zone: &str) -> Result<Daemon> {
        Daemon::agent_as(cluster, cluster.admin(), name, zone)
    }

    /// Like [`Daemon::agent`], with other credentials.
    pub fn agent_as(cluster: &Cluster, identity: &Identity, name: &str, zone: &str) -> Result<Daemon> {
        let data = cluster.dir.path().join(name);
        let label = format!("zone={zone}");
        let data = data.display().to_string();
        let capacity = ["--capacity", "cpu=64,mem=64GiB"];
        let host = ["agent", "--name", name, "--label", &label, "--data-dir", &data];
        let mut daemon = Daemon::start_as(cluster, identity, name, &[&host[..], &capacity].concat())?;
        daemon.data = Some(data);
        Ok(daemon)
    }

    /// Starts the agent of a host in `site`.
    pub fn site_agent(cluster: &Cluster, name: &str, site: &str) -> Result<Daemon> {
        let data = cluster.dir.path().join(name).display().to_string();
        let arguments = ["agent", "--name", name, "--site", site, "--data-dir", &data];
        let mut daemon = Daemon::start(cluster, name, &arguments)?;
        daemon.data = Some(data);
        Ok(daemon)
    }

    /// Starts a load balancer for a service.
    pub fn balancer(cluster: &Cluster, service: &str, listen: &str) -> Result<Daemon> {
        let name = format!("lb-{}", listen.replace(':', "-"));
        let data = cluster.dir.path().join(&name).display().to_string();
        let arguments = [
            "lb",
            "--service",
            service,
            "--listen",
            listen,
            "--data-dir",
            &data,
        ];
        Daemon::start(cluster, &name, &arguments)
    }

    /// Starts Envoy in front of a service, with the example configuration.
    pub fn envoy(cluster: &Cluster, service: &str, listen: &str) -> Result<Daemon> {
        let port = |address: &str| {
            address
                .rsplit(':')
                .next()
                .map(|port| format!("port_value: {port} "))
        };
        let mut text = include_str!("../../../examples/services/envoy.yaml").to_owned();
        let service = format!("service_name: {service}\n");
        let ports = ["port_value: 2379 ", "port_value: 2389 ", "port_value: 2399 "];
        let ours = cluster.endpoints();
        let ours = ours.iter().filter_map(|address| port(address));
        let changes = [
            ("service_name: web\n", service),
            ("port_value: 8081 ", port(listen).context("no port")?),
        ];
        for (from, to) in ports.into_iter().zip(ours).chain(changes) {
            ensure!(text.contains(from), "the example has no {from}");
            text = text.replace(from, &to);
        }
        let config = cluster.dir.path().join("envoy.yaml");
        std::fs::write(&config, text)?;
        // Envoy processes on one machine would otherwise use the same shared memory region.
        let arguments = ["-c", &config.display().to_string(), "--use-dynamic-base-id"];
        let mut daemon = Daemon {
            data: None,
            program: tool("envoy")?,
            arguments: arguments.map(str::to_owned).to_vec(),
            log: cluster.dir.path().join("envoy.log"),
            child: None,
        };
        daemon.restart()?;
        Ok(daemon)
    }

    /// Starts the process with its original arguments.
    pub fn restart(&mut self) -> Result<()> {
        let program = &self.program;
        let bin_dir = program.parent().map(Path::to_path_buf).unwrap_or_default();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(program);
        command
            .args(&self.arguments)
            // Only root can enter a test's directory.
            .env("HOLDFAST_AGENT_INSTANCE_USER", "root")
            .env("PATH", format!("{}:{path}", bin_dir.display()));
        self.child = Some(Process::start_logged(&mut command, &self.log)?);
        Ok(())
    }

    /// Returns the id of the running process.
    pub fn pid(&self) -> Result<u32> {
        Ok(self.child.as_ref().context("the process is not running")?.id())
    }

    /// Returns whether the process has exited by itself.
    pub fn has_exited(&mut self) -> Result<bool> {
        Ok(self
            .child
            .as_mut()
            .context("the process is not running")?
            .try_wait()?
            .is_some())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the process is not running")?;
        child.kill()?;
        Ok(())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.child = None;
        if let Some(data) = &self.data {
            kill_instances(data);
        }
        if std::thread::panicking() {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines.len().saturating_sub(10);
            eprintln!("{}:\n{}", self.log.display(), lines[last..].join("\n"));
        }
    }
}

/// Kills a host's instances. They outlive their agent by design, but must not outlive the test.
fn kill_instances(host: &str) {
    let marker = format!("HOLDFAST_DATA={host}/");
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let environment = std::fs::read(process.path().join("environ")).unwrap_or_default();
        let is_instance = environment
            .split(|byte| *byte == 0)
            .any(|variable| variable.starts_with(marker.as_bytes()));
        if is_instance {
            let _ = Command::new("kill").arg("-9").arg(process.file_name()).status();
        }
    }
}

/// The pause between two requests of an [`HttpLoad`]. Without it, the load would occupy a CPU.
const REQUEST_PAUSE: Duration = Duration::from_millis(5);

/// A client that sends HTTP requests to a service, one at a time, and counts the responses.
pub struct HttpLoad {
    response_count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Result<Duration>>,
}

impl HttpLoad {
    /// Starts sending requests to `http://address/`.
    #[expect(clippy::disallowed_methods, reason = "the client has a thread of its own")]
    pub fn start(address: &str) -> HttpLoad {
        let responses = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let task = tokio::task::spawn_blocking({
            let address = address.to_owned();
            let responses = responses.clone();
            let stop = stop.clone();
            move || {
                let mut longest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    let started = Instant::now();
                    let (status, body) = crate::http::get(&address, "/")?;
                    ensure!(status == 200, "request failed with status {status}: {body}");
                    longest = longest.max(started.elapsed());
                    responses.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(REQUEST_PAUSE);
                }
                Ok(longest)
            }
        });
        HttpLoad {
            response_count: responses,
            stop,
            task,
        }
    }

    /// Stops the client and returns the number of responses and the maximum latency. Fails if any request
    /// failed.
    pub async fn finish(self) -> Result<(u64, Duration)> {
        self.stop.store(true, Ordering::Relaxed);
        let longest = self.task.await??;
        Ok((self.response_count.load(Ordering::Relaxed), longest))
    }
}
