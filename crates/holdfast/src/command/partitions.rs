//! `holdfast partition`: list, show, transfer, balance, freeze, thaw, replicas, move, split, merge, auto, check,
//! replication, recover.

mod auto;
mod recover;
mod replication;
pub mod slots;
mod table;

use super::Session;
use super::nodes::find;
use crate::failure::{Failure, Result};
use crate::progress::{self, WaitNotice};
use clap::Subcommand;
use holdfast_client::v1;
use holdfast_client::v1::move_slots_request::Operation;
use holdfast_client::{NodeId, PartitionId, ReplicaId};
use serde::Serialize;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast partition                          list partitions with their leaders and replicas
  holdfast partition transfer 5 --to 2        make node 2 the leader of partition 5
  holdfast partition balance --dry-run        show what the balancer would do
  holdfast partition freeze                   pause the balancer during maintenance
  holdfast partition move 5 --from 1 --to 4   move a replica with its data
  holdfast partition split 5                  move half of its data to a new partition
  holdfast partition check                    compare the replicas' state hashes")]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Partitions>,
}

#[derive(Subcommand, Debug)]
pub enum Partitions {
    /// List partitions with their leaders, terms and replicas
    #[command(after_help = "\
Examples:
  holdfast partition list
  holdfast partition list 1 2 -o json")]
    List {
        /// Partition IDs [default: all]
        partitions: Vec<PartitionId>,
    },
    /// Show a partition and its replicas
    #[command(after_help = "\
Examples:
  holdfast partition show 5")]
    Show {
        /// Partition ID
        partition: PartitionId,
    },
    /// Transfer a partition's leadership to a node
    #[command(after_help = "\
Examples:
  holdfast partition transfer 5 --to 2")]
    Transfer {
        /// Partition ID
        partition: PartitionId,
        /// Name or ID of the node that becomes the leader
        #[arg(long)]
        to: String,
    },
    /// Spread leaders evenly over the nodes
    #[command(after_help = "\
Examples:
  holdfast partition balance --dry-run
  holdfast partition balance")]
    Balance {
        /// Show the planned transfers without performing them
        #[arg(long)]
        dry_run: bool,
    },
    /// Pause automatic balancing of leaders and replicas
    #[command(after_help = "\
Examples:
  holdfast partition freeze            until `holdfast partition thaw`")]
    Freeze,
    /// Resume automatic balancing
    #[command(after_help = "\
Examples:
  holdfast partition thaw")]
    Thaw,
    /// Show or set the number of voters, and when the replicas of a silent node are replaced
    Replication(replication::Args),
    /// Replace a partition that has permanently lost its quorum, while the others keep serving
    Recover(recover::Args),
    /// Add a replica on a node
    #[command(after_help = "\
Examples:
  holdfast partition add-replica 5 --node 4
  holdfast partition add-replica 5 --node 4 --learner

The partition keeps an added voter. To give all partitions five: holdfast partition replication --voters 5")]
    AddReplica {
        /// Partition ID
        partition: PartitionId,
        /// Name or ID of the node that gets the replica
        #[arg(long)]
        node: String,
        /// Add it as a non-voting learner
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner to a voter
    #[command(after_help = "\
Examples:
  holdfast partition show 5            list replica IDs
  holdfast partition promote 5 --replica 107")]
    Promote {
        /// Partition ID
        partition: PartitionId,
        /// Replica ID, from `holdfast partition show`
        #[arg(long)]
        replica: ReplicaId,
    },
    /// Remove a replica
    #[command(after_help = "\
Examples:
  holdfast partition show 5            list replica IDs
  holdfast partition remove-replica 5 --replica 107")]
    RemoveReplica {
        /// Partition ID
        partition: PartitionId,
        /// Replica ID, from `holdfast partition show`
        #[arg(long)]
        replica: ReplicaId,
    },
    /// Move a replica to another node without downtime
    #[command(after_help = "\
Examples:
  holdfast partition move 5 --from 1 --to 4")]
    Move {
        /// Partition ID
        partition: PartitionId,
        /// Name or ID of the source node
        #[arg(long)]
        from: String,
        /// Name or ID of the destination node
        #[arg(long)]
        to: String,
    },
    /// Move about half of a partition's data to a new partition, without downtime
    #[command(after_help = "\
Examples:
  holdfast partition split 5 --dry-run
  holdfast partition split 5

A namespace stays whole, so a split cannot divide a single one.")]
    Split {
        /// Partition ID
        partition: PartitionId,
        #[command(flatten)]
        options: slots::MoveOptions,
    },
    /// Move all of a partition's data to another and remove it, without downtime
    #[command(after_help = "\
Examples:
  holdfast partition merge 5 --into 2")]
    Merge {
        /// ID of the partition to remove
        partition: PartitionId,
        /// ID of the partition that gets its data
        #[arg(long)]
        into: PartitionId,
        #[command(flatten)]
        options: slots::MoveOptions,
    },
    /// Explain what the balancer would split or merge, or turn automatic splits and merges on or off
    #[command(after_help = "\
Examples:
  holdfast partition auto              show each partition's size, load and verdict
  holdfast partition auto on
  holdfast partition auto off          moves in progress continue")]
    Auto {
        /// The new setting [default: change nothing]
        setting: Option<auto::Setting>,
    },
    /// List the running and the latest splits, merges and moves of namespaces
    #[command(after_help = "\
Examples:
  holdfast partition moves")]
    Moves,
    /// Cancel a split, a merge or a move of a namespace
    #[command(after_help = "\
Examples:
  holdfast partition cancel-move 7")]
    CancelMove {
        /// Move ID, from `holdfast partition moves`
        id: u64,
    },
    /// Compare the state hashes of a partition's replicas
    #[command(after_help = "\
Examples:
  holdfast partition check 5
  holdfast partition check -o json     check all partitions")]
    Check {
        /// Partition ID [default: all]
        partition: Option<PartitionId>,
    },
}

#[derive(Serialize)]
struct List {
    partitions: Vec<v1::Partition>,
}

#[derive(Serialize)]
struct Transferred {
    partition: u32,
    leader_node: u64,
}

#[derive(Serialize)]
struct Frozen {
    frozen: bool,
    map_revision: u64,
}

#[derive(Serialize)]
struct Changed {
    partition: u32,
    generation: u64,
}

#[derive(Serialize)]
struct Moved {
    partition: u32,
    from_node: u64,
    to_node: u64,
}

#[derive(Serialize)]
struct Checked {
    partition: u32,
    #[serde(flatten)]
    response: v1::CheckConsistencyResponse,
}

#[derive(Serialize)]
struct AllChecked {
    equal: bool,
    partitions: Vec<Checked>,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let command = args.command.unwrap_or(Partitions::List {
        partitions: Vec::new(),
    });
    match command {
        Partitions::List { partitions } => list(&session, &partitions).await,
        Partitions::Show { partition } => show(&session, partition).await,
        Partitions::Transfer { partition, to } => {
            transfer(&session, partition, find(&session, &to).await?).await
        }
        Partitions::Balance { dry_run } => balance(&session, dry_run).await,
        Partitions::Auto { setting } => auto::run(&session, setting).await,
        Partitions::Replication(args) => replication::run(&session, args).await,
        Partitions::Recover(args) => recover::run(&session, args).await,
        Partitions::Freeze => freeze(&session, true).await,
        Partitions::Thaw => freeze(&session, false).await,
        Partitions::AddReplica {
            partition,
            node,
            learner,
        } => add_replica(&session, partition, find(&session, &node).await?, learner).await,
        Partitions::Promote { partition, replica } => {
            let generation = session
                .call(session.cluster.promote_replica(partition, replica))
                .await?;
            let text =
                format!("partition {partition}: replica {replica} becomes a voter once it has caught up");
            session.output.done(
                &Changed {
                    partition: partition.0,
                    generation,
                },
                text,
            )
        }
        Partitions::RemoveReplica { partition, replica } => {
            let generation = session
                .call(session.cluster.remove_replica(partition, replica))
                .await?;
            let text = format!("partition {partition}: removing replica {replica}");
            session.output.done(
                &Changed {
                    partition: partition.0,
                    generation,
                },
                text,
            )
        }
        Partitions::Move { partition, from, to } => {
            move_replica(
                &session,
                partition,
                find(&session, &from).await?,
                find(&session, &to).await?,
            )
            .await
        }
        Partitions::Split { partition, options } => {
            let split = v1::SplitPartition {
                partition: partition.0,
            };
            slots::start(&session, Operation::Split(split), options).await
        }
        Partitions::Merge {
            partition,
            into,
            options,
        } => {
            let merge = v1::MergePartition {
                partition: partition.0,
                into: into.0,
            };
            slots::start(&session, Operation::Merge(merge), options).await
        }
        Partitions::Moves => slots::list(&session).await,
        Partitions::CancelMove { id } => slots::cancel(&session, id).await,
        Partitions::Check {
            partition: Some(partition),
        } => check(&session, partition).await,
        Partitions::Check { partition: None } => check_all(&session).await,
    }
}

async fn list(session: &Session, selected: &[PartitionId]) -> Result {
    let list = List {
        partitions: session.call(session.cluster.partitions(selected)).await?,
    };
    session
        .output
        .show(&list, |output| table::partitions(output, &list.partitions))
}

async fn show(session: &Session, partition: PartitionId) -> Result {
    let found = session.call(session.cluster.partitions(&[partition])).await?;
    let Some(found) = found.into_iter().next() else {
        return Err(Failure::failed(format!("partition {partition} does not exist"))
            .with_hint("list them with: holdfast partition"));
    };
    session
        .output
        .show(&found, |output| table::partition(output, &found))
}

async fn add_replica(session: &Session, partition: PartitionId, node: NodeId, learner: bool) -> Result {
    let added = session
        .call(session.cluster.add_replica(partition, node, !learner))
        .await?;
    let role = if learner { "learner" } else { "voter" };
    let text = format!(
        "partition {partition}: adding replica {} on node {node} as a {role}",
        added.replica
    );
    session.output.done(&added, text)
}

async fn transfer(session: &Session, partition: PartitionId, to: NodeId) -> Result {
    let leader = session
        .call(session.cluster.transfer_leader(partition, to))
        .await?;
    let done = Transferred {
        partition: partition.0,
        leader_node: leader.0,
    };
    session
        .output
        .done(&done, format!("partition {partition} is led by node {leader}"))?;
    if leader == to {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "partition {partition} is led by node {leader}, not by node {to}"
    ))
    .with_hint(format!(
        "check whether node {to} is lagging: holdfast partition show {partition}"
    )))
}

