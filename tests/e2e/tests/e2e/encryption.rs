//! Encrypted snapshots and backups, who may transfer a backup, and access control across restores and migrations.

mod etcd_users;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cli::Cli;
use e2e::load::random_bytes;
use e2e::secure::{self, Identity};
use e2e::{Cluster, until};
use holdfast_client::v1;
use holdfast_client::v1::backups_client::BackupsClient;
use keyring::Keyring;
use serde_json::json;
use tonic::transport::Channel;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(60);
const MARKER: &str = "plaintext-marker";

/// The files under a directory, with their contents.
fn files(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        match entry?.path() {
            path if path.is_dir() => found.extend(files(&path)?),
            // An intent or a temporary file may have been deleted concurrently.
            path => found.extend(fs::read(&path).ok().map(|content| (path, content))),
        }
    }
    Ok(found)
}

fn objects(cluster: &Cluster) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    files(Path::new(&cluster.repository().replace("file://", "")))
}

fn has_marker(content: &[u8]) -> bool {
    String::from_utf8_lossy(content).contains(MARKER)
}

/// Takes a set and returns the objects that it added.
fn snapshot(cluster: &Cluster) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let before = objects(cluster)?;
    cluster.holdfast(
        0,
        &[
            "snapshot",
            "create",
            "--wait",
            "--label",
            &format!("why={MARKER}"),
        ],
    )?;
    let mut added = objects(cluster)?;
    added.retain(|path, _| !before.contains_key(path));
    Ok(added)
}

fn key_id(line: &str) -> Result<String> {
    Ok(Keyring::parse(line)?.primary().id().to_string())
}

