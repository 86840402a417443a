//! `holdfast site`: add, list, describe, drain, undrain, remove.

pub mod view;

use super::Session;
use super::force::Force;
use super::host::pairs;
use super::service::display::{missing, or_dash};
use super::service::table::number_or;
use crate::args::label;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, count};
use crate::progress::plan::{self, Reporter};
use clap::Subcommand;
use holdfast_client::v1;
use serde::Serialize;

const LIST_HINT: &str = "list them with: holdfast site list";

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast site                     list sites
  holdfast site add east --weight 2
  holdfast agent --site east        run a host of that site
  holdfast site drain east --wait   move its instances to other sites

A site is a set of hosts, or one Kubernetes cluster. `holdfast service example --sites` shows how a service uses sites.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Register a site, or replace its labels, weight and capacity
    #[command(after_help = "\
Examples:
  holdfast site add east
  holdfast site add west --label region=us-west --weight 2 --capacity 5000

For an existing site, an omitted flag resets that setting to its default.")]
    Add {
        /// Name of the site, as in `holdfast agent --site`
        name: String,
        /// A label that the site's hosts inherit; may be repeated
        #[arg(long = "label", value_name = "NAME=VALUE", value_parser = label)]
        labels: Vec<(String, String)>,
        /// Relative share of a service that lists the site without a weight
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        weight: u32,
        /// Maximum number of instances of all services together [default: no limit]
        #[arg(long, value_name = "INSTANCES", value_parser = clap::value_parser!(u32).range(1..))]
        capacity: Option<u32>,
    },
    /// List sites with their state and the age of their status
    #[command(after_help = "\
Examples:
  holdfast site list
  holdfast site list -o json | jq '.sites[].status_age_ms'")]
    List,
    /// Show a site, and its hosts with their utilisation
    #[command(after_help = "\
Examples:
  holdfast site describe east")]
    Describe(Target),
    /// Move a site's instances to other sites, and place no new ones in it
    #[command(after_help = "\
Examples:
  holdfast change plan cache --drain-site east   show the steps first
  holdfast site drain east --wait

Data does not move with an instance. It is retained on its host; see `holdfast volume`.")]
    Drain {
        #[command(flatten)]
        target: Target,
        /// Wait until the site has no instances; Ctrl-C stops waiting but does not cancel the drain
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        force: Force,
    },
    /// Let a drained site accept instances again
    #[command(after_help = "\
Examples:
  holdfast site undrain east")]
    Undrain(Target),
    /// Remove a site that has no instances; its hosts stay registered
    #[command(after_help = "\
Examples:
  holdfast site drain east --wait
  holdfast site remove east

Its hosts are then no longer drained. Stop their agents first, or remove the site from the service files.")]
    Remove(Target),
}

/// Identifies a site.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// Name of the site
    name: String,
}

#[derive(Serialize)]
struct List {
    sites: Vec<v1::SiteInfo>,
}

#[derive(Serialize)]
struct Removed<'a> {
    name: &'a str,
    removed: bool,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    match args.command.unwrap_or(Command::List) {
        Command::Add {
            name,
            labels,
            weight,
            capacity,
        } => {
            let request = v1::PutSiteRequest {
                name,
                labels: labels.into_iter().collect(),
                weight,
                capacity: capacity.unwrap_or(0),
            };
            let site = session.call(cluster.put_site(request)).await?;
            let name = &site.name;
            let text = match site.hosts.len() {
                0 => format!("site {name} is registered; add hosts with: holdfast agent --site {name}"),
                hosts => format!("site {name} is registered, with {}", count(hosts, "host")),
            };
            output.done(&site, text)
        }
        Command::List => {
            let sites = session.call(cluster.sites()).await?;
            let text = table(output, &sites);
            output.show(&List { sites }, |_| text)
        }
        Command::Describe(Target { name }) => {
            let site = find(&session, &name).await?;
            output.show(&site, |output| describe(output, &site))
        }
        Command::Drain { target, wait, force } => drain(&session, &target.name, wait, &force).await,
        Command::Undrain(Target { name }) => {
            let site = session.call(cluster.set_site_draining(&name, false)).await;
            let site = site.map_err(|error| missing(error, LIST_HINT))?;
            output.done(&site, format!("site {name} accepts instances again"))
        }
        Command::Remove(Target { name }) => {
            let result = session.call(cluster.remove_site(&name)).await;
            result.map_err(|error| missing(error, LIST_HINT))?;
            let removed = Removed {
                name: &name,
                removed: true,
            };
            output.done(
                &removed,
                format!("site {name} removed; its hosts stay registered"),
            )
        }
    }
}

