//! `holdfast node`: list, add, drain, undrain, remove.

use super::Session;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, time};
use crate::progress;
use clap::Subcommand;
use holdfast_client::NodeId;
use holdfast_client::v1;
use serde::Serialize;

/// What `nodes add` appends for a cluster that uses TLS.
const TLS_ADVICE: &str = "\n\nFILE needs the [tls] and [auth] sections of the other controllers, with the same keyring \
and a certificate of its own:\n\n  holdfast tls issue controller NAME --host HOST\n\nIf the controllers have tls.ca_key, use `holdfast tls token` and \
`holdfast tls join` instead.";

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast node                    list controllers
  holdfast node add                print the command that adds a controller
  holdfast node drain 3            move all leaders and replicas off node 3
  holdfast node remove 3           remove node 3 permanently, after draining it")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Nodes>,
}

#[derive(Subcommand, Debug)]
pub enum Nodes {
    /// List controllers, with their liveness as seen by the one that responds
    #[command(after_help = "\
Examples:
  holdfast node list
  holdfast node list -o json --endpoints 10.0.0.2:2379")]
    List,
    /// Print the command that adds a controller
    #[command(after_help = "\
Examples:
  holdfast node add --endpoints 10.0.0.1:2379")]
    Add,
    /// Move all leaders and replicas off a controller without downtime
    #[command(after_help = "\
Examples:
  holdfast node drain 3                wait for it; Ctrl-C does not cancel the drain
  holdfast node drain 3 --detach       return once it has started")]
    Drain {
        /// Node name or ID
        node: String,
        /// Return once the drain has started
        #[arg(long)]
        detach: bool,
    },
    /// Let a drained controller accept replicas and leaders again
    #[command(after_help = "\
Examples:
  holdfast node undrain 3")]
    Undrain {
        /// Node name or ID
        node: String,
    },
    /// Remove a drained controller from the cluster; its ID is never reused
    #[command(after_help = "\
Examples:
  holdfast node drain 3
  holdfast node remove 3               then stop its process and wipe its data
  holdfast node remove 3 --destroyed   its disk is permanently lost")]
    Remove {
        /// Node name or ID
        node: String,
        /// Remove it although it holds replicas, because its data is permanently lost; it can never return
        #[arg(long)]
        destroyed: bool,
        /// Do not ask for confirmation
        #[arg(long, requires = "destroyed")]
        yes: bool,
    },
}

#[derive(Serialize)]
struct List {
    nodes: Vec<v1::Node>,
}

#[derive(Serialize)]
struct Done {
    node: u64,
    state: &'static str,
    map_revision: u64,
}

#[derive(Serialize)]
struct JoinCommand {
    join: Vec<String>,
    command: String,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    match args.command.unwrap_or(Nodes::List) {
        Nodes::List => list(&session).await,
        Nodes::Add => add(&session).await,
        Nodes::Drain { node, detach } => drain(&session, find(&session, &node).await?, detach).await,
        Nodes::Undrain { node } => {
            let node = find(&session, &node).await?;
            let map_revision = session.call(session.cluster.undrain_node(node)).await?;
            let done = Done {
                node: node.0,
                state: "active",
                map_revision,
            };
            session
                .output
                .done(&done, format!("node {node} accepts replicas and leaders again"))
        }
        Nodes::Remove {
            node,
            destroyed: true,
            yes,
        } => remove_destroyed(&session, &node, yes).await,
        Nodes::Remove { node, .. } => {
            let node = find(&session, &node).await?;
            let removed = session.call(session.cluster.remove_node(node)).await;
            let map_revision = removed.map_err(|error| {
                let refused = error.kind == holdfast_client::ErrorKind::Refused;
                let failure = Failure::from(error);
                if refused {
                    failure.with_hint(format!("drain it first: holdfast node drain {node}; if its data is permanently lost, add --destroyed"))
                } else {
                    failure
                }
            })?;
            let done = Done {
                node: node.0,
                state: "removed",
                map_revision,
            };
            session.output.done(
                &done,
                format!("node {node} removed; stop its process and wipe its data"),
            )
        }
    }
}

async fn remove_destroyed(session: &Session, query: &str, yes: bool) -> Result {
    let node = find(session, query).await?;
    if !yes {
        let warning =
            format!("node {query} can never return, even if it has the only copy of acknowledged writes");
        super::confirm::confirm(&warning, query)?;
    }
    let done = Done {
        node: node.0,
        state: "removed",
        map_revision: session.call(session.cluster.remove_destroyed_node(node)).await?,
    };
    let text = format!("node {node} removed; `holdfast status` shows whether a partition needs a recovery");
    session.output.done(&done, text)
}

/// Finds a node by ID, or else by name.
pub async fn find(session: &Session, query: &str) -> Result<NodeId> {
    if let Ok(id) = query.parse() {
        return Ok(id);
    }
    let nodes = session.call(session.cluster.nodes()).await?;
    let mut named = nodes
        .iter()
        .filter(|node| node.name == query && node.state() != v1::NodeState::Removed);
    let text = match (named.next(), named.next()) {
        (Some(node), None) => return Ok(NodeId(node.id)),
        (None, _) => format!("node {query} not found"),
        (Some(_), Some(_)) => format!("several nodes are named {query}; use an ID"),
    };
    Err(Failure::failed(text).with_hint("list them with: holdfast node list"))
}

