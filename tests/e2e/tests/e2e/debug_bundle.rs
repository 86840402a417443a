//! `holdfast debug bundle`: what it collects from a healthy and from a broken cluster, and what it leaves out.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cli::Cli;
use e2e::{Cluster, secure, until};
use serde_json::{Value, json};
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(90);
/// Part of everything that is planted, except [`PASSWORD`].
const MARKER: &str = "planted-marker";
/// The value of a secret. It does not resemble the marker, because an agent masks even parts of a secret.
const PASSWORD: &str = "correct-horse-battery";
/// Its instance quotes its environment and exits, so the status quotes it too.
const SERVICE: &str = r#"
name = "web"
instances = 1
command = 'echo "$PLAIN" planted-marker-command; exit 1'
environment = { PLAIN = "planted-marker-environment" }
readiness = { exec = "false" }
secrets = { PASSWORD = "password" }
"#;

/// An unpacked bundle.
struct Bundle {
    files: BTreeMap<String, String>,
    /// The reason for each missing path.
    missing: BTreeMap<String, String>,
}

fn tar(option: &str, archive: &Path, members: &[&str]) -> Result<String> {
    let output = Command::new("tar")
        .arg(option)
        .arg(archive)
        .args(members)
        .output()?;
    ensure!(output.status.success(), "tar {option}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

impl Bundle {
    /// Runs the command, and checks the archive against its manifest and the command's output.
    fn collect(cli: &Cli, timeout: &str) -> Result<Bundle> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("bundle.tar.gz");
        let output = cli.json(&format!(
            "--timeout {timeout} debug bundle --out {}",
            path.display()
        ))?;
        assert_eq!(path.metadata()?.permissions().mode() & 0o777, 0o600);
        let mut files = BTreeMap::new();
        for member in tar("-tzf", &path, &[])?.lines() {
            let (root, name) = member.split_once('/').expect("a directory");
            assert!(root.starts_with("holdfast-debug-"), "{member}");
            files.insert(name.to_owned(), tar("-xzOf", &path, &[member])?);
        }
        let manifest: Value = serde_json::from_str(&files["manifest.json"])?;
        let others: Vec<&String> = files.keys().filter(|name| *name != "manifest.json").collect();
        assert_eq!(manifest["files"], json!(others));
        assert_eq!(manifest["missing"], output["missing"]);
        let text = |value: &Value| value.as_str().expect("text").to_owned();
        let missing = manifest["missing"].as_array().expect("a list").iter();
        let missing = missing.map(|part| (text(&part["path"]), text(&part["reason"])));
        Ok(Bundle {
            missing: missing.collect(),
            files,
        })
    }

    fn json(&self, path: &str) -> Result<Value> {
        ensure!(self.files.contains_key(path), "no {path}: {:?}", self.missing);
        Ok(serde_json::from_str(&self.files[path])?)
    }

    fn assert_has_node(&self, id: u64) -> Result<()> {
        assert_eq!(self.json(&format!("nodes/{id}/node.json"))?["node_id"], id);
        assert_eq!(self.json(&format!("nodes/{id}/status.json"))?["node_id"], id);
        let metrics = &self.files[&format!("nodes/{id}/metrics.txt")];
        assert!(metrics.contains(&format!("etcd_server_id{{server_id=\"{id}\"}} 1")));
        assert!(self.files[&format!("nodes/{id}/config.toml")].contains("heartbeat_ms = 300"));
        Ok(())
    }
}

/// The words of a key file that are long enough to be key material.
fn key_material(path: &Path) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(path)?;
    let words = text.split_whitespace().filter(|word| word.len() >= 20);
    let words: Vec<String> = words.map(str::to_owned).collect();
    assert!(!words.is_empty(), "{}", path.display());
    Ok(words)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_has_every_node_and_no_secret() -> Result<()> {
    let cluster = Cluster::empty(None)?;
    let repository = format!("snapshots.repository={}?sig={MARKER}-url", cluster.repository());
    let mut cluster = secure::prepare(cluster, &[&repository, "node.name=../../escape"])?
        .bootstrap(1, 1)
        .await?;
    let second = cluster.allocate_node();
    let credential = ("AWS_SECRET_ACCESS_KEY", format!("{MARKER}-variable"));
    cluster.nodes[second].env_vars.push(credential);
    cluster.start_node(second)?;
    cluster.wait_ready(2).await?;
    let _agent = cluster.agent("host-1", "a")?;
    let admin = cluster.admin().cli(&cluster, 0)?;
    let mut kv = cluster.retrying_client(0).await?;
    kv.put(format!("{MARKER}-key"), format!("{MARKER}-value"), None)
        .await?;
    admin.write("password", PASSWORD)?;
    admin.check("secret set password --file password", 0, &[])?;
    admin.write("web.toml", SERVICE)?;
    admin.check("service apply web.toml", 0, &[])?;
    admin.check("snapshot create --wait", 0, &[])?;
    until("the status quotes the instance's output", TIMEOUT, || async {
        let instances = admin.json("instance list web")?.to_string();
        Ok(instances.contains(&format!("{MARKER}-environment")).then_some(()))
    })
    .await?;

    let viewer = cluster.token("support", "viewer", "").await?;
    let bundle = Bundle::collect(&viewer.cli(&cluster, 0)?, "30s")?;
    assert_eq!(bundle.missing, BTreeMap::new());
    bundle.assert_has_node(1)?;
    bundle.assert_has_node(2)?;
    assert_eq!(bundle.json("cluster/nodes.json")?[0]["name"], "../../escape");
    assert_eq!(bundle.json("hosts.json")?[0]["name"], "host-1");
    assert_eq!(
        bundle.json("snapshots/sets.json")?["repository"],
        cluster.repository()
    );
    let web = &bundle.json("services.json")?[0];
    assert_eq!(
        (&web["name"], &web["status"]["health"]),
        (&json!("web"), &json!("none_ready"))
    );
    assert_eq!(web["instances"][0]["version"], 1, "{web}");
    let mut secrets = vec![MARKER.to_owned(), PASSWORD.to_owned()];
    let private_key = cluster.tls_dir().join("controller.key");
    for path in [cluster.keyring(), private_key].iter().chain(&viewer.token_file) {
        secrets.extend(key_material(path)?);
    }
    for (path, text) in &bundle.files {
        assert!(!path.contains("escape"), "{path}");
        for secret in &secrets {
            assert!(!text.contains(secret), "{path} contains {secret}");
        }
    }

    let tenant = cluster.user_with_role("alice", "admin", "default").await?;
    let bundle = Bundle::collect(&tenant.cli(&cluster, 0)?, "30s")?;
    let files: Vec<&String> = bundle.files.keys().collect();
    assert_eq!(
        files,
        ["cluster/status.json", "manifest.json", "nodes/1/status.json"]
    );
    let reason = &bundle.missing["nodes/1/{node.json,config.toml,metrics.txt}"];
    assert!(reason.contains("`read cluster`"), "{reason}");
    cluster
        .anonymous()
        .cli(&cluster, 0)?
        .check("debug bundle", 1, &["hint:"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_cluster_yields_a_partial_bundle_in_time() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.write("web.toml", "name = \"web\"\ncommand = \"true\"\n")?;
    cli.check("service apply web.toml", 0, &[])?;
    cli.check("debug bundle", 0, &["wrote holdfast-debug-"])?;
    cli.check("debug bundle --out web.toml", 1, &["web.toml already exists"])?;
    cli.check("debug bundle --out no/such", 1, &["cannot write no/such"])?;

    cluster.kill(2)?;
    // An election can fail a part, and a node whose report is late counts as unreachable.
    let bundle = until("only the killed node is missing", TIMEOUT, || async {
        let bundle = Bundle::collect(&cli, "8s")?;
        ensure!(bundle.missing.len() <= 1, "{:?}", bundle.missing);
        let status = bundle.json("cluster/status.json")?;
        ensure!(status["nodes_reachable"] == 2, "{status}");
        Ok(Some(bundle))
    })
    .await?;
    bundle.assert_has_node(1)?;
    bundle.assert_has_node(2)?;
    assert_eq!(bundle.missing.keys().collect::<Vec<_>>(), ["nodes/3/"]);
    assert!(bundle.missing["nodes/3/"].contains(&cluster.nodes[2].client));

    // A stopped process accepts connections and never responds.
    cluster.signal(1, libc::SIGSTOP)?;
    let leaderless = "holdfast_partition_has_leader{partition=\"1\"} 0";
    until("the survivor is not ready", TIMEOUT, || async {
        let (status, _) = e2e::http::get(&cluster.nodes[0].http, "/readyz")?;
        // The meta partition may lose its leader first, which is enough for that status.
        let (_, metrics) = e2e::http::get(&cluster.nodes[0].http, "/metrics")?;
        Ok((status == 503 && metrics.contains(leaderless)).then_some(()))
    })
    .await?;
    let started = Instant::now();
    let bundle = Bundle::collect(&cli, "5s")?;
    assert!(started.elapsed() < Duration::from_secs(30));
    bundle.assert_has_node(1)?;
    assert_ne!(bundle.json("nodes/1/node.json")?["not_ready_reasons"], json!([]));
    assert_eq!(bundle.json("cluster/status.json")?["partitions_with_leader"], 0);
    assert!(bundle.files["nodes/1/metrics.txt"].contains(leaderless));
    for path in ["nodes/2/", "nodes/3/", "services.json"] {
        assert!(bundle.missing.contains_key(path), "{:?}", bundle.missing);
    }

    cluster.kill(0)?;
    let path = cluster.dir.path().join("nothing.tar.gz");
    cli.check(
        &format!("--timeout 1s debug bundle --out {}", path.display()),
        3,
        &[],
    )?;
    assert!(!path.exists());
    Ok(())
}
