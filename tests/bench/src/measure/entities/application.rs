//! A cluster with one application, whose members the benchmark starts itself.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use holdfast_client::{Client, ServiceName, v1};
use holdfast_entity::Entities;
use tokio::process::{Child, Command};

use super::CALL_TIMEOUT;
use crate::Options;
use crate::measure::SETUP_WAIT;
use crate::system::{NODES, Setup, System};

const SERVICE: &str = "counters";

/// A running cluster and its application.
pub struct Application {
    system: System,
    client: Client,
    service: ServiceName,
    holdfast: PathBuf,
}

/// A member's process, which is killed when dropped.
pub struct Member {
    /// Its process id.
    pub pid: u32,
    _child: Child,
}

impl Application {
    /// Starts a cluster with an application that has no member yet.
    pub async fn start(options: &Options, shards: usize) -> anyhow::Result<Application> {
        Self::start_program(options, &options.holdfast, shards).await
    }

    /// Like [`Self::start`], with the controllers and the CLI of another binary.
    pub async fn start_program(
        options: &Options,
        program: &Path,
        shards: usize,
    ) -> anyhow::Result<Application> {
        let setup = Setup {
            program: Some(program.to_owned()),
            ..Setup::new(NODES, 1)
        };
        let system = System::start_holdfast(options, &setup).await?;
        let file = system.dir.join("service.toml");
        let text = format!(
            "name = \"{SERVICE}\"\nexternal = true\n[entities]\nshards = {shards}\nmemory = \"8GiB\"\npassivate_after = \"1h\"\n"
        );
        std::fs::write(&file, text).with_context(|| format!("write {}", file.display()))?;
        let application = Application {
            client: Client::new(&system.endpoints, holdfast_client::Options::default())?,
            service: ServiceName::new("default", SERVICE),
            holdfast: program.to_owned(),
            system,
        };
        let mut apply = Command::new(program);
        apply.args(["service", "apply"]).arg(file);
        let output = application.configure(&mut apply).output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "service apply failed: {stderr}");
        Ok(application)
    }

    /// Points a member, a caller or the CLI at the application.
    pub fn configure<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command
            .env("HOLDFAST_ENDPOINTS", self.system.endpoints.join(","))
            .env("HOLDFAST_NAMESPACE", &self.service.namespace)
            .env("HOLDFAST_SERVICE", &self.service.name)
            .env("HOLDFAST_ADDRESS", "127.0.0.1")
            .env("HOLDFAST_BIN", &self.holdfast)
            .stdin(Stdio::null())
            .kill_on_drop(true)
    }

    /// Starts a member, and waits until `members` of them share the shards.
    pub async fn join(&self, command: &mut Command, members: usize) -> anyhow::Result<Member> {
        let child = self.configure(command).spawn().context("start a member")?;
        let member = Member {
            pid: child.id().context("the member exited immediately")?,
            _child: child,
        };
        self.wait_balanced(members).await?;
        Ok(member)
    }

    /// Waits until exactly `members` serving members own equal shares of the shards.
    pub async fn wait_balanced(&self, members: usize) -> anyhow::Result<()> {
        let is_balanced = |view: &v1::Application| {
            let serving = view
                .members
                .iter()
                .filter(|member| !member.expired && !member.draining);
            let owned = |id| view.shards.iter().filter(|shard| shard.member == id).count();
            let shares: Vec<usize> = serving.map(|member| owned(member.id)).collect();
            !view.shards.is_empty() && shares == vec![view.shards.len() / members; members]
        };
        self.wait(&format!("{members} members share the shards"), is_balanced)
            .await
    }

    /// Polls the application until `condition` holds.
    pub async fn wait(&self, what: &str, condition: impl Fn(&v1::Application) -> bool) -> anyhow::Result<()> {
        let mut members = Vec::new();
        let check = async || {
            let view = self.client.application(&self.service).await?;
            let holds = condition(&view);
            members = view.members;
            anyhow::Ok(holds.then_some(()))
        };
        let outcome = SETUP_WAIT.poll(check).await?;
        ensure!(outcome.is_some(), "timed out waiting until {what}: {members:?}");
        Ok(())
    }

    /// Returns the size of its entities and remembered responses.
    pub async fn stored_bytes(&self) -> anyhow::Result<u64> {
        Ok(self.client.application(&self.service).await?.stored_bytes)
    }

    /// Returns a caller with its own routes and connections.
    pub fn callers(&self) -> Entities {
        Entities::new(&self.client, &self.service).with_timeout(CALL_TIMEOUT)
    }
}
