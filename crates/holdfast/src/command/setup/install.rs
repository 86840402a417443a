//! Carries out a plan: writes the host's files, starts its processes, and waits until they have joined.

use super::files::{self, ConfigFile};
use super::host::{CONFIG_DIR, Host, INSTANCE_USER, ISSUING_KEY, KEYRING, Layout, Stage};
use super::plan::{self, Plan};
use super::{access, checks, credentials, system};
use crate::context::ContextFile;
use crate::failure::{Failure, Result};
use crate::output::Output;
use auth::certificates::HostRole;
use holdfast_client::{Client, NodeId, v1};
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

const START_LIMIT: Duration = Duration::from_secs(120);
/// Time for a new controller to receive its replicas.
const TRANSFER_LIMIT: Duration = Duration::from_secs(3600);
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(3600);
const SNAPSHOT_RETENTION: Duration = Duration::from_secs(7 * 86_400);
/// The name of root's context.
const CONTEXT: &str = "local";

#[derive(Serialize)]
struct Shown<'a> {
    host: &'a Host,
    files: Vec<ConfigFile>,
    /// The keys and certificates, whose content is not known yet.
    credentials: Vec<String>,
}

#[derive(Serialize)]
struct Done {
    host: Host,
    /// Without systemd, what has yet to be started.
    start_commands: Vec<String>,
    /// On the first host, the command for the others.
    join: Option<access::Invited>,
    /// The files of which the operator needs a copy.
    copy_files: Vec<&'static str>,
}

/// Prints the files that [`run`] would write.
pub fn show(host: &Host, output: &Output) -> Result {
    let layouts = host.roles.iter().map(|role| Layout::of(*role));
    let own = layouts.flat_map(|layout| [layout.ca(), layout.cert(), layout.key()]);
    let shared = [ISSUING_KEY, KEYRING]
        .into_iter()
        .filter(|_| host.has(HostRole::Controller));
    let credentials = own
        .map(|path| path.display().to_string())
        .chain(shared.map(str::to_owned));
    let shown = Shown {
        host,
        files: files::of(host)
            .into_iter()
            .filter(|file| !file.is_taken())
            .collect(),
        credentials: credentials.filter(|_| host.stage == Stage::Planned).collect(),
    };
    output.show(&shown, |_| {
        let files = shown
            .files
            .iter()
            .map(|file| format!("==> {} <==\n{}\n", file.path, file.content));
        let credentials = shown.credentials.iter().map(|path| format!("==> {path} <==\n"));
        files.chain(credentials).collect::<String>() + "nothing was changed"
    })
}

/// `is_new` says whether the command has `--new` or `--restore`.
pub async fn run(plan: Plan, is_new: bool, output: &Output) -> Result {
    let Plan {
        mut host,
        invitation,
        keyring,
    } = plan;
    if host.stage >= Stage::Drained {
        return Err(Failure::usage("this host is leaving its cluster")
            .with_hint("finish with `holdfast setup --leave`"));
    }
    if host.stage == Stage::Planned {
        prepare(&mut host)?;
        credentials::create_keys(&host)?;
        eprintln!("created the keys of {} at {}", host.name, host.address);
        match &invitation {
            Some(invitation) => credentials::join(&mut host, invitation).await?,
            None => credentials::create_cluster(&host, keyring)?,
        }
        eprintln!("stored the certificates");
        host.reach(Stage::Enrolled)?;
    }
    configure(&mut host)?;
    let mut done = Done {
        start_commands: start(&host)?,
        join: None,
        copy_files: Vec::from_iter(
            host.has(HostRole::Controller)
                .then_some([KEYRING, ISSUING_KEY])
                .into_iter()
                .flatten(),
        ),
        host,
    };
    if done.start_commands.is_empty() {
        let client = done.host.client()?;
        // A repetition that only starts the units must not leave a token behind.
        let invites = is_new || (done.host.joined.is_none() && done.host.stage < Stage::Running);
        finish(&mut done.host, &client).await?;
        if invites {
            done.join = Some(access::create_token(&client, v1::CreateHostTokenRequest::default()).await?);
        }
    }
    output.show(&done, |_| describe(&done))
}

