//! Backups of the data of services, with shell scripts as `dump` and `load` hooks.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, until};
use holdfast_client::{Client, Options, v1};

const TIMEOUT: Duration = Duration::from_secs(60);
const SHARDS: usize = 4;

/// The hooks share the directory `$WORK` with the test. A dump records that it has started and how many are
/// running, and waits while the file `hold` exists. Shard 0 is larger than one chunk.
const SERVICE: &str = r#"
name = "db"
backup = { keep = 2 }
[environment]
WORK = "WORK_DIRECTORY"
[components.db]
shards = 4
instances = 1
command = ["sleep", "600"]
ports = { db = 0 }
volume = {}
update = { bake = "1ms" }
listeners = [{ tcp = "127.0.0.1:15000" }]
[components.db.hooks]
dump = '''
set -e
cd "$WORK"
if [ -e fail ] && [ "$HOLDFAST_SHARD" = 3 ]; then echo "out of paper"; exit 1; fi
touch "running/$HOLDFAST_SHARD"
ls running | wc -l >> started
while [ -e hold ]; do sleep 0.05; done
cp "data/$HOLDFAST_SHARD" "$HOLDFAST_BACKUP_FILE"
rm "running/$HOLDFAST_SHARD"
'''
load = 'cp "$HOLDFAST_BACKUP_FILE" "$WORK/loaded/$HOLDFAST_SERVICE-$HOLDFAST_SHARD"'
"#;

struct Fixture {
    cli: Cli,
    work: PathBuf,
    _host: Daemon,
    cluster: Cluster,
}

impl Fixture {
    async fn start(controllers: u16) -> Result<Fixture> {
        let cluster = Cluster::start(controllers, 1).await?;
        let _host = Daemon::agent(&cluster, "host-a", "a")?;
        let work = cluster.dir.path().join("work");
        for directory in ["running", "data", "loaded"] {
            fs::create_dir_all(work.join(directory))?;
        }
        for (shard, bytes) in [9 << 20, 0, 100, 1000].into_iter().enumerate() {
            fs::write(
                work.join(format!("data/{shard}")),
                e2e::load::random_bytes(7, bytes),
            )?;
        }
        let cli = Cli::new(&cluster.endpoints().join(","))?;
        let service = SERVICE.replace("WORK_DIRECTORY", &work.display().to_string());
        cli.write("db.toml", &service)?;
        cli.write("three.toml", &service.replace("shards = 4", "shards = 3"))?;
        cli.check("service apply db.toml --wait", 0, &[])?;
        let fixture = Fixture {
            cli,
            work,
            _host,
            cluster,
        };
        fixture.delete_first_backup().await?;
        Ok(fixture)
    }

    /// Waits for the backup that a new service gets by itself, and removes its traces.
    async fn delete_first_backup(&self) -> Result<()> {
        let is_covered =
            || async { Ok((self.cli.json("service describe db")?["coverage"]["gap"] == "").then_some(())) };
        until("the first backup is complete", TIMEOUT, is_covered).await?;
        let list = self.cli.json("service backup list db")?;
        let mut backups = list["backups"].as_array().context("no backups")?.iter();
        let first = backups
            .find(|backup| backup["is_own"] == true)
            .context("no backup")?;
        let name = first["name"].as_str().context("no name")?;
        self.cli
            .check(&format!("service backup delete {name} --yes"), 0, &[])?;
        Ok(fs::write(self.work.join("started"), "")?)
    }

    /// Takes a backup, or joins the one in progress, and returns its name.
    fn backup(&self, flags: &str) -> Result<String> {
        let backup = self.cli.json(&format!("service backup create db{flags}"))?;
        Ok(backup["name"].as_str().context("no name")?.to_owned())
    }

    fn list(&self) -> Result<Vec<String>> {
        let list = self.cli.json("service backup list")?;
        let backups = list["backups"].as_array().context("no backups")?.iter();
        Ok(backups
            .filter_map(|backup| Some(backup["name"].as_str()?.to_owned()))
            .collect())
    }

    /// For each dump that has started, the number that were running then.
    fn started(&self) -> Result<Vec<usize>> {
        let text = fs::read_to_string(self.work.join("started"))?;
        Ok(text
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?)
    }

    /// The files of the backups whose id is that of `backup`.
    fn objects(&self, backup: &str) -> Result<Vec<PathBuf>> {
        let root = self.cluster.repository().replace("file://", "");
        let mut files = Vec::new();
        list_files(Path::new(&root), &mut files)?;
        let id = backup.rsplit('/').next().unwrap_or_default();
        files.retain(|file| {
            file.parent()
                .is_some_and(|parent| parent.iter().any(|name| name == id))
        });
        Ok(files)
    }

    async fn wait_purged(&self, backup: &str) -> Result<()> {
        let is_purged = || async { Ok(self.objects(backup)?.is_empty().then_some(())) };
        until("the backup's data is deleted", TIMEOUT, is_purged).await
    }

    fn restore(&self, backup: &str, name: &str, flags: &str) -> Result<()> {
        let line = format!("service backup restore {backup} --name {name} --wait{flags}");
        self.cli.check(&line, 0, &["was restored"])?;
        for shard in 0..SHARDS {
            let loaded = fs::read(self.work.join(format!("loaded/{name}-{shard}")))?;
            ensure!(
                loaded == fs::read(self.work.join(format!("data/{shard}")))?,
                "shard {shard} differs"
            );
        }
        Ok(())
    }
}

