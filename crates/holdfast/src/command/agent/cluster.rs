//! `holdfast agent --kubernetes`: runs instances as Pods, alone or in turns with other agents.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use agent::shared::HostRecords;
use env::Env;
use kubernetes::{Agents, DriverConfig, KubernetesDriver};

use super::failure;
use crate::command::daemon::host_name;
use crate::failure::{Failure, Result};

/// Interval at which an import checks whether the data directory's agent has stopped.
const IMPORT_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
pub struct KubernetesArgs {
    /// Run instances as Pods of a Kubernetes cluster instead of on this machine
    #[arg(long, conflicts_with_all = ["docker", "drivers", "devices", "address", "no_cgroups"])]
    pub(super) kubernetes: bool,
    /// Kubeconfig file, whose current context is used [default: the service account of the agent's Pod]
    #[arg(long, requires = "kubernetes", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Kubernetes namespace of the Pods and claims [default: that of the context or of the agent's Pod]
    #[arg(long, requires = "kubernetes", value_name = "NAME", value_parser = namespace)]
    kubernetes_namespace: Option<String>,
    /// Run the Pods in their nodes' network instead of giving each an address
    #[arg(long, requires = "kubernetes")]
    kubernetes_host_network: bool,
    /// Storage class for services that name none [default: the cluster's]
    #[arg(long, requires = "kubernetes", value_name = "NAME")]
    kubernetes_storage_class: Option<String>,
    /// Take turns with the other agents of this --name, under a Lease; the host's identity and records are then kept in
    /// ConfigMaps, and those in --data-dir are imported
    #[arg(long, requires = "kubernetes")]
    kubernetes_leader_election: bool,
    /// Only import the host's identity and records from --data-dir, once its agent has stopped, and exit
    #[arg(long, requires = "kubernetes_leader_election")]
    kubernetes_import: bool,
}

impl KubernetesArgs {
    /// Returns the cluster, if the driver is enabled, and fills in the capacity that was not given.
    pub async fn connect(self, config: &mut agent::Config, env: &Env) -> Result<Option<Cluster>> {
        if !self.kubernetes {
            return Ok(None);
        }
        let failed = |error: kubernetes::ConnectError| Failure::failed(error.to_string());
        let client = kubernetes::connect(self.kubeconfig.as_deref())
            .await
            .map_err(failed)?;
        if config.cpu_milli == 0 || config.memory_bytes == 0 {
            let (cpu_milli, memory_bytes) = kubernetes::allocatable(&client).await.map_err(failed)?;
            let or = |given, detected| if given == 0 { detected } else { given };
            config.cpu_milli = or(config.cpu_milli, cpu_milli);
            config.memory_bytes = or(config.memory_bytes, memory_bytes);
        }
        let driver = DriverConfig {
            namespace: self
                .kubernetes_namespace
                .unwrap_or_else(|| client.default_namespace().to_owned()),
            host_network: self.kubernetes_host_network,
            storage_class: self.kubernetes_storage_class.unwrap_or_default(),
            client,
        };
        let mut agents = None;
        if self.kubernetes_leader_election {
            config.secrets_on_disk = false;
            agents = Some(Agents::new(&driver, &config.name, &host_name()?, env));
        }
        Ok(Some(Cluster {
            driver,
            agents,
            only_imports: self.kubernetes_import,
        }))
    }
}

fn namespace(text: &str) -> std::result::Result<String, String> {
    let is_valid =
        (1..=63).contains(&text.len()) && text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| "expected 1 to 63 lower-case letters, digits or dashes".to_owned())
}

/// The Kubernetes cluster that an agent serves.
pub struct Cluster {
    driver: DriverConfig,
    /// `None` if the agent is the only one, and has its own data directory.
    agents: Option<Agents>,
    only_imports: bool,
}

impl Cluster {
    /// See [`Agents::not_ready_reasons`].
    pub fn not_ready_reasons(&self) -> Option<Vec<String>> {
        self.agents.as_ref()?.not_ready_reasons()
    }

    /// Runs until `stop` completes, or another agent takes over.
    pub async fn run(
        &self,
        config: agent::Config,
        env: Env,
        monitor: agent::Monitor,
        stop: impl Future<Output = agent::Stop>,
    ) -> Result {
        let open = |host, listeners| KubernetesDriver::start(self.driver.clone(), host, listeners);
        let Some(agents) = &self.agents else {
            return agent::run_kubernetes(config, env, monitor, None, open, stop)
                .await
                .map_err(failure);
        };
        let superseded =
            || Failure::failed("another agent has taken over; this one is a standby after its restart");
        let standby = async {
            let records = read_when_released(&config.data_dir).await?;
            match records {
                Some(records) => agents.import(&records).await,
                None if self.only_imports => tracing::info!("the data directory has nothing to import"),
                None => {}
            }
            if self.only_imports {
                return Ok(None);
            }
            agents
                .await_turn(&config)
                .await
                .map_err(failure)?
                .ok_or_else(superseded)
                .map(Some)
        };
        let mut stop = pin!(stop);
        let turn = tokio::select! {
            turn = standby => turn?,
            _ = &mut stop => None,
        };
        let ended = match turn {
            None => Ok(()),
            turn => tokio::select! {
                biased;
                () = agents.hold() => return Err(superseded()),
                ended = agent::run_kubernetes(config, env, monitor, turn, open, stop) => ended.map_err(failure),
            },
        };
        agents.release().await;
        ended
    }
}

/// Waits until no agent uses a data directory, and returns its records.
async fn read_when_released(dir: &Path) -> Result<Option<HostRecords>> {
    let mut has_warned = false;
    loop {
        match HostRecords::read(dir) {
            Err(error @ agent::Error::InUse(_)) if !has_warned => {
                tracing::warn!("{error}; waiting for it to stop")
            }
            Err(agent::Error::InUse(_)) => {}
            read => return read.map_err(failure),
        }
        has_warned = true;
        tokio::time::sleep(IMPORT_POLL_INTERVAL).await;
    }
}