async fn list(session: &Session) -> Result {
    let list = List {
        nodes: session.call(session.cluster.nodes()).await?,
    };
    session.output.show(&list, |output| table(output, &list.nodes))
}

fn table(output: &Output, nodes: &[v1::Node]) -> String {
    let rows = nodes.iter().map(row).collect();
    let header = [
        "ID",
        "NAME",
        "ZONE",
        "STATE",
        "LIVENESS",
        "LAST SEEN",
        "LEADERS",
        "REPLICAS",
        "CLIENT",
        "PEER",
        "HTTP",
        "NOTE",
    ];
    output.table(&header, rows)
}

fn row(node: &v1::Node) -> Vec<Text> {
    let state = match node.state() {
        v1::NodeState::Active => Severity::Good,
        v1::NodeState::Draining => Severity::Warn,
        _ => Severity::Plain,
    };
    let detector = match node.detector() {
        v1::Liveness::Alive => Severity::Good,
        v1::Liveness::Silent => Severity::Warn,
        v1::Liveness::Dead => Severity::Bad,
        _ => Severity::Plain,
    };
    let mut notes = Vec::new();
    if node.lost {
        notes.push("lost".to_owned());
    }
    if node.starting {
        notes.push("starting".to_owned());
    }
    if !node.suspicion.is_empty() {
        notes.push(node.suspicion.clone());
    }
    if node.quick_elections > 0 {
        notes.push(format!("{} quick elections", node.quick_elections));
    }
    vec![
        cell(node.id),
        cell(&node.name),
        cell(if node.zone.is_empty() { "-" } else { &node.zone }),
        Text::styled(&node.state, state),
        Text::styled(
            if node.detector() == v1::Liveness::Silent {
                "unreachable"
            } else {
                &node.detector
            },
            detector,
        ),
        cell(if node.last_heard_ms == 0 {
            "now".to_owned()
        } else {
            format!("{} ago", time(node.last_heard_ms))
        }),
        cell(node.leaders),
        cell(node.replicas),
        cell(&node.client_address),
        cell(&node.peer_address),
        cell(&node.http_address),
        cell(notes.join("; ")),
    ]
}

async fn add(session: &Session) -> Result {
    let nodes = session.call(session.cluster.nodes()).await?;
    let join: Vec<String> = nodes
        .iter()
        .filter(|node| node.state() == v1::NodeState::Active)
        .map(|node| node.peer_address.clone())
        .collect();
    let (config, security) = if session.uses_tls {
        (" --config FILE", TLS_ADVICE)
    } else {
        (" --insecure", "")
    };
    let command = format!(
        "holdfast serve{config} --data-dir /var/lib/holdfast --listen-client HOST:2379 --listen-peer HOST:2380 \
         --listen-http HOST:2381 --join {}",
        join.join(",")
    );
    let join_command = JoinCommand { join, command };
    session.output.show(&join_command, |_| {
        format!(
            "Run this on the new host. Replace HOST with an address that the other controllers can reach:\n\n  {}\n\n\
             The controller joins and gets an ID at its first start, and then appears in `holdfast node`. Replicas and \
             leaders move to it automatically unless the balancer is frozen.{security}",
            join_command.command
        )
    })
}

async fn drain(session: &Session, node: NodeId, detach: bool) -> Result {
    // Listing needs a permission that draining does not.
    let nodes = session.call(session.cluster.nodes()).await.unwrap_or_default();
    let others = nodes
        .iter()
        .filter(|other| other.id != node.0 && other.state() == v1::NodeState::Active)
        .count();
    if (1..types::limits::REPLICATION_FACTOR).contains(&others)
        && nodes.iter().any(|known| known.id == node.0)
    {
        eprintln!(
            "warning: that leaves {}, too few to tolerate a failure; when you replace a controller, add the new one first",
            crate::output::count(others, "active node")
        );
    }
    if let Some(drained) = nodes
        .iter()
        .find(|known| known.id == node.0 && !known.zone.is_empty())
    {
        let mut active = nodes
            .iter()
            .filter(|other| other.state() == v1::NodeState::Active);
        if !active.any(|other| other.id != node.0 && other.zone == drained.zone) {
            eprintln!(
                "warning: that leaves no node in zone {}, so its voters move to other zones",
                drained.zone
            );
        }
    }
    let stream = session.call(session.cluster.drain_node(node)).await?;
    let message = if detach {
        format!("node {node} is being drained")
    } else {
        progress::follow(&format!("drain node {node}"), stream).await?;
        format!("node {node} is drained; stop it, or remove it with: holdfast node remove {node}")
    };
    let map_revision = session.call(session.cluster.status()).await?.map_revision;
    session.output.done(
        &Done {
            node: node.0,
            state: "draining",
            map_revision,
        },
        message,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    #[test]
    fn table_shows_failure_detector_state() {
        let node = v1::Node {
            id: 2,
            name: "node-2".to_owned(),
            state: "active".to_owned(),
            detector: "dead".to_owned(),
            last_heard_ms: 1500,
            starting: true,
            suspicion: "reset, then refused".to_owned(),
            quick_elections: 1,
            ..Default::default()
        };
        let text = table(&Output::new(Format::Table), &[node]);
        for part in [
            "node-2",
            "dead",
            "1.5 s ago",
            "starting; reset, then refused; 1 quick elections",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
    }
}