fn list_files(directory: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            list_files(&path, files)?
        } else {
            files.push(path)
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_respects_the_limit_and_survives_a_controller() -> Result<()> {
    let mut fixture = Fixture::start(3).await?;
    fixture.cli.check("snapshot limits --concurrency 1", 0, &[])?;
    fixture.backup(" --wait")?;
    ensure!(fixture.started()? == [1; SHARDS], "{:?}", fixture.started()?);

    fixture.cli.check("snapshot limits --concurrency 3", 0, &[])?;
    fs::write(fixture.work.join("hold"), "")?;
    let backup = fixture.backup("")?;
    let is_full = || async { Ok((fixture.started()?.len() >= SHARDS + 3).then_some(())) };
    until("each controller has granted a permit", TIMEOUT, is_full).await?;
    ensure!(fixture.backup("")? == backup);
    fixture.cli.check(
        &format!("service backup delete {backup} --yes"),
        1,
        &["is in progress"],
    )?;
    fixture.cluster.kill(0)?;
    fs::remove_file(fixture.work.join("hold"))?;
    let is_listed = || async { Ok(fixture.list()?.contains(&backup).then_some(())) };
    until("the backup is complete", TIMEOUT, is_listed).await?;
    ensure!(fixture.started()?.len() == 2 * SHARDS, "a hook ran twice");
    fixture.restore(&backup, "copy", " --port-offset 4")
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_complete_backups_and_those_of_earlier_services() -> Result<()> {
    let fixture = Fixture::start(1).await?;
    let cli = &fixture.cli;
    let first = fixture.backup(" --wait")?;
    let second = fixture.backup(" --wait")?;
    fs::write(fixture.work.join("fail"), "")?;
    let failed = fixture.backup("")?;
    cli.check("service backup create db --wait", 1, &["out of paper"])?;
    ensure!(fixture.list()? == [first.clone(), second.clone()]);
    fs::remove_file(fixture.work.join("fail"))?;
    let third = fixture.backup(" --wait")?;
    ensure!(fixture.list()? == [second.clone(), third.clone()]);
    fixture.wait_purged(&first).await?;
    fixture.wait_purged(&failed).await?;

    cli.check("service delete db --yes --wait", 0, &[])?;
    fixture.restore(&second, "db", "")?;
    fixture.delete_first_backup().await?;
    let fourth = fixture.backup(" --wait")?;
    cli.check(&format!("service backup delete {second} --yes"), 0, &["deleted"])?;
    let left = fixture.list()?;
    ensure!(
        left.len() == 2 && left.contains(&third) && left.contains(&fourth),
        "{left:?}"
    );
    fixture.wait_purged(&second).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_rejects_conflicts_and_corrupt_parts() -> Result<()> {
    let fixture = Fixture::start(1).await?;
    let cli = &fixture.cli;
    let backup = fixture.backup(" --wait")?;
    let restore = format!("service backup restore {backup} --name");
    cli.check(&format!("{restore} db"), 1, &["already exists"])?;
    cli.check(
        &format!("{restore} copy --port-offset 3"),
        1,
        &["listens on 127.0.0.1:15003"],
    )?;
    cli.check(
        &format!("{restore} copy --file three.toml"),
        1,
        &["has 3 shards, but the backup has 4"],
    )?;
    let declared = format!("name = \"copy\"\nrestore_from = \"{backup}\"");
    let declared = SERVICE.replace("name = \"db\"", &declared);
    cli.write("declared.toml", &declared.replace("shards = 4", "shards = 3"))?;
    cli.check(
        "service apply declared.toml",
        1,
        &["has 3 shards, but the backup has 4"],
    )?;
    cli.check(
        "service backup restore default/db/.. --name copy",
        1,
        &["a backup ID has the form"],
    )?;

    // The controllers check that too, for callers of the API.
    let client = Client::new(fixture.cluster.endpoints(), Options::default())?;
    let request = v1::BackupPartRequest {
        backup: backup.clone(),
        component: "db".to_owned(),
        shards: 3,
        ..Default::default()
    };
    let download = async { client.download_backup_part(request).await?.next().await };
    let refusal = download.await.err().context("the part was sent")?;
    ensure!(refusal.to_string().contains("has 4 shards of db"), "{refusal}");

    let objects = fixture.objects(&backup)?;
    let chunk = objects
        .iter()
        .find(|file| file.to_string_lossy().contains("chunks/db.2."));
    fs::write(chunk.context("no chunk of shard 2")?, [0; 100])?;
    cli.check(&format!("{restore} copy --no-listeners"), 0, &[])?;
    let is_shown = || async {
        Ok(cli
            .json("service topology copy")?
            .to_string()
            .contains("checksum mismatch")
            .then_some(()))
    };
    until("the corruption is reported", TIMEOUT, is_shown).await?;
    ensure!(!fixture.work.join("loaded/copy-2").exists());
    cli.check(
        &format!("service backup delete {backup} --yes"),
        1,
        &["is being restored"],
    )?;
    Ok(())
}
