//! `holdfast change`: previews, follows and controls change plans.

pub mod render;

use super::force::Force;
use super::service::display::missing;
use super::service::show::with_service_hint;
use super::service::warnings;
use super::{Session, unavailable};
use crate::failure::{Failure, Result};
use crate::output::print;
use crate::progress::plan::{self, Reporter};
use clap::{ArgGroup, Subcommand};
use holdfast_client::{ServiceName, v1};
use serde::Serialize;
use std::path::PathBuf;

/// Maximum number of running steps that `change watch` names.
const NAMED_STEPS: usize = 3;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast change                       list the plans of all services
  holdfast change plan -f cache.toml    show the steps that applying a file would take
  holdfast change watch cache
  holdfast change approve cache

Every update and restart has a plan. So does a scale, reshard, drain or rebalance of a service that is stateful, or has
waves or a guard. `holdfast service example --sites` shows how to set waves and limits.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show the steps that a change would take, without making it
    Plan(Preview),
    /// List open and recent plans
    #[command(after_help = "\
Examples:
  holdfast change list
  holdfast change list --namespace team-a
  holdfast change list team-a/cache -o json")]
    List {
        /// The service, as NAME or NAMESPACE/NAME [default: all]
        service: Option<ServiceName>,
        /// List only the plans of this namespace's services
        #[arg(short, long)]
        namespace: Option<String>,
    },
    /// Show a plan and its steps
    #[command(after_help = "\
Examples:
  holdfast change show cache
  holdfast change show cache 3 --mermaid")]
    Show {
        #[command(flatten)]
        target: Target,
        /// Print the steps as a Mermaid flowchart
        #[arg(long)]
        mermaid: bool,
    },
    /// Show a plan's progress until it ends; Ctrl-C stops watching but does not abort it
    #[command(after_help = "\
Examples:
  holdfast change watch cache
  holdfast change watch cache -o json | jq .steps_done

Exit status: 0 the plan is done; 1 it failed, or was aborted or superseded; 3 the outcome is unknown.")]
    Watch(Target),
    /// Let the steps in progress finish, and start no others
    #[command(after_help = "\
Examples:
  holdfast change pause cache
  holdfast change resume cache")]
    Pause(Target),
    /// Continue a paused plan
    #[command(after_help = "\
Examples:
  holdfast change resume cache")]
    Resume(Target),
    /// Let a change continue that is waiting at a wave or at its canary
    #[command(after_help = "\
Examples:
  holdfast change approve cache
  holdfast change approve cache 3")]
    Approve(Target),
    /// End a plan; an update or a resize returns to the previous desired state
    #[command(after_help = "\
Examples:
  holdfast change abort cache

Other plans leave the remaining instances as they are.")]
    Abort {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        force: Force,
    },
}

#[derive(clap::Args, Debug)]
#[command(group = ArgGroup::new("change").required(true), after_help = "\
Examples:
  holdfast change plan -f cache.toml
  holdfast change plan -f cache.toml --mermaid > plan.mmd
  holdfast change plan cache --restart -o json
  holdfast change plan cache --drain-site east")]
pub struct Preview {
    /// The service, as NAME or NAMESPACE/NAME; with --file, it selects one of several
    #[arg(required_unless_present = "file")]
    service: Option<ServiceName>,
    /// Plan applying this service file, or standard input for -
    #[arg(short, long, group = "change")]
    file: Option<PathBuf>,
    /// Plan a restart of all instances
    #[arg(long, group = "change")]
    restart: bool,
    /// Plan scaling a service without components to this many instances
    #[arg(long, value_name = "INSTANCES", group = "change")]
    scale: Option<u32>,
    /// Plan draining the host with this name or ID
    #[arg(long, value_name = "HOST", group = "change")]
    drain_host: Option<String>,
    /// Plan draining this site
    #[arg(long, value_name = "SITE", group = "change")]
    drain_site: Option<String>,
    /// Print the steps as a Mermaid flowchart
    #[arg(long)]
    mermaid: bool,
    #[command(flatten)]
    force: Force,
}

/// Identifies a plan.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Plan ID, from `holdfast change list` [default: the newest open plan]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
}

#[derive(Serialize)]
struct Done<'a> {
    namespace: &'a str,
    name: &'a str,
    plan: u64,
    done: &'static str,
    revision: i64,
}

impl Target {
    /// Awaits a request about the plan.
    async fn call<T>(
        &self,
        session: &Session,
        request: impl Future<Output = std::result::Result<T, holdfast_client::Error>>,
    ) -> Result<T> {
        self.explain(session, session.call(request).await).await
    }

    /// Adds a hint if the service or the plan is missing.
    async fn explain<T>(
        &self,
        session: &Session,
        response: std::result::Result<T, holdfast_client::Error>,
    ) -> Result<T> {
        let hint = format!("list them with: holdfast change list {}", self.service);
        with_service_hint(session, &self.service, response, hint).await
    }

