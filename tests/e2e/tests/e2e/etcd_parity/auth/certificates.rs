//! `etcdctl` with client certificates, in a cluster that has both etcd users and the roles of `holdfast.v1`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::secure::{self, Identity};
use e2e::{Cluster, tool};

/// A version of `etcdctl`, bound to a node and a caller.
pub struct Etcdctl {
    program: PathBuf,
    dir: PathBuf,
    flags: Vec<String>,
}

impl Etcdctl {
    /// Debian's, and 3.5.1.
    pub fn programs() -> Result<[PathBuf; 2]> {
        Ok(["etcdctl".into(), tool::tool("etcdctl-3.5.1")?])
    }

    pub fn new(program: &Path, cluster: &Cluster, position: usize, tls: Option<&Identity>) -> Etcdctl {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let mut flags = tls.map(Identity::flags).unwrap_or_default();
        flags.push(format!(
            "--endpoints={scheme}://{}",
            cluster.nodes[position].client
        ));
        flags.extend(["--dial-timeout=30s", "--command-timeout=30s"].map(str::to_owned));
        Etcdctl {
            program: program.to_owned(),
            dir: cluster.dir.path().to_owned(),
            flags,
        }
    }

    /// Runs a command and checks that it prints a text.
    pub fn check(&self, line: &str, expected: &str) -> Result<()> {
        let mut command = Command::new(&self.program);
        command
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .args(&self.flags)
            .args(line.split(' '));
        let output = command.output().context("cannot run etcdctl")?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            text.contains(expected),
            "{command:?} did not print {expected:?}: {text}"
        );
        Ok(())
    }
}

const DENIED: &str = "permission denied";

/// The caller, the command and what it must print.
const STEPS: &[(&str, &str, &str)] = &[
    ("admin", "user add root --no-password", "created"),
    ("admin", "user grant-role root root", "granted"),
    ("admin", "user add alice --no-password", "created"),
    ("admin", "user add bob:secret", "created"),
    ("admin", "role add app", "created"),
    (
        "admin",
        "role grant-permission app readwrite /app/ --prefix",
        "updated",
    ),
    ("admin", "user grant-role alice app", "granted"),
    ("admin", "user grant-role bob app", "granted"),
    ("alice", "get /app/a", DENIED),
    ("admin", "auth enable", "Authentication Enabled"),
    ("alice", "put /app/a stored", "OK"),
    ("alice", "put /other 1", DENIED),
    ("alice", "user get alice", "Roles: app"),
    ("alice", "user list", DENIED),
    ("alice", "endpoint health", "is healthy"),
    ("alice", "snapshot save denied.db", DENIED),
    ("stranger", "get /app/a", DENIED),
    ("anonymous", "get /app/a", "user name is empty"),
    ("anonymous", "--user bob:secret get /app/ --prefix", "stored"),
    // A token takes precedence over the certificate.
    ("root", "--user bob:secret put /other 1", DENIED),
    ("root", "put /other 1", "OK"),
    ("viewer", "get /app/a", "stored"),
    ("viewer", "lease grant 60", DENIED),
    ("viewer", "compaction 2", DENIED),
    ("operator", "compaction 2", "compacted revision 2"),
    ("operator", "role add mine", DENIED),
];

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_authenticates_by_common_name() -> Result<()> {
    let cluster = secure::start(4, &[]).await?;
    let [old, new] = Etcdctl::programs()?;
    for role in ["viewer", "operator"] {
        cluster.user_with_role(role, role, "default").await?;
    }
    for (caller, line, expected) in STEPS {
        let identity = match *caller {
            "admin" => cluster.admin().clone(),
            "anonymous" => cluster.anonymous(),
            name => cluster.user(name)?,
        };
        Etcdctl::new(&new, &cluster, 0, Some(&identity)).check(line, expected)?;
    }
    let root = cluster.user("root")?;
    // One of the four nodes has no replica, and relays the call.
    for position in 0..cluster.nodes.len() {
        Etcdctl::new(&old, &cluster, position, Some(&root))
            .check("snapshot save saved.db", "Snapshot saved")?;
    }
    // The partition is shared, so the root of one namespace may not move its leader.
    let channel = etcd_client::Channel::Tonic(root.channel(&cluster.nodes[0].client).await?);
    let moved = etcd_client::Client::from_channel(channel, None)
        .await?
        .move_leader(1)
        .await;
    ensure!(moved.is_err_and(|error| error.to_string().contains(DENIED)));
    Ok(())
}