/// Starts a plaintext cluster with one plaintext set, and restarts it with encryption.
async fn turn_encryption_on(key: &str) -> Result<Cluster> {
    let mut cluster = Cluster::start(1, 1).await?;
    let mut client = cluster.client(0).await?;
    for index in 0..20 {
        let value = [
            &random_bytes(index, 50_000),
            MARKER.as_bytes(),
            &random_bytes(index + 20, 50_000),
        ]
        .concat();
        client.put(format!("key-{index}"), value, None).await?;
    }
    let plaintext = snapshot(&cluster)?;
    assert!(
        plaintext
            .values()
            .any(|content| content.len() > 1 << 20 && has_marker(content))
    );
    cluster.stop(0).await?;
    fs::write(cluster.keyring(), key)?;
    let keyring = format!("--set=auth.keyring={}", cluster.keyring().display());
    cluster.nodes[0]
        .extra_args
        .extend([keyring, "--set=snapshots.encrypt=true".to_owned()]);
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_sets_are_incremental_and_need_their_key() -> Result<()> {
    let old = Keyring::generate_line();
    let new = Keyring::generate_line();
    let old_id = key_id(&old)?;
    let new_id = key_id(&new)?;
    let mut cluster = turn_encryption_on(&old).await?;
    let first = snapshot(&cluster)?;
    let second = snapshot(&cluster)?;
    fs::write(cluster.keyring(), format!("{new}{old}"))?;
    let rotated = snapshot(&cluster)?;
    let sizes = [&first, &second, &rotated].map(|added| added.values().map(Vec::len).sum::<usize>());
    assert!(
        sizes[0] > 2_000_000 && sizes[1] < 500_000 && sizes[2] > 2_000_000,
        "{sizes:?}"
    );
    for (path, content) in first.iter().chain(&second).chain(&rotated) {
        assert!(!has_marker(content), "{}", path.display());
    }
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let sets = cli.json("snapshot list")?;
    let keys: Vec<_> = (0..4).map(|index| &sets["sets"][index]["key_ids"]).collect();
    assert_eq!(json!(keys), json!([[], [old_id], [old_id], [new_id]]));
    for set in 1..=4 {
        cli.check(&format!("snapshot verify --set {set}"), 0, &[])?;
    }
    cli.check("restore --namespace default --as copy --set 3", 0, &[])?;

    fs::write(cluster.keyring(), &new)?;
    cli.check("snapshot verify --set 4", 0, &[])?;
    cli.check("snapshot list", 0, &[&format!("encrypted with key {old_id}")])?;
    cli.check("snapshot prune", 1, &[&old_id, "auth.keyring"])?;
    cli.write("old", &old)?;
    cli.write("new", &new)?;
    let restore = format!("restore --from {}", cluster.repository());
    cli.check(&format!("{restore} --data-dir none"), 1, &[&new_id, "--keyring"])?;
    cli.check(&format!("{restore} --data-dir none --keyring old"), 1, &[&new_id])?;
    cli.check(&format!("{restore} --data-dir plain --set 1"), 0, &[])?;
    let plaintext = format!("{restore} --data-dir trusted --set 1 --keyring new");
    cli.check(&plaintext, 1, &["set 1 is not encrypted", "--allow-plaintext"])?;
    cli.check(&format!("{plaintext} --allow-plaintext"), 0, &[])?;
    cli.check(
        &format!("{restore} --data-dir older --set 3 --keyring old"),
        0,
        &[&old_id],
    )?;
    let mut restored = Cluster::empty(None)?;
    restored.allocate_node();
    cli.check(
        &format!(
            "{restore} --keyring new --data-dir {}",
            restored.nodes[0].data.display()
        ),
        0,
        &[],
    )?;
    restored.start_node(0)?;
    restored.wait_ready(1).await?;
    let found = restored.client(0).await?.get("key-19", None).await?;
    assert!(has_marker(found.kvs()[0].value()));

    let (path, content) = rotated
        .iter()
        .max_by_key(|(_, content)| content.len())
        .context("no object")?;
    let mut modified = content.clone();
    modified[content.len() / 2] ^= 1;
    fs::write(path, modified)?;
    cli.check("snapshot verify", 1, &["decryption failed"])?;
    cli.check(
        &format!("{restore} --keyring new --data-dir none"),
        1,
        &["decryption failed"],
    )?;
    snapshot(&cluster)?;
    cli.check("snapshot verify", 0, &[])?;
    cluster.stop(0).await?;
    let data = cluster.nodes[0].data.display();
    let repository = cluster.repository();
    let recover = format!("recover --from {data} --repository {repository} --dry-run");
    cli.check(&recover, 1, &[&new_id, "--keyring"])?;
    cli.check(
        &format!("{recover} --set 1 --keyring new"),
        1,
        &["--allow-plaintext"],
    )?;
    cli.check(&format!("{recover} --keyring new"), 0, &[]).map(drop)
}

/// Both hooks wait while the file `hold` exists.
const SERVICE: &str = r#"
name = "db"
backup = false
[environment]
WORK = "WORK_DIRECTORY"
DATA = "plaintext-marker"
[components.db]
instances = 1
command = ["sleep", "600"]
ports = { db = 0 }
volume = {}
update = { bake = "1ms" }
[components.db.hooks]
dump = 'cd "$WORK"; touch dumping; while [ -e hold ]; do sleep 0.05; done; echo "$DATA" > "$HOLDFAST_BACKUP_FILE"'
load = 'cd "$WORK"; cp "$HOLDFAST_BACKUP_FILE" loaded; while [ -e hold ]; do sleep 0.05; done'
"#;

async fn backups(cluster: &Cluster, identity: &Identity) -> Result<BackupsClient<Channel>> {
    Ok(BackupsClient::new(
        identity.channel(&cluster.nodes[0].client).await?,
    ))
}

fn part(backup: &str, shard: u32) -> v1::BackupPartRequest {
    let backup = backup.to_owned();
    let component = "db".to_owned();
    v1::BackupPartRequest {
        backup,
        component,
        shard,
        ..Default::default()
    }
}

/// Starts an upload whose messages name these parts and never complete it, and returns the code that ends it.
async fn upload(client: &mut BackupsClient<Channel>, parts: Vec<v1::BackupPartRequest>) -> Result<Code> {
    let message = |part| v1::UploadBackupRequest {
        part: Some(part),
        ..Default::default()
    };
    let work = async {
        let mut responses = client
            .upload(futures::stream::iter(parts.into_iter().map(message)))
            .await?
            .into_inner();
        while responses.message().await?.is_some() {}
        Ok::<(), Status>(())
    };
    Ok(tokio::time::timeout(TIMEOUT, work)
        .await?
        .map_or_else(|status| status.code(), |()| Code::Ok))
}

async fn download(client: &mut BackupsClient<Channel>, part: v1::BackupPartRequest) -> Code {
    let first = async { client.download(part).await?.into_inner().message().await };
    first.await.map_or_else(|status| status.code(), |_| Code::Ok)
}

async fn wait_for_file(path: PathBuf) -> Result<()> {
    until("the hook has started", TIMEOUT, || async {
        Ok(path.exists().then_some(()))
    })
    .await
}

/// Takes and restores an encrypted backup, while agents with and without its task try to transfer it.
async fn check_backups(cluster: &Cluster, cli: &Cli) -> Result<()> {
    let work = cluster.dir.path();
    let _host = cluster.agent("host-a", "a")?;
    let mut own = backups(cluster, &cluster.issue(pki::Kind::Agent, "host-a", &[])?).await?;
    let mut other = backups(cluster, &cluster.issue(pki::Kind::Agent, "host-b", &[])?).await?;
    cli.write(
        "db.toml",
        &SERVICE.replace("WORK_DIRECTORY", &work.display().to_string()),
    )?;
    cli.check("service apply db.toml --wait", 0, &[])?;
    fs::write(work.join("hold"), "")?;
    let started = cli.json("service backup create db")?;
    let name = started["name"].as_str().context("no name")?;
    wait_for_file(work.join("dumping")).await?;
    assert_eq!(
        upload(&mut other, vec![part(name, 0)]).await?,
        Code::PermissionDenied
    );
    assert_eq!(
        upload(&mut own, vec![part(name, 1)]).await?,
        Code::PermissionDenied
    );
    assert_eq!(
        upload(&mut own, vec![part(name, 0), part(name, 1)]).await?,
        Code::InvalidArgument
    );
    let escaping = name.replace("/db/", "/db/../other/");
    assert_eq!(
        upload(&mut own, vec![part(&escaping, 0)]).await?,
        Code::InvalidArgument
    );
    fs::remove_file(work.join("hold"))?;
    until("the backup is complete", TIMEOUT, || async {
        Ok(cli.check("service backup list db", 0, &[name]).ok())
    })
    .await?;

    assert_eq!(download(&mut own, part(name, 0)).await, Code::PermissionDenied);
    assert_eq!(
        download(&mut backups(cluster, cluster.admin()).await?, part(name, 0)).await,
        Code::Ok
    );
    fs::write(work.join("hold"), "")?;
    cli.check(&format!("service backup restore {name} --name copy"), 0, &[])?;
    until("the part is loaded", TIMEOUT, || async {
        Ok(has_marker(&fs::read(work.join("loaded"))?).then_some(()))
    })
    .await?;
    assert_eq!(download(&mut own, part(name, 0)).await, Code::Ok);
    assert_eq!(download(&mut other, part(name, 0)).await, Code::PermissionDenied);
    Ok(fs::remove_file(work.join("hold"))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_protected_and_access_control_survives_restores() -> Result<()> {
    let mut cluster = secure::start(1, &["snapshots.encrypt=true", "snapshots.exports_min=4"]).await?;
    let admin = cluster.admin().client(&cluster)?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    check_backups(&cluster, &cli).await?;
    let alice = cluster.user_with_role("alice", "viewer", "").await?;
    let token = cluster.token("deploy", "viewer", "").await?;
    admin.set_secret("default", "password", MARKER.into()).await?;
    snapshot(&cluster)?;
    for (path, content) in objects(&cluster)? {
        assert!(!has_marker(&content), "{}", path.display());
    }
    cli.check("restore --namespace default --as again", 0, &[])?;
    // Setting the current value adds no version, which shows that the copy can be decrypted.
    admin.set_secret("again", "password", MARKER.into()).await?;
    let secrets = [admin.secrets("default").await?, admin.secrets("again").await?];
    assert_eq!(
        secrets.map(|secrets| (secrets.len(), secrets[0].version)),
        [(1, 1); 2]
    );

    let dir = cluster.dir.path().to_owned();
    let keyring = cluster.keyring();
    let restore = format!(
        "restore --from {} --keyring {}",
        cluster.repository(),
        keyring.display()
    );
    let recover = format!("recover --from {}", cluster.nodes[0].data.display());
    for (name, line) in [("recovered", recover), ("restored", restore)] {
        cluster.stop(0).await?;
        cluster.nodes[0].data = dir.join(name);
        cli.check(&format!("{line} --data-dir {}", dir.join(name).display()), 0, &[])?;
        cluster.start_node(0)?;
        cluster.wait_ready(1).await?;
        for identity in [&alice, &token] {
            identity.cli(&cluster, 0)?.check("snapshot list", 0, &[])?;
        }
        assert_eq!(
            cluster.admin().client(&cluster)?.secrets("default").await?.len(),
            1,
            "{name}"
        );
    }
    Ok(())
}
