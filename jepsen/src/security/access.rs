//! The permissions of each workload, which are the least that it needs, and a probe for requests beyond them.
//!
//! Permissions do not change during a run. So a workload's history must contain no denial, and the probe must
//! never succeed, whichever node has just restarted, lost its disk or been cut off.

use anyhow::Result;
use etcd_client::{Permission, UserAddOptions};
use holdfast_client::{Client, v1};
use tonic::Code;
use workload::client::REQUEST_TIMEOUT;

/// The workloads that act as an etcd user without any other role, and the prefix of the keys that each may use.
const ETCD_USERS: [(&str, &str); 7] = [
    ("append", "l"),
    ("bank", "a"),
    ("kv", "k"),
    ("lease", "l"),
    ("register", "r"),
    ("set", "e"),
    (PROBE, "own/"),
];
/// The user and the namespace of the probe.
pub const PROBE: &str = "probe";
/// A key outside the probe's prefix.
const FORBIDDEN_KEY: &str = "other";

/// Grants the user `name` what the workload with this name needs. Its namespace must exist. Idempotent.
pub async fn grant(admin: &Client, name: &str) -> Result<()> {
    if let Some((_, prefix)) = ETCD_USERS.iter().find(|(user, _)| *user == name) {
        return add_etcd_user(admin.kv(name).await?, name, prefix).await;
    }
    let role = v1::AccessRole {
        name: name.to_owned(),
        rules: rules(name),
        ..v1::AccessRole::default()
    };
    admin.put_role(role).await?;
    let binding = v1::RoleBinding {
        subject: format!("user:{name}"),
        role: name.to_owned(),
        ..v1::RoleBinding::default()
    };
    admin.bind(binding).await?;
    Ok(())
}

fn rules(workload: &str) -> Vec<v1::AccessRule> {
    let rule = |verbs: &str, resources: &str, namespaces: &str| {
        let list = |names: &str| names.split_whitespace().map(str::to_owned).collect();
        v1::AccessRule {
            verbs: list(verbs),
            resources: list(resources),
            namespaces: list(namespaces),
            names: Vec::new(),
        }
    };
    match workload {
        "archive" => vec![
            rule("read write", "keys", "archive*"),
            rule("read restore", "snapshots", ""),
            rule("read", "cluster", ""),
            rule("write delete", "namespaces", "archive-*"),
        ],
        "counter" => vec![
            rule("read", "namespaces", ""),
            rule("write", "namespaces", "count-*"),
        ],
        "entities" => vec![
            rule("read apply", "services", workload),
            rule("write attach operate", "entities", workload),
        ],
        "balancer" | "moves" => vec![rule("read write", "cluster", "")],
        "services" => vec![rule("read apply operate delete", "services", workload)],
        "tasks" => vec![rule("read apply operate", "services", workload)],
        "groups" => vec![
            rule("read apply operate", "services", workload),
            rule("read operate", "hosts", ""),
        ],
        "sites" => vec![
            rule("read apply operate", "services", workload),
            rule("read write operate", "hosts", ""),
            rule("write", "guard", ""),
        ],
        "snapshots" => vec![
            rule("read write", "keys", "snapshots*"),
            rule("read write restore delete", "snapshots", ""),
            rule("read", "namespaces", ""),
            rule("delete", "namespaces", "snapshots-copy"),
        ],
        _ => vec![rule("read write", "keys", workload)],
    }
}

async fn add_etcd_user(mut etcd: etcd_client::Client, name: &str, prefix: &str) -> Result<()> {
    for user in ["root", name] {
        allow_existing(etcd.role_add(user).await)?;
        let by_certificate = UserAddOptions::new().with_no_pwd();
        allow_existing(etcd.user_add(user, "", Some(by_certificate)).await)?;
        etcd.user_grant_role(user, user).await?;
    }
    let own_keys = Permission::read_write(prefix).with_prefix();
    etcd.role_grant_permission(name, own_keys).await?;
    if name == "kv" {
        // Its final check watches the whole namespace.
        let all_keys = Permission::read("").with_all_keys();
        etcd.role_grant_permission(name, all_keys).await?;
    }
    etcd.auth_enable().await?;
    Ok(())
}

fn allow_existing<T>(added: Result<T, etcd_client::Error>) -> Result<(), etcd_client::Error> {
    match added {
        Err(etcd_client::Error::GRpcStatus(status)) if status.code() == Code::FailedPrecondition => Ok(()),
        added => added.map(drop),
    }
}

/// Counts of the probe's requests. The others got no decision.
#[derive(Debug, Default)]
pub struct ProbeResult {
    /// Requests that were denied, as they must be.
    pub denied: u64,
    /// Requests that were served.
    pub allowed: u64,
}

/// Reads and writes a forbidden key through random nodes, until the clients are stopped.
pub async fn probe(client: workload::Client) -> ProbeResult {
    let mut result = ProbeResult::default();
    while client.is_running() {
        let (_, mut etcd) = client.connect(PROBE).await;
        let request = async {
            // A serializable read needs no quorum, so only authorization stops it on a node that is cut off.
            let local = etcd_client::GetOptions::new().with_serializable();
            if client.once_in(2) {
                etcd.put(FORBIDDEN_KEY, "", None).await.map(drop)
            } else {
                etcd.get(FORBIDDEN_KEY, Some(local)).await.map(drop)
            }
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
            Ok(Ok(())) => result.allowed += 1,
            Ok(Err(etcd_client::Error::GRpcStatus(status))) if status.code() == Code::PermissionDenied => {
                result.denied += 1;
            }
            Ok(Err(_)) | Err(_) => {}
        }
        client.pause(50, 150).await;
    }
    result
}
