//! The local cluster of `holdfast recipe test`: one controller and some agents, as child processes.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::TcpListener;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use holdfast_client::{Client, Options, ServiceName, v1};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::process;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for deleting the Pods and claims.
const DELETION_TIMEOUT: Duration = Duration::from_secs(180);
/// The client ports that are tried for the controller. They lie below those that agents assign.
const BASE_PORTS: std::ops::Range<u16> = 17_000..19_000;

/// Stops a Pod's processes, except one that runc is just starting for a probe. While that one is stopped, the runtime
/// starts no other command in the container, so nothing could end the freeze.
const FREEZE_POD: &str = r#"kill -STOP -1 || exit
for process in /proc/[0-9]*; do
    if read -r name <"$process/comm"; then
        case $name in runc:*) kill -CONT "${process#/proc/}" ;; esac
    fi
done 2>/dev/null || true"#;

/// A running cluster, whose processes end with [`Cluster::stop`].
pub struct Cluster {
    pub directory: PathBuf,
    pub client: Client,
    endpoint: String,
    controller: Child,
    /// The agent of each host, unless that is powered off.
    agents: Vec<Option<Child>>,
    /// If set, the only host is this Kubernetes cluster.
    kubeconfig: Option<PathBuf>,
    /// The instances whose Pods are frozen, in place of a host that is powered off.
    frozen: Vec<u64>,
}

/// Returns random hexadecimal digits.
pub fn random_text(bytes: usize) -> io::Result<String> {
    let mut random = vec![0; bytes];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    Ok(random.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Creates a directory that instances of other users can pass through.
pub fn create_directory() -> io::Result<PathBuf> {
    let directory = std::env::temp_dir().join(format!("holdfast-{}", random_text(4)?));
    fs::DirBuilder::new().mode(0o711).create(&directory)?;
    directory.canonicalize()
}

/// This program, without the caller's endpoints and credentials.
fn holdfast(directory: &Path) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("HOLDFAST_")) {
        command.env_remove(name);
    }
    // Without a home, it finds no saved context.
    command.env("HOME", directory).env_remove("XDG_CONFIG_HOME");
    command
        .current_dir(directory)
        .stdin(Stdio::null())
        .process_group(0)
        .kill_on_drop(true);
    process::tie_to_parent(&mut command);
    Ok(command)
}

fn spawn(directory: &Path, log: &str, arguments: &[&str]) -> io::Result<Child> {
    let log = File::options()
        .create(true)
        .append(true)
        .open(directory.join(format!("{log}.log")))?;
    holdfast(directory)?
        .args(arguments)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
}

impl Cluster {
    /// Starts the controller and the agents. They are ready a moment later.
    pub fn start(directory: &Path, hosts: usize, kubeconfig: Option<PathBuf>) -> io::Result<Cluster> {
        let is_free =
            |base: &u16| (0..3).all(|offset| TcpListener::bind(("127.0.0.1", base + offset)).is_ok());
        // Concurrent tests start at different ports.
        let mut ports = BASE_PORTS
            .step_by(10)
            .cycle()
            .skip(std::process::id() as usize % 200)
            .take(200);
        let port = ports
            .find(is_free)
            .ok_or_else(|| io::Error::other("no port from 17000 to 19000 is free"))?;
        let endpoint = format!("127.0.0.1:{port}");
        let arguments = [
            "dev",
            "--nodes=1",
            "--partitions=1",
            "--data-dir=cluster",
            &format!("--base-port={port}"),
        ];
        let mut cluster = Cluster {
            directory: directory.to_owned(),
            client: Client::new([&endpoint], Options::default()).map_err(io::Error::other)?,
            controller: spawn(directory, "controller", &arguments)?,
            agents: (0..hosts).map(|_| None).collect(),
            endpoint,
            kubeconfig,
            frozen: Vec::new(),
        };
        cluster.start_agents(None)?;
        Ok(cluster)
    }

    /// Starts the agents that are not running. Each has a loopback address of its own.
    fn start_agents(&mut self, except: Option<&str>) -> io::Result<()> {
        let network = std::process::id() % 250 + 1;
        for (index, agent) in self
            .agents
            .iter_mut()
            .enumerate()
            .filter(|(_, agent)| agent.is_none())
        {
            let name = format!("host-{}", index + 1);
            if except == Some(&name) {
                continue;
            }
            let driver = match &self.kubeconfig {
                Some(path) => [
                    "--kubernetes".to_owned(),
                    format!("--kubeconfig={}", path.display()),
                ],
                None => [
                    "--no-cgroups".to_owned(),
                    format!("--address=127.77.{network}.{}", index + 1),
                ],
            };
            let arguments = [
                "agent",
                &format!("--endpoints={}", self.endpoint),
                &format!("--name={name}"),
                &format!("--label=zone={name}"),
                &format!("--data-dir={}", self.directory.join(&name).display()),
                &driver[0],
                &driver[1],
            ];
            *agent = Some(spawn(&self.directory, &name, &arguments)?);
        }
        Ok(())
    }

    /// Takes a member's host away, or every host. In Kubernetes, it freezes that member's Pod, or every Pod.
    pub async fn power_off(&mut self, member: Option<&v1::MemberInfo>) -> Result<(), String> {
        if self.kubeconfig.is_none() {
            self.kill_hosts(member.map(|member| member.host_name.as_str()))
                .await;
            return Ok(());
        }
        let service = self.client.service(&ServiceName::new("default", "test")).await;
        let all = service.map_err(|error| error.to_string())?.instances;
        let chosen = member.and_then(|member| member.instance.as_ref());
        self.frozen = chosen.map_or(all.iter().map(|instance| instance.id).collect(), |chosen| {
            vec![chosen.id]
        });
        for id in &self.frozen {
            self.run_in_pod(*id, FREEZE_POD).await?;
        }
        Ok(())
    }

