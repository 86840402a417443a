//! Restores to a time or a revision from the log archive, on real processes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::load::{Load, assert_present};
use e2e::s3::{Bucket, Fault, SECRET};
use e2e::{Cluster, retry, secure, until};
use etcd_client::{DeleteOptions, GetOptions};
use holdfast_client::{Options, connect_kv};

use crate::snapshot_commands::backdate;

mod cost;
mod in_place;
mod lost_quorum;

const TIMEOUT: Duration = Duration::from_secs(120);
const ARCHIVE: [&str; 2] = ["snapshots.archive=true", "snapshots.archive_interval_ms=200"];

async fn start(nodes: u16, partitions: u32) -> Result<Cluster> {
    let mut cluster = Cluster::empty(None)?;
    cluster.settings.extend(ARCHIVE.map(str::to_owned));
    cluster.bootstrap(nodes, partitions).await
}

fn now_ms(cli: &Cli) -> Result<u64> {
    cli.json("status")?["time_ms"].as_u64().context("no time")
}

fn format_time(time_ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(time_ms as i64).expect("a time");
    time.format("%FT%T%.3f").to_string()
}

fn intervals(cli: &Cli) -> Result<Vec<std::ops::RangeInclusive<u64>>> {
    let listed = cli.json("snapshot list")?;
    let intervals = listed["restorable"]["intervals"]
        .as_array()
        .context("no intervals")?;
    let range =
        |interval: &serde_json::Value| Some(interval["from_ms"].as_u64()?..=interval["until_ms"].as_u64()?);
    Ok(intervals.iter().filter_map(range).collect())
}

/// Returns a restorable time that is after all earlier writes, and before all later ones.
async fn mark(cli: &Cli) -> Result<String> {
    let start_ms = now_ms(cli)?;
    until("the present can be restored", TIMEOUT, || async {
        let latest = intervals(cli)?.pop().filter(|latest| *latest.end() > start_ms);
        Ok(latest.map(|latest| format_time(*latest.end())))
    })
    .await
}

/// Returns the revision.
async fn put(cluster: &Cluster, namespace: &str, key: &str) -> Result<i64> {
    let mut keys = connect_kv(cluster.endpoints(), namespace, Options::default()).await?;
    let put = retry(async || keys.put(key, "value", None).await).await?;
    Ok(put.header().context("no header")?.revision())
}

/// The keys of a namespace, separated by spaces.
async fn keys(cluster: &Cluster, namespace: &str) -> Result<String> {
    let mut keys = connect_kv(cluster.endpoints(), namespace, Options::default()).await?;
    let found = retry(async || keys.get("", Some(GetOptions::new().with_all_keys())).await).await?;
    let names: Result<Vec<_>, _> = found.kvs().iter().map(|pair| pair.key_str()).collect();
    Ok(names?.join(" "))
}

/// Restores a cluster with these options, and starts its first controller.
async fn restore_cluster(cli: &Cli, from: &Cluster, options: &str) -> Result<Cluster> {
    let mut new = Cluster::empty(None)?;
    new.settings.extend(ARCHIVE.map(str::to_owned));
    let first = new.allocate_node();
    let data = new.nodes[first].data.display();
    cli.json(&format!(
        "restore --from {} {options} --data-dir {data}",
        from.repository()
    ))?;
    new.start_node(first)?;
    new.wait_ready(1).await?;
    Ok(new)
}

/// The files of the log archive.
fn segments(cluster: &Cluster) -> Result<Vec<PathBuf>> {
    fn walk(path: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
        for entry in std::fs::read_dir(path)? {
            match entry?.path() {
                path if path.is_dir() => walk(&path, found)?,
                path => found.push(path),
            }
        }
        Ok(())
    }
    let mut found = Vec::new();
    walk(
        Path::new(&cluster.repository().replace("file://", "")),
        &mut found,
    )?;
    found.retain(|path| path.components().any(|part| part.as_os_str() == "log"));
    Ok(found)
}