    async fn get(&self, session: &Session) -> Result<v1::ChangePlan> {
        self.call(session, session.cluster.change(&self.service, self.id))
            .await
    }
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let command = args.command.unwrap_or(Command::List {
        service: None,
        namespace: None,
    });
    let session = &session;
    if matches!(
        command,
        Command::Plan(Preview { mermaid: true, .. }) | Command::Show { mermaid: true, .. }
    ) && session.output.is_json()
    {
        return Err(Failure::usage("--mermaid cannot be combined with --output json"));
    }
    let cluster = &session.cluster;
    let (target, response, done) = match &command {
        Command::Plan(args) => return show(session, &preview(session, args).await?, args.mermaid),
        Command::Show { target, mermaid } => return show(session, &target.get(session).await?, *mermaid),
        Command::List { service, namespace } => {
            let all = namespace.as_deref().map(|name| ServiceName::new(name, ""));
            let list = cluster.available_changes(service.as_ref().or(all.as_ref()));
            let list = session.call(list).await;
            let list = list.map_err(|error| missing(error, "list them with: holdfast service list"))?;
            unavailable::warn("the plans", &list.unavailable);
            return session
                .output
                .show(&list, |output| render::list(output, &list.plans));
        }
        Command::Watch(target) => {
            let hint = format!("the plan continues; see: holdfast change show {}", target.service);
            return plan::until_interrupted(watch(session, target), hint).await;
        }
        Command::Pause(it) => (
            it,
            it.call(session, cluster.pause_change(&it.service, it.id)).await?,
            "paused",
        ),
        Command::Resume(it) => (
            it,
            it.call(session, cluster.resume_change(&it.service, it.id))
                .await?,
            "resumed",
        ),
        Command::Approve(it) => (
            it,
            it.call(session, cluster.approve_change(&it.service, it.id))
                .await?,
            "approved",
        ),
        Command::Abort { target: it, force } => {
            let abort = force.call(session, async |cluster| {
                cluster.abort_change(&it.service, it.id).await
            });
            (it, it.explain(session, abort.await).await?, "aborted")
        }
    };
    let service = &target.service;
    let plan = response.id;
    let text = format!("plan {plan} of {service} {done}");
    let done = Done {
        namespace: &service.namespace,
        name: &service.name,
        plan,
        done,
        revision: response.revision,
    };
    session.output.done(&done, text)
}

/// Prints a plan.
pub(super) fn show(session: &Session, plan: &v1::ChangePlan, as_mermaid: bool) -> Result {
    if as_mermaid {
        print(&render::mermaid(plan))
    } else {
        session.output.show(plan, |output| render::plan(output, plan))
    }
}

async fn preview(session: &Session, args: &Preview) -> Result<v1::ChangePlan> {
    let mut request = v1::PreviewChangeRequest {
        restart: args.restart,
        instances: args.scale,
        drain_site: args.drain_site.clone().unwrap_or_default(),
        ..Default::default()
    };
    if let Some(service) = args.service.clone() {
        request.namespace = service.namespace;
        request.name = service.name;
    }
    if let Some(path) = &args.file {
        let mut definitions = spec::read_all(path)?;
        if args.service.is_some() {
            definitions.retain(|definition| {
                definition.namespace == request.namespace && definition.name == request.name
            });
        }
        let Ok([one]) = <[spec::Definition; 1]>::try_from(definitions) else {
            return Err(Failure::usage(match &args.service {
                Some(service) => format!("{} does not define service {service}", path.display()),
                None => format!("{} defines several services; name one", path.display()),
            }));
        };
        request.namespace = one.namespace;
        request.name = one.name;
        request.spec = Some(one.spec);
    }
    if let Some(host) = &args.drain_host {
        let hosts = session.call(session.cluster.hosts()).await?;
        request.drain_host = super::host::find(&hosts, host)?.id;
    }
    let service = ServiceName::new(&request.namespace, &request.name);
    let proposed = request.spec.clone();
    let plan = args.force.call(session, async |cluster| {
        cluster.preview_change(request.clone()).await
    });
    let plan = plan.await.map_err(|error| match args.file {
        Some(_) => missing(
            error,
            "a new service has no plan; see: holdfast service apply FILE --dry-run",
        ),
        None => error.into(),
    })?;
    // Only updates and restarts go through waves.
    if proposed.is_some() || args.restart {
        let view = session.call(session.cluster.service(&service)).await.ok();
        let current = view.as_ref().and_then(|view| view.spec.as_ref());
        if let Some(spec) = proposed.as_ref().or(current) {
            warnings::of_empty_waves(session, &service, spec, view.as_ref()).await;
        }
    }
    if let Some(spec) = &proposed {
        warnings::of_lockout(session, &service, spec).await;
    }
    Ok(plan)
}

/// Polls a plan until it ends.
async fn watch(session: &Session, target: &Target) -> Result {
    let service = &target.service;
    let mut current = target.get(session).await?;
    let mut reporter = Reporter::new(&format!("{} {service}", current.kind));
    let mut ticks = plan::ticks();
    while current.is_open() {
        if reporter.step(progress(&current)) {
            session.output.json_only(&current)?;
        }
        ticks.tick().await;
        current = session.cluster.change(service, Some(current.id)).await?;
    }
    drop(reporter);
    if current.state() == v1::ChangeState::Done {
        return session.output.done(&current, plan::summary(&current));
    }
    session.output.json_only(&current)?;
    Err(Failure::failed(plan::summary(&current))
        .with_hint(format!("for details: holdfast service describe {service}")))
}

fn progress(current: &v1::ChangePlan) -> v1::Progress {
    let running = current
        .steps
        .iter()
        .filter(|step| step.state() == v1::StepState::Running);
    let mut named: Vec<String> = running.map(render::label).collect();
    if named.len() > NAMED_STEPS {
        named[NAMED_STEPS] = format!("and {} more", named.len() - NAMED_STEPS);
        named.truncate(NAMED_STEPS + 1);
    }
    let mut parts = vec!["steps done".to_owned()];
    parts.extend((!named.is_empty()).then(|| named.join(", ")));
    parts.extend(plan::obstacle(current));
    v1::Progress {
        done: current.steps_done,
        total: current.steps.len() as u32,
        text: parts.join("; "),
    }
}