async fn find(session: &Session, name: &str) -> Result<v1::SiteInfo> {
    let sites = session.call(session.cluster.sites()).await?;
    let site = sites.into_iter().find(|site| site.name == name);
    site.ok_or_else(|| Failure::failed(format!("site {name} not found")).with_hint(LIST_HINT))
}

async fn drain(session: &Session, name: &str, wait: bool, force: &Force) -> Result {
    let site = force
        .call(session, async |cluster| {
            cluster.set_site_draining(name, true).await
        })
        .await;
    let mut site = site.map_err(|error| missing(error, LIST_HINT))?;
    if wait {
        let hint = format!("the drain continues; cancel it with: holdfast site undrain {name}");
        site = plan::until_interrupted(await_empty(session, site), hint).await?;
    }
    let text = match site.instances {
        0 => format!("site {name} is drained"),
        left => format!(
            "site {name} is draining, with {} to move, whose data is retained there; check progress with: \
             holdfast site describe {name}",
            count(left as usize, "instance")
        ),
    };
    session.output.done(&site, text)
}

/// Polls a draining site until it has no instances, and reports what holds the drain up.
async fn await_empty(session: &Session, mut site: v1::SiteInfo) -> Result<v1::SiteInfo> {
    let mut reporter = Reporter::new(&format!("drain site {}", site.name));
    let mut total = 0;
    let mut plans = plan::Poller::new(&session.cluster, None);
    while site.instances > 0 {
        total = total.max(site.instances);
        let mut notes = vec!["instances moved".to_owned()];
        notes.extend(view::warning(&site));
        let plans = plans.next().await;
        notes.extend(
            plans
                .iter()
                .filter(|plan| plan.kind() == v1::ChangeKind::Drain)
                .filter_map(plan::obstacle),
        );
        reporter.step(v1::Progress {
            done: total - site.instances,
            total,
            text: notes.join("; "),
        });
        site = find(session, &site.name).await?;
        if !site.draining {
            return Err(Failure::failed(format!(
                "the drain of site {} was cancelled",
                site.name
            )));
        }
    }
    Ok(site)
}

fn table(output: &Output, sites: &[v1::SiteInfo]) -> String {
    let rows = sites.iter().map(|site| {
        let reachable = site.hosts.iter().filter(|host| host.reachable).count();
        vec![
            cell(&site.name),
            view::state(site),
            view::age(site.status_age_ms),
            cell(format!("{reachable}/{}", site.hosts.len())),
            cell(site.instances),
            cell(number_or(site.capacity.into(), "-")),
            cell(site.weight),
            cell(pairs(&site.labels)),
        ]
    });
    let header = [
        "SITE",
        "STATE",
        "STATUS AGE",
        "HOSTS",
        "INSTANCES",
        "CAPACITY",
        "WEIGHT",
        "LABELS",
    ];
    output.table(&header, rows.collect())
}

fn describe(output: &Output, site: &v1::SiteInfo) -> String {
    let rows = vec![
        vec![cell("name"), cell(&site.name)],
        vec![cell("state"), view::state(site)],
        vec![cell("status age"), view::age(site.status_age_ms)],
        vec![cell("instances"), cell(site.instances)],
        vec![
            cell("capacity"),
            cell(number_or(site.capacity.into(), "no limit")),
        ],
        vec![cell("weight"), cell(site.weight)],
        vec![cell("labels"), or_dash(&pairs(&site.labels))],
    ];
    let summary = output.table(&["SITE", ""], rows);
    if site.hosts.is_empty() {
        return summary;
    }
    let rows = site.hosts.iter().map(|host| {
        let mut row = vec![
            cell(host.id),
            cell(&host.name),
            cell(if host.kubernetes { "kubernetes" } else { "host" }),
            if host.reachable {
                Text::styled("reachable", Severity::Good)
            } else {
                Text::styled("unreachable", Severity::Bad)
            },
            view::age(host.status_age_ms),
            cell(host.instances),
        ];
        row.extend(match host.utilization {
            Some(used) => [used.cpu_percent, used.memory_percent, used.disk_percent]
                .map(|share| cell(format!("{share}%"))),
            None => ["-"; 3].map(cell),
        });
        row
    });
    let header = [
        "HOST",
        "NAME",
        "KIND",
        "STATE",
        "STATUS AGE",
        "INSTANCES",
        "CPU",
        "MEMORY",
        "DISK",
    ];
    format!("{summary}\n\n{}", output.table(&header, rows.collect()))
}
