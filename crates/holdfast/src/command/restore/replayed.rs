//! Lists the namespaces at the time of `restore --to`. That takes a replay of the meta partition, for which a dry run has
//! no data directory.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;

use backup::restore::{NamespaceRevision, RestoreSource, namespaces_at_time};
use env::Env;
use node::Host;
use server::Config;

/// Replays the meta partition in a temporary directory, which is private because it holds users and tokens.
pub(super) async fn namespaces(source: &RestoreSource, env: &Env) -> Result<Vec<NamespaceRevision>, String> {
    let directory = std::env::temp_dir().join(format!("holdfast-{:016x}", env.rng.nonzero()));
    let created = DirBuilder::new().mode(0o700).create(&directory);
    created.map_err(|error| format!("cannot create {}: {error}; set TMPDIR", directory.display()))?;
    let mut config = Config::default();
    config.node.data_dir.clone_from(&directory);
    let found = namespaces_at_time(source, &Host::production(&config.kernel(), env.clone())).await;
    if let Err(error) = fs::remove_dir_all(&directory) {
        eprintln!("warning: cannot delete {}: {error}", directory.display());
    }
    found.map_err(|error| holdfast_client::chain(&error))
}