async fn balance(session: &Session, dry_run: bool) -> Result {
    let response = session.call(session.cluster.balance(dry_run)).await?;
    session
        .output
        .show(&response, |output| table::moves(output, &response, dry_run))?;
    let failed = response
        .moves
        .iter()
        .filter(|step| !step.error.is_empty())
        .count();
    if failed > 0 {
        return Err(
            Failure::failed(format!("{failed} of {} moves failed", response.moves.len()))
                .with_hint("the balancer retries automatically unless it is frozen"),
        );
    }
    Ok(())
}

async fn freeze(session: &Session, frozen: bool) -> Result {
    let map_revision = session.call(session.cluster.set_frozen(frozen)).await?;
    let text = if frozen {
        "the balancer is frozen; resume it with: holdfast partition thaw"
    } else {
        "the balancer is running"
    };
    session.output.done(&Frozen { frozen, map_revision }, text)
}

async fn move_replica(session: &Session, partition: PartitionId, from: NodeId, to: NodeId) -> Result {
    let stream = session
        .call(session.cluster.move_replica(partition, from, to))
        .await?;
    progress::follow(&format!("move partition {partition}"), stream).await?;
    let done = Moved {
        partition: partition.0,
        from_node: from.0,
        to_node: to.0,
    };
    session.output.done(
        &done,
        format!("partition {partition} moved from node {from} to node {to}"),
    )
}