/// Records the plan, and creates users and directories.
fn prepare(host: &mut Host) -> Result {
    if !Path::new(CONFIG_DIR).exists() {
        system::create_directory(CONFIG_DIR, 0o755, "root")?;
    }
    host.reach(Stage::Planned)?;
    eprintln!("the checks have passed");
    for role in &host.roles {
        let layout = Layout::of(*role);
        system::create_user(layout.user)?;
        if *role == HostRole::Agent {
            system::create_user(INSTANCE_USER)?;
        }
        // Instances pass through the agent's directories, to their own and to the CA file.
        let mode = if *role == HostRole::Agent { 0o711 } else { 0o700 };
        system::create_directory(layout.data_dir, mode, layout.user)?;
        system::create_directory(layout.tls_dir, mode, layout.user)?;
    }
    eprintln!("created the users and directories");
    Ok(())
}

fn configure(host: &mut Host) -> Result {
    if host.stage == Stage::Enrolled && host.has(HostRole::Controller) {
        prepare_repository(host)?;
    }
    for file in files::of(host).iter().filter(|file| !file.is_taken()) {
        file.write()?;
        eprintln!("wrote {}", file.path);
    }
    let Layout { user, data_dir, .. } = Layout::of(HostRole::Controller);
    if host.joined.is_none() && !Path::new(data_dir).join("identity").exists() {
        if host.stage >= Stage::Configured {
            return Err(Failure::failed(format!("{data_dir} has lost the data of this host's controller")).with_hint(format!(
                "treat the host as reinstalled: move {CONFIG_DIR} and /var/lib/holdfast* away, and join with a token for its name"
            )));
        }
        match &host.restored {
            Some(restored) => super::restore::run(&host.snapshots.repository, restored)?,
            None => system::run(system::command_as(user, system::program())?.args([
                "init",
                "--data-dir",
                data_dir,
            ]))?,
        }
        eprintln!("created the cluster");
    }
    host.reach(Stage::Configured)?;
    if host.has(HostRole::Controller) {
        save_context(host);
    }
    Ok(())
}

fn prepare_repository(host: &Host) -> Result {
    let url = &host.snapshots.repository;
    let Some(path) = url.strip_prefix("file://") else {
        return plan::report(
            plan::check_repository(url)
                .filter(|_| host.joined.is_some())
                .as_slice(),
        );
    };
    let user = Layout::of(HostRole::Controller).user;
    // On another host, a missing directory is a missing mount.
    if host.joined.is_none() && !system::has_content(path) {
        system::create_directory(path, 0o700, user)?;
    }
    plan::report(checks::repository_directory(path).as_slice())
}

/// Gives root the controller's certificate, which renews itself and works without a quorum.
fn save_context(host: &Host) {
    let context = host.identity().connection(host.endpoints());
    let saved = ContextFile::locate().update(|all| {
        let own = all
            .contexts
            .entry(CONTEXT.to_owned())
            .or_insert_with(|| context.clone());
        if own.cert != context.cert {
            return Err(Failure::failed(format!("another context is named {CONTEXT}")));
        }
        own.endpoints.clone_from(&context.endpoints);
        all.current.get_or_insert_with(|| CONTEXT.to_owned());
        Ok(())
    });
    if let Err(failure) = saved {
        eprintln!("warning: no context was saved: {failure}");
    }
}

/// Starts the units. Without systemd, returns the commands of the processes that do not run.
fn start(host: &Host) -> Result<Vec<String>> {
    let roles = host.roles.iter().copied();
    if !system::has_systemd() {
        return Ok(roles
            .filter(|role| !system::is_running(*role))
            .map(system::start_command)
            .collect());
    }
    system::systemctl(&["daemon-reload"])?;
    for unit in roles.map(system::unit) {
        system::systemctl(&["enable", "--now", &unit])?;
        eprintln!("started {unit}");
    }
    Ok(Vec::new())
}

