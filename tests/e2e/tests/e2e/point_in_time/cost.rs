//! The requests that the log archive of an idle cluster makes.

use std::collections::BTreeSet;

use super::*;

const INTERVAL_MS: u64 = 1000;
/// Number of intervals over which requests are counted.
const INTERVALS: u64 = 6;

/// The requests of all controllers to the repository.
fn requests(cluster: &Cluster) -> Result<u64> {
    let of = |node: &e2e::cluster::Controller| -> Result<u64> {
        let (_, text) = e2e::http::get(&node.http, "/metrics")?;
        let mut values = text
            .lines()
            .filter_map(|line| line.strip_prefix("holdfast_repository_requests_total "));
        Ok(values.next().context("no counter")?.parse()?)
    };
    cluster.nodes.iter().map(of).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_archive_makes_one_write_per_interval_and_deletes_nothing() -> Result<()> {
    let interval = format!("snapshots.archive_interval_ms={INTERVAL_MS}");
    let cluster = Cluster::start_with(&[ARCHIVE[0], &interval], Vec::new(), 16).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    mark(&cli).await?;
    // A window may include an election, or the checks that follow the start.
    until("a window has only the marks", TIMEOUT, || async {
        let files: BTreeSet<PathBuf> = segments(&cluster)?.into_iter().collect();
        let start_ms = now_ms(&cli)?;
        let before = requests(&cluster)?;
        let end_ms = until("the window has passed", TIMEOUT, || async {
            Ok(Some(now_ms(&cli)?).filter(|time_ms| *time_ms >= start_ms + INTERVALS * INTERVAL_MS))
        })
        .await?;
        let made = requests(&cluster)? - before;
        let intervals = (end_ms - start_ms) / INTERVAL_MS;
        println!("{made} requests in {} ms", end_ms - start_ms);
        // A directory's marker is read before each write, because it may have been unmounted.
        ensure!(
            (1..=2 * (intervals + 1)).contains(&made),
            "{made} requests in {intervals} intervals"
        );
        ensure!(
            files == segments(&cluster)?.into_iter().collect(),
            "objects were added or deleted"
        );
        Ok(Some(()))
    })
    .await?;
    // The idle time can be restored, and so can the next write.
    let idle = mark(&cli).await?;
    put(&cluster, "default", "later").await?;
    for (name, time, expected) in [("idle", idle, ""), ("woken", mark(&cli).await?, "later")] {
        cli.json(&format!("restore -n default --as {name} --to {time}"))?;
        assert_eq!(keys(&cluster, name).await?, expected);
    }
    Ok(())
}