async fn check(session: &Session, partition: PartitionId) -> Result {
    let response = session.call(session.cluster.check_consistency(partition)).await?;
    let checked = Checked {
        partition: partition.0,
        response,
    };
    session.output.show(&checked, |output| {
        table::hashes(output, [(partition.0, &checked.response)])
    })?;
    require_equal(&[checked])
}

async fn check_all(session: &Session) -> Result {
    let all = session.call(session.cluster.partitions(&[])).await?;
    let mut partitions = Vec::new();
    let mut waiting = WaitNotice::new();
    for partition in &all {
        let what = format!(
            "the state hashes of partition {}; {} of {} compared",
            partition.id,
            partitions.len(),
            all.len()
        );
        let request = session.cluster.check_consistency(PartitionId(partition.id));
        match waiting.on(&what, request).await {
            // It has been merged into another since it was listed.
            Err(error) if error.kind == holdfast_client::ErrorKind::NotFound => {}
            response => partitions.push(Checked {
                partition: partition.id,
                response: response?,
            }),
        }
    }
    let equal = partitions.iter().all(|checked| checked.response.equal);
    let all = AllChecked { equal, partitions };
    session.output.show(&all, |output| {
        table::hashes(
            output,
            all.partitions
                .iter()
                .map(|checked| (checked.partition, &checked.response)),
        )
    })?;
    require_equal(&all.partitions)
}

fn require_equal(partitions: &[Checked]) -> Result {
    let mut responses = partitions.iter().map(|checked| &checked.response);
    if responses.clone().any(table::has_different_hashes) {
        return Err(Failure::failed("consistency check failed: state hashes differ")
            .with_hint("that means corruption, so preserve the data directories"));
    }
    if responses.all(|response| response.equal) {
        return Ok(());
    }
    Err(Failure::failed(
        "consistency check incomplete: some replicas gave no hash, and no difference was found",
    )
    .with_hint("repeat it once `holdfast status` is healthy"))
}