/// Waits for the host's processes, and does what needs a running cluster.
async fn finish(host: &mut Host, client: &Client) -> Result {
    for role in &host.roles {
        let what = format!("the {role} to reach the cluster");
        system::wait(&what, START_LIMIT, async || has_joined(host, *role, client).await).await?;
        eprintln!("the {role} has reached the cluster");
    }
    if host.stage == Stage::Configured && host.has(HostRole::Controller) {
        // While another controller is down, no replica may be due.
        let is_replicated = async || {
            let status = client.status().await?;
            Ok(status.partitions_under_replicated == 0 || status.nodes_reachable < status.nodes)
        };
        match host.joined.as_ref().map(|joined| joined.predecessor) {
            Some(Some(predecessor)) => remove_predecessor(client, predecessor).await?,
            Some(None) => drop(system::wait("the replicas", START_LIMIT, is_replicated).await),
            None if !host.snapshots.repository.is_empty() => schedule_snapshots(client).await?,
            None => {}
        }
    }
    host.reach(Stage::Running)?;
    let status = client.status().await?;
    for text in status.problems.iter().chain(&status.notices) {
        eprintln!("notice: {text}");
    }
    Ok(())
}

async fn has_joined(host: &Host, role: HostRole, client: &Client) -> Result<bool> {
    if role == HostRole::Controller {
        let own = client.for_endpoint(&host.listen_addresses()[0].to_string())?;
        return match own.describe_node().await {
            Ok(node) if node.not_ready_reasons.is_empty() => Ok(true),
            Ok(node) => Err(Failure::failed(node.not_ready_reasons.join("; "))),
            Err(error) if system::is_running(role) => Err(error.into()),
            Err(_) => Err(Failure::failed(checks::why_stopped(role))),
        };
    }
    if !system::is_running(role) {
        return Err(Failure::failed(checks::why_stopped(role)));
    }
    if role == HostRole::Agent {
        return system::check_attached().map(|()| true);
    }
    // The process writes this file from a controller's response.
    Ok(Layout::of(role).controllers().exists())
}

/// Removes the lost controller of this name, once its data replicas have been rebuilt elsewhere.
async fn remove_predecessor(client: &Client, id: u64) -> Result {
    let is_removed = async || {
        let nodes = client.nodes().await?;
        match nodes
            .iter()
            .find(|node| node.id == id && node.state() != v1::NodeState::Removed)
        {
            // A node keeps its replica of the meta partition until it is removed.
            Some(node) if node.replicas > 1 => return Ok(false),
            Some(_) => drop(client.remove_destroyed_node(NodeId(id)).await?),
            None => {}
        }
        Ok(true)
    };
    system::wait("the replicas of the lost controller", TRANSFER_LIMIT, is_removed).await?;
    eprintln!("replaced the lost controller, node {id}");
    Ok(())
}

async fn schedule_snapshots(client: &Client) -> Result {
    if client.snapshot_schedules().await?.is_empty() {
        let schedule = v1::SnapshotSchedule {
            interval_ms: SNAPSHOT_INTERVAL.as_millis() as u64,
            keep_ms: SNAPSHOT_RETENTION.as_millis() as u64,
            ..Default::default()
        };
        client.set_snapshot_schedule(schedule).await?;
        eprintln!("scheduled hourly snapshots, which are kept for a week");
    }
    Ok(())
}

fn describe(done: &Done) -> String {
    let name = &done.host.name;
    if !done.start_commands.is_empty() {
        return format!(
            "{name} is configured, but has no systemd. Run these under a supervisor that restarts them:\n\n  {}\n\n\
             Then run `holdfast setup` again, to finish.",
            done.start_commands.join("\n  ")
        );
    }
    let mut text = format!("{name} is running.");
    if done.host.restored.is_some() {
        text +=
            " The services load their backups as hosts join; `holdfast service list` shows how far they are.";
    }
    if !done.copy_files.is_empty() {
        let files = done.copy_files.join(" and ");
        text += &format!(
            "\n\nKeep a copy of {files} off these hosts. Without the keyring, no backup can be read."
        );
    }
    if let Some(join) = &done.join {
        text += &format!("\n\n{}\n\n  {}", join.advice(), join.command);
    }
    text
}