fn contains(path: &Path, text: &str) -> bool {
    std::fs::read(path).is_ok_and(|content| String::from_utf8_lossy(&content).contains(text))
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_and_cluster_are_restored_to_times_and_revisions_across_moves() -> Result<()> {
    let cluster = start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    let without_team = mark(&cli).await?;
    cli.json("namespace create team")?;
    let mut points = Vec::new();
    let steps = [
        ("a", "namespace move team"),
        ("b", "partition split 1"),
        ("c", "partition merge 2 --into 3"),
    ];
    for (key, command) in steps {
        let revision = put(&cluster, "team", key).await?;
        put(&cluster, "default", key).await?;
        points.push((mark(&cli).await?, revision));
        cli.json(command)?;
    }
    let mut team = connect_kv(cluster.endpoints(), "team", Options::default()).await?;
    retry(async || team.delete("", Some(DeleteOptions::new().with_all_keys())).await).await?;
    put(&cluster, "team", "d").await?;
    mark(&cli).await?;
    assert_eq!(intervals(&cli)?.len(), 1);

    for ((time, revision), expected) in points.iter().zip(["a", "a b", "a b c"]) {
        for (name, option) in [
            ("time", format!("--to {time}")),
            ("revision", format!("--to-revision {revision}")),
        ] {
            let name = format!("{name}-{revision}");
            let restored = cli.json(&format!("restore --namespace team --as {name} {option}"))?;
            assert_eq!(restored["revision"], *revision, "{option}");
            assert_eq!(keys(&cluster, &name).await?, expected, "{option}");
        }
    }
    for (options, text) in [
        (format!("--to {without_team}"), "namespace 'team' at"),
        ("--to 2001-01-01".to_owned(), "the nearest that can is 20"),
        ("--to 2999-01-01".to_owned(), "the nearest that can is 20"),
        (
            "--to-revision 999".to_owned(),
            "the nearest that can is revision 6",
        ),
    ] {
        cli.check(
            &format!("restore --namespace team --as refused {options}"),
            1,
            &[text],
        )?;
    }

    // The only set is older than the namespace.
    let dry_run = format!("restore --from {} --dry-run --to", cluster.repository());
    cli.check_output(
        &format!("{dry_run} {}", points[0].0),
        &["team, created after the set"],
    )?;
    assert!(
        !cli.check(&format!("{dry_run} {without_team}"), 0, &["default"])?
            .contains("team")
    );
    let before_team = format!("restore -n team --as refused --dry-run --to {without_team}");
    cli.check(&before_team, 1, &["namespace 'team' at"])?;

    let second = restore_cluster(&cli, &cluster, &format!("--to {}", points[1].0)).await?;
    assert_eq!(keys(&second, "team").await?, "a b");
    assert_eq!(keys(&second, "default").await?, "a b");
    // A restored cluster can move, archive and be restored in its turn.
    let second_cli = Cli::new(&second.nodes[0].client)?;
    mark(&second_cli).await?;
    second_cli.json("partition merge 2 --into 1")?;
    put(&second, "team", "e").await?;
    mark(&second_cli).await?;
    let third = restore_cluster(&cli, &second, "--to latest").await?;
    assert_eq!(keys(&third, "team").await?, "a b e");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_since_the_last_set_survive_a_failover_and_the_loss_of_the_cluster() -> Result<()> {
    let mut old = start(3, 2).await?;
    let cli = Cli::new(&old.nodes[0].client)?;
    mark(&cli).await?;
    let load = Load::start_light(old.endpoints(), 4);
    load.progress(200, TIMEOUT).await?;
    old.kill(2)?;
    load.progress(200, TIMEOUT).await?;
    let acknowledged = load.finish().await?;
    mark(&cli).await?;
    old.kill(0)?;
    old.kill(1)?;
    let plain = format!("restore --from {} --dry-run", old.repository());
    cli.check(&plain, 0, &["replayed through"])?;
    let new = restore_cluster(&cli, &old, "--to latest").await?;
    assert_present(&new.nodes[0].client, &acknowledged).await
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_rollbacks_never_reuse_a_revision_and_each_generation_can_be_restored() -> Result<()> {
    let cluster = start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    mark(&cli).await?;
    cli.json("namespace create team")?;
    let mut revisions = vec![put(&cluster, "team", "a").await?];
    for (key, source) in [("b", 0), ("c", 1), ("d", 1)] {
        cli.json("namespace delete team --yes")?;
        mark(&cli).await?;
        cli.json(&format!(
            "restore -n team --as team --to-revision {}",
            revisions[source]
        ))?;
        revisions.push(put(&cluster, "team", key).await?);
    }
    assert_eq!(keys(&cluster, "team").await?, "a b d");
    assert!(
        revisions.is_sorted_by(|earlier, later| earlier < later),
        "{revisions:?}"
    );
    cli.json(&format!(
        "restore -n team --as first --to-revision {}",
        revisions[1] - 1
    ))?;
    assert_eq!(keys(&cluster, "first").await?, "a");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn meta_leader_that_does_not_archive_is_reported_and_another_node_takes_the_set() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.json("partition freeze")?;
    cluster.settings.extend(ARCHIVE.map(str::to_owned));
    cluster.add_node()?;
    mark(&cli).await?;
    cli.check_output("status", &["snapshots.archive is off on node 1"])
}

#[tokio::test(flavor = "multi_thread")]
async fn archive_is_turned_on_one_controller_at_a_time_without_failing_the_health_check() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    // Partition 1 has no replica on the first controller that archives.
    cli.json("partition freeze")?;
    cluster.add_node()?;
    cluster.wait_admitted(4).await?;
    cli.json("partition move 1 --from 1 --to 4")?;
    for position in 0..4 {
        cluster.stop(position).await?;
        let settings = ARCHIVE.map(|setting| format!("--set={setting}"));
        cluster.nodes[position].extra_args.extend(settings);
        cluster.start_node(position)?;
        let expected: &[&str] = match position {
            0 => &["is off on node 2, 3, 4", "does not include 1 partitions yet"],
            _ => &[],
        };
        until("the cluster is healthy", TIMEOUT, || async {
            cli.check("status --check", 0, expected).map(Some)
        })
        .await?;
    }
    mark(&cli).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn clean_shutdown_archives_the_last_write() -> Result<()> {
    let mut old = start(1, 2).await?;
    let cli = Cli::new(&old.nodes[0].client)?;
    mark(&cli).await?;
    old.stop(0).await?;
    old.nodes[0]
        .extra_args
        .push("--set=snapshots.archive_interval_ms=600000".to_owned());
    old.start_node(0)?;
    old.wait_ready(1).await?;
    put(&old, "default", "last").await?;
    old.stop(0).await?;
    let new = restore_cluster(&cli, &old, "--to latest").await?;
    assert_eq!(keys(&new, "default").await?, "last");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_service_is_restored_to_a_time() -> Result<()> {
    let cluster = start(1, 1).await?;
    let _host = Daemon::agent(&cluster, "host-a", "a")?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    mark(&cli).await?;
    cli.write(
        "web.toml",
        "name = \"web\"\ncommand = [\"sleep\", \"612\"]\ninstances = 1\nupdate.bake = \"0ms\"\n",
    )?;
    cli.check("service apply web.toml --wait", 0, &[])?;
    let before = mark(&cli).await?;
    cli.check("service delete web --yes", 0, &[])?;
    let restore = "restore --namespace default/web --as default/again";
    cli.check(&format!("{restore} --to-revision 2"), 1, &["not to a revision"])?;
    cli.check(&format!("{restore} --to {before}"), 0, &["replayed through"])?;
    cli.check("service get again", 0, &["612"]).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_repository_blocks_no_write_and_leaves_a_gap() -> Result<()> {
    let bucket = Bucket::start().await?;
    let short = [
        "raft.log_entries=20",
        "raft.log_entries_kept=0",
        "snapshots.archive_backlog_bytes=1000",
    ];
    let settings = [&ARCHIVE[..], &short, &[bucket.setting()]].concat();
    let cluster = Cluster::start_with(&settings, bucket.env_vars(SECRET), 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    put(&cluster, "default", "before").await?;
    let before = mark(&cli).await?;
    bucket.proxy.set(Fault::ErrorResponse {
        percent: 100,
        status: 403,
        code: "AccessDenied",
    });
    let mut client = cluster.retrying_client(0).await?;
    let lags = || {
        Ok::<_, anyhow::Error>(
            cli.json("status")?["problems"]
                .to_string()
                .contains("log archive is behind"),
        )
    };
    let mut in_gap_ms = None;
    let mut writes = 0;
    while writes < 500 || !lags()? {
        for _ in 0..100 {
            client.put("during", vec![0; 1000], None).await?;
        }
        writes += 100;
        in_gap_ms.get_or_insert(now_ms(&cli)?);
    }
    bucket.proxy.set(Fault::None);
    let after = mark(&cli).await?;
    let in_gap = format_time(in_gap_ms.context("no time")?);
    cli.check(
        &format!("restore -n default --as gap --to {in_gap}"),
        1,
        &["the nearest that can are"],
    )?;
    for (name, time, expected) in [("early", before, "before"), ("late", after, "before during")] {
        cli.json(&format!("restore -n default --as {name} --to {time}"))?;
        assert_eq!(keys(&cluster, name).await?, expected);
    }
    let counts_gap = |node: &e2e::cluster::Controller| {
        let metrics = e2e::http::get(&node.http, "/metrics");
        metrics.is_ok_and(|(_, text)| !text.contains("holdfast_log_archive_gaps_total 0"))
    };
    assert!(cluster.nodes.iter().any(counts_gap));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn verification_and_retention_cover_the_archive() -> Result<()> {
    // With a shorter interval, a slow machine looks like a gap, and the controller takes sets that this test does not expect.
    let interval = "snapshots.archive_interval_ms=1000";
    let cluster = Cluster::start_single(&[ARCHIVE[0], interval, "snapshots.keep_last=1"], 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    mark(&cli).await?;
    put(&cluster, "default", "old-marker").await?;
    let old = mark(&cli).await?;
    cli.check("snapshot verify", 0, &["Segments of the log archive checked"])?;
    let mut files = segments(&cluster)?.into_iter();
    let segment = files
        .find(|path| contains(path, "old-marker"))
        .context("no segment has the key")?;
    let mut content = std::fs::read(&segment)?;
    *content.last_mut().context("empty")? ^= 1;
    std::fs::write(&segment, content)?;
    cli.check("snapshot verify", 1, &["corrupt"])?;
    let restore = format!("restore -n default --as copy --to {old}");
    cli.check(&restore, 1, &["cannot replay the log archive"])?;

    for key in ["lost-marker", "new"] {
        put(&cluster, "default", key).await?;
        mark(&cli).await?;
    }
    // The controller would answer the loss with a new set.
    cluster.signal(0, libc::SIGSTOP)?;
    for path in segments(&cluster)?
        .iter()
        .filter(|path| contains(path, "lost-marker"))
    {
        std::fs::remove_file(path)?;
    }
    let latest = format!("restore --from {} --to latest --dry-run", cluster.repository());
    cli.check(&latest, 0, &["skipped: "])?;
    cluster.signal(0, libc::SIGCONT)?;
    cli.json("snapshot create --wait")?;
    backdate(Path::new(&cluster.repository().replace("file://", "")))?;
    cli.json("snapshot prune")?;
    until("the segment is swept", TIMEOUT, || async {
        Ok((!segment.exists()).then_some(()))
    })
    .await?;
    let new = mark(&cli).await?;
    cli.check(&restore, 1, &["the nearest that can is"])?;
    cli.json(&format!("restore -n default --as copy --to {new}"))?;
    assert_eq!(keys(&cluster, "copy").await?, "lost-marker new old-marker");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_archive_hides_the_keys_and_needs_the_keyring() -> Result<()> {
    let cluster = secure::start(1, &[ARCHIVE[0], ARCHIVE[1], "snapshots.encrypt=true"]).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    mark(&cli).await?;
    cli.json("namespace create plaintext-marker")?;
    mark(&cli).await?;
    let files = segments(&cluster)?;
    ensure!(!files.is_empty());
    assert!(!files.iter().any(|path| contains(path, "plaintext-marker")));
    let data = cluster.dir.path().join("restored");
    let restore = format!(
        "restore --from {} --to latest --data-dir {}",
        cluster.repository(),
        data.display()
    );
    cli.check(&restore, 1, &["--keyring"])?;
    cli.json(&format!("{restore} --keyring {}", cluster.keyring().display()))?;
    cli.json("restore -n plaintext-marker --as copy --to latest")?;

    // Once a set has the new key, the present needs no other.
    let new_key = keyring::Keyring::generate_line();
    let replace = |text: String| {
        let next = cluster.dir.path().join("next-keyring");
        std::fs::write(&next, text).and_then(|()| std::fs::rename(next, cluster.keyring()))
    };
    replace(format!(
        "{new_key}\n{}",
        std::fs::read_to_string(cluster.keyring())?
    ))?;
    cli.json("snapshot create --wait")?;
    replace(new_key)?;
    mark(&cli).await?;
    cli.json("restore -n plaintext-marker --as rotated --to latest")
        .map(drop)
}