    /// Brings back what [`Cluster::power_off`] has taken, without its processes.
    pub async fn power_on(&mut self) -> Result<(), String> {
        for id in std::mem::take(&mut self.frozen) {
            // The command ends with its Pod.
            let _ = self.run_in_pod(id, "kill -KILL -1").await;
        }
        self.start_agents(None).map_err(|error| error.to_string())
    }

    /// Brings back all hosts but a member's.
    pub fn power_on_except(&mut self, member: &v1::MemberInfo) -> Result<(), String> {
        let started = self.start_agents(Some(&member.host_name));
        started.map_err(|error| error.to_string())
    }

    /// Whether the instances are processes of this machine.
    pub fn is_local(&self) -> bool {
        self.kubeconfig.is_none()
    }

    /// The volume of a member of the only service.
    pub fn volume(&self, member: &v1::MemberInfo) -> Result<PathBuf, String> {
        let suffix = format!("-{}", member.instance.as_ref().map_or(0, |instance| instance.id));
        let instances = self.directory.join(&member.host_name).join("instances");
        let mut entries = fs::read_dir(instances).into_iter().flatten().flatten();
        let home = entries.find(|entry| entry.file_name().to_string_lossy().ends_with(&suffix));
        home.map(|home| home.path().join("data"))
            .ok_or(format!("{} has no volume", member.name))
    }

    async fn run_in_pod(&self, instance: u64, script: &str) -> Result<String, String> {
        self.run(&[
            "instance",
            "exec",
            "test",
            &instance.to_string(),
            "--",
            "sh",
            "-c",
            script,
        ])
        .await
    }

    /// Kills the agent of the named host, or those of all, with their instances.
    async fn kill_hosts(&mut self, host: Option<&str>) {
        for (index, agent) in self.agents.iter_mut().enumerate() {
            if host.is_none_or(|host| host == format!("host-{}", index + 1))
                && let Some(mut agent) = agent.take()
            {
                let _ = agent.kill().await;
            }
        }
        let hosts = (1..=self.agents.len()).map(|number| format!("host-{number}"));
        let hosts: Vec<PathBuf> = hosts
            .filter(|name| host.is_none_or(|host| host == name))
            .map(|name| self.directory.join(name).join("instances"))
            .collect();
        while kill_processes_in(&hosts) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs a command of the CLI, and returns its output or its error.
    pub async fn run(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = holdfast(&self.directory).map_err(|error| error.to_string())?;
        let output = command
            .args(["--endpoints", &self.endpoint])
            .args(arguments)
            .output()
            .await;
        let output = output.map_err(|error| format!("cannot run holdfast: {error}"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let errors = format!("\n{}", String::from_utf8_lossy(&output.stderr));
        // The error may quote a program's own, in the middle of a line.
        let error = errors
            .rsplit_once("\nerror: ")
            .map_or(errors.trim(), |(_, error)| error);
        Err(error
            .lines()
            .filter(|line| !line.starts_with("hint: "))
            .collect::<Vec<_>>()
            .join(" "))
    }

    async fn delete_services(&mut self) -> Result<(), String> {
        self.power_on().await?;
        for service in self
            .client
            .services("")
            .await
            .map_err(|error| error.to_string())?
        {
            // The logs are deleted with the Pods.
            let logs = self.run(&["service", "logs", &service.name]).await;
            let file = self.directory.join(format!("service-{}.log", service.name));
            fs::write(file, logs.unwrap_or_else(|error| error)).map_err(|error| error.to_string())?;
            let deleted = self
                .run(&["service", "delete", &service.name, "--yes", "--wait"])
                .await;
            // The copy of a drill deletes itself.
            let remaining = self
                .client
                .services("")
                .await
                .map_err(|error| error.to_string())?;
            if remaining.iter().any(|other| other.name == service.name) {
                deleted?;
            }
        }
        Ok(())
    }

    /// Ends all processes, and deletes all Pods and claims.
    pub async fn stop(mut self) {
        if self.kubeconfig.is_some() {
            let deleted = timeout(DELETION_TIMEOUT, self.delete_services()).await;
            if let Err(error) = deleted.unwrap_or_else(|_| Err("timed out".to_owned())) {
                eprintln!("warning: Pods or claims may be left in the Kubernetes namespace: {error}");
            }
        }
        self.kill_hosts(None).await;
        if self
            .controller
            .id()
            .is_some_and(|pid| process::signal(pid, process::TERMINATE).is_ok())
        {
            let _ = self.controller.wait().await;
        }
    }
}

/// The processes that work in these directories, as instances and hooks do in theirs.
pub fn processes_in(directories: &[PathBuf]) -> Vec<u32> {
    let is_inside = |pid: &u32| {
        let own = fs::read_link(format!("/proc/{pid}/cwd"));
        own.is_ok_and(|own| directories.iter().any(|directory| own.starts_with(directory)))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(is_inside).collect()
}

/// Returns whether there were any.
fn kill_processes_in(directories: &[PathBuf]) -> bool {
    let pids = processes_in(directories).into_iter();
    pids.filter(|pid| process::signal(*pid, process::KILL).is_ok())
        .count()
        > 0
}
