//! `holdfast service`: the subcommands that deploy, inspect and change services.

mod apply;
mod backup;
pub mod change;
mod convert;
pub mod display;
mod explain;
mod groups;
pub mod hosts;
pub mod logs;
pub mod names;
mod scale;
pub mod show;
pub mod table;
pub mod warnings;
mod watch;

use super::Session;
use crate::command::force::Force;
use crate::failure::Result;
use crate::output::print;
use change::{Action, Wait};
use clap::Subcommand;
use holdfast_client::ServiceName;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast service                           list services
  holdfast service example > web.toml        write a service file with every field documented
  holdfast service apply web.toml --wait     show the changes, apply them, and wait for the update
  holdfast service describe web              show status, instances and events

A service is named NAMESPACE/NAME, or NAME in the namespace `default`. Without a subcommand, lists services.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Service>,
}

#[derive(Subcommand, Debug)]
pub enum Service {
    /// Create or update a service from a file, and show the changes
    #[command(after_help = "\
Examples:
  holdfast service apply web.toml --dry-run  show the changes without applying them
  holdfast service apply web.toml --wait
  holdfast service apply web.yaml --if-version 4

Applying an unchanged file has no effect. `holdfast service example` prints a file with every field.
Exit status with --wait: 0 the change is complete, or its canary is ready; 1 it failed; 3 the outcome is unknown.")]
    Apply(apply::Apply),
    /// Convert a SkyServe YAML file into a service file
    Convert(convert::Convert),
    /// Print a service file with every field documented
    #[command(after_help = "\
Examples:
  holdfast service example > web.toml
  holdfast service example --components > db.toml
  holdfast service example --sites > cache.toml
  holdfast service example --entities > cart.toml")]
    Example {
        /// Print the example of components, shards, roles and hooks instead
        #[arg(long)]
        components: bool,
        /// Print the example of sites, Kubernetes, waves and the guard instead
        #[arg(long, conflicts_with = "components")]
        sites: bool,
        /// Print the example of an entity application instead
        #[arg(long, conflicts_with_all = ["components", "sites"])]
        entities: bool,
    },
    /// Print a service's specification as a file that can be applied
    #[command(after_help = "\
Examples:
  holdfast service get web > web.toml
  holdfast service get team-a/web --version 3")]
    #[command(disable_version_flag = true)]
    Get {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// Version to print [default: the desired version]
        #[arg(long)]
        version: Option<u64>,
    },
    /// List services with their status
    #[command(after_help = "\
Examples:
  holdfast service list
  holdfast service list --namespace team-a -o json")]
    List {
        /// List only this namespace [default: all]
        #[arg(short, long)]
        namespace: Option<String>,
    },
    /// Show a service's status, instances, changes, scaling decisions and events
    #[command(after_help = "\
Examples:
  holdfast service describe web
  holdfast service describe team-a/web -o json | jq .service.status")]
    Describe {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// Show a service's components, shards, roles, replication lag, pending hooks and recent failovers
    #[command(after_help = "\
Examples:
  holdfast service topology cache
  holdfast service topology cache --component redis --shard 2 -o json

Positions and lag are in the unit of the role probe, usually bytes of the replication log.")]
    Topology(groups::Selection),
    /// Print the CA with which clients verify a service's instances
    #[command(after_help = "\
Examples:
  holdfast service ca cache > ca.crt
  holdfast service ca cache | holdfast secret set cache-ca    for another service

All services of a namespace have the same CA. Their certificates are valid for NAME.NAMESPACE.holdfast.")]
    Ca {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// Explain why instances are on their hosts, or why they are pending
    Explain(explain::Explain),
    /// List a service's retained versions and the fields that each one changed
    #[command(after_help = "\
Examples:
  holdfast service history web
  holdfast service rollback web --to 3       return to one of them")]
    History {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// Show the differences between two versions
    #[command(after_help = "\
Examples:
  holdfast service diff web                  show the last change
  holdfast service diff web 2                compare version 2 with the desired version
  holdfast service diff web 2 3

To compare with a file: holdfast service apply FILE --dry-run")]
    Diff {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// The older version [default: the version before TO]
        from: Option<u64>,
        /// The newer version [default: the desired version]
        to: Option<u64>,
    },
    /// Stream a service's events and status changes until it is deleted
    #[command(after_help = "\
Examples:
  holdfast service watch web
  holdfast service watch web -o json | jq .service.status.health")]
    Watch {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// Print the logs of a service's instances
    #[command(after_help = "\
Examples:
  holdfast service logs web --lines 20
  holdfast service logs web --instance 7 --follow
  holdfast service logs cache --component redis

Logs are stored on each host, in the agent's data directory. Rotated files are named log.1, log.2 and so on.")]
    Logs(logs::Logs),
    /// Stop all instances, keeping their IDs, ordinals, ports and data
    #[command(after_help = "\
Examples:
  holdfast service pause web --wait
  holdfast service resume web")]
    Pause(Target),
    /// Restart the instances of a paused service
    #[command(after_help = "\
Examples:
  holdfast service resume web --wait")]
    Resume(Target),
    /// Override the number of instances, or resize a component
    Scale(scale::Scale),
    /// Make a replica the primary of its group, and wait for the outcome
    Switchover(groups::Switchover),
    /// Suspend or resume failovers, while the database keeps running
    Maintenance(groups::Maintenance),
    /// Treat a group's pending lifecycle hook as successful
    #[command(after_help = "\
Examples:
  holdfast service skip-hook cache
  holdfast service skip-hook cache --component redis --shard 2

Do the hook's work by other means first: after `shard_remove`, for example, the shard's instances are removed.
--component and --shard are needed only if several groups have a pending hook.")]
    SkipHook(groups::Selection),
    /// Roll back to an earlier version
    #[command(after_help = "\
Examples:
  holdfast service rollback web              return to the last good version
  holdfast service rollback web --to 3 --wait")]
    Rollback {
        #[command(flatten)]
        target: Target,
        /// Version to return to; see `holdfast service history` [default: the last good version]
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
        /// Show the steps, or the risks to data, without rolling back
        #[arg(long, conflicts_with = "wait")]
        dry_run: bool,
        #[command(flatten)]
        force: Force,
    },
    /// Restart all instances, following the service's update policy
    #[command(after_help = "\
Examples:
  holdfast service restart web --wait")]
    Restart {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        force: Force,
    },
    /// Stop a service, delete it and erase all of its volumes
    #[command(after_help = "\
Examples:
  holdfast service delete web                prompts for confirmation
  holdfast service delete web --yes --wait   for scripts")]
    Delete {
        #[command(flatten)]
        target: Target,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
        /// Delete it although a Kubernetes resource manages it
        #[arg(long)]
        take_over: bool,
    },
    /// Back up the data of a service, and restore it into a new one
    Backup(backup::Args),
}

/// The arguments shared by commands that change a service.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    #[command(flatten)]
    wait: Wait,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let command = args.command.unwrap_or(Service::List { namespace: None });
    let force = match &command {
        Service::Rollback { force, .. } | Service::Restart { force, .. } => force.clone(),
        _ => Force::default(),
    };
    let (target, action) = match command {
        Service::Apply(args) => return apply::run(session, args).await,
        Service::Convert(args) => return convert::run(&session.output, args),
        Service::Example { components: true, .. } => return print(spec::COMPONENTS_EXAMPLE.trim_end()),
        Service::Example { sites: true, .. } => return print(spec::SITES_EXAMPLE.trim_end()),
        Service::Example { entities: true, .. } => return print(spec::ENTITIES_EXAMPLE.trim_end()),
        Service::Example { .. } => return print(spec::EXAMPLE.trim_end()),
        Service::Explain(args) => return explain::run(&session, args).await,
        Service::Get { service, version } => return show::get(&session, &service, version).await,
        Service::List { namespace } => return show::list(&session, namespace.as_deref()).await,
        Service::Describe { service } => return show::describe(&session, &service).await,
        Service::Ca { service } => return show::ca(&session, &service).await,
        Service::History { service } => return show::history(&session, &service).await,
        Service::Diff { service, from, to } => return show::diff(&session, &service, from, to).await,
        Service::Watch { service } => return watch::run(&session, &service).await,
        Service::Logs(args) => return logs::run(&session, args).await,
        Service::Topology(args) => return groups::topology(&session, args).await,
        Service::Switchover(args) => return groups::switchover(session, args).await,
        Service::Maintenance(args) => return groups::maintenance(&session, args).await,
        Service::SkipHook(args) => return groups::skip_hook(&session, args).await,
        Service::Backup(args) => return backup::run(&session, args).await,
        Service::Scale(args) => return scale::run(session, args).await,
        Service::Pause(target) => (target, Action::Pause),
        Service::Resume(target) => (target, Action::Resume),
        Service::Rollback {
            target,
            to,
            dry_run: true,
            ..
        } => {
            return change::preview_rollback(&session, &target.service, to, &force).await;
        }
        Service::Rollback { target, to, .. } => (target, Action::Rollback(to)),
        Service::Restart { target, .. } => (target, Action::Restart),
        Service::Delete {
            target,
            yes,
            take_over,
        } => (target, Action::Delete { yes, take_over }),
    };
    change::run(&session, &target.service, action, target.wait, &force).await
}
