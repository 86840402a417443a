//! `holdfast init`: initializes the data directory of a new cluster's first controller.

use crate::failure::{Failure, Result};
use crate::output::Output;
use env::Env;
use node::identity::{Identity, Partitioning};
use serde::Serialize;
use server::Config;
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast init --data-dir /var/lib/holdfast
  holdfast serve --config FILE --data-dir /var/lib/holdfast --listen-client 10.0.0.1:2379 \\
      --listen-peer 10.0.0.1:2380 --listen-http 10.0.0.1:2381        # on the first host
  holdfast serve --config FILE --data-dir /var/lib/holdfast --listen-client 10.0.0.2:2379 \\
      --listen-peer 10.0.0.2:2380 --listen-http 10.0.0.2:2381 --join 10.0.0.1:2380

FILE has the section [tls], which other hosts need. `holdfast setup` takes all these steps.
Run it once per cluster. A host that was reinstalled uses --join, even if it was the first.")]
pub struct Args {
    /// Data directory of the first controller
    #[arg(
        long,
        env = "HOLDFAST_DATA_DIR",
        value_name = "DIR",
        default_value = "holdfast-data"
    )]
    pub data_dir: PathBuf,
    /// Number of data partitions, which turns automatic splits and merges off [default: 3 at first, then automatic]
    #[arg(long, env = "HOLDFAST_PARTITIONS", value_parser = clap::value_parser!(u32)
        .range(1..=i64::from(types::limits::PARTITIONS)))]
    pub partitions: Option<u32>,
}

#[derive(Serialize)]
struct Done {
    cluster_id: u64,
    node_id: u64,
    partitions: u32,
    data_dir: String,
}

/// Runs the command.
pub fn run(args: &Args, output: &Output) -> Result {
    let partitioning = Partitioning::named_or(args.partitions, types::limits::DEFAULT_PARTITIONS);
    let identity = create(&args.data_dir, partitioning)?;
    let done = Done {
        cluster_id: identity.cluster.0,
        node_id: identity.node.0,
        partitions: partitioning.partitions,
        data_dir: args.data_dir.display().to_string(),
    };
    output.done(
        &done,
        format!(
            "cluster {} initialized in {} with {} partitions; start it with: holdfast serve --data-dir {}",
            identity.cluster, done.data_dir, done.partitions, done.data_dir
        ),
    )
}

/// Writes the identity of node 1 of a new cluster. Fails if the directory already has an identity.
pub fn create(data_dir: &Path, partitioning: Partitioning) -> Result<Identity> {
    let mut config = Config::default();
    config.node.data_dir = data_dir.to_owned();
    server::init(&config, partitioning, &Env::production()).map_err(|error| {
        Failure::failed(holdfast_client::chain(&error))
            .with_hint("only the first controller needs init; others use: holdfast serve --join HOST:PORT")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use node::identity::{DataDir, FirstStart};
    use types::NodeId;

    #[test]
    fn directory_can_be_initialized_only_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("data");
        let identity = create(&path, Partitioning::fixed(4)).expect("created");
        assert_eq!(identity.node, NodeId(1));
        let error = create(&path, Partitioning::fixed(4))
            .expect_err("refused")
            .to_string();
        assert!(error.contains(&path.display().to_string()), "{error}");
        assert!(error.contains(&identity.cluster.to_string()), "{error}");
        let found = DataDir::lock(&path).expect("locked");
        assert_eq!(found.identity().expect("read"), Some(identity));
        assert_eq!(
            found.first_start().expect("read"),
            Some(FirstStart::Bootstrap(Partitioning::fixed(4)))
        );
    }
}
