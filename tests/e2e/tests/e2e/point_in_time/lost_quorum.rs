//! A partition without a quorum stops the snapshots, the archive and the restores of its own namespaces only.

use serde_json::{Value, json};

use super::*;

/// The names of empty namespaces in partition 1, which loses its quorum, and in partition 2.
struct Names {
    lost: Vec<String>,
    healthy: Vec<String>,
}

/// Starts four controllers. Partition 1 has replicas on nodes 2 to 4, and the others on nodes 1 to 3.
async fn start_uneven() -> Result<(Cluster, Cli, Names)> {
    let mut cluster = start(3, 2).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.json("partition freeze")?;
    cluster.add_node()?;
    cluster.wait_admitted(4).await?;
    cli.json("partition move 1 --from 1 --to 4")?;
    for number in 0..24 {
        cli.json(&format!("namespace create team-{number}"))?;
    }
    let of = |partition: u32| -> Result<Vec<String>> {
        let listed = cli.json(&format!("partition list {partition}"))?;
        let mut names: Vec<String> = serde_json::from_value(listed["partitions"][0]["namespaces"].clone())?;
        names.retain(|name| name != "default");
        Ok(names)
    };
    let names = Names {
        lost: of(1)?,
        healthy: of(2)?,
    };
    Ok((cluster, cli, names))
}

/// Waits for a set that is newer than `after` and lacks exactly these partitions, and returns its id.
async fn next_set(cli: &Cli, after: u64, missing: Value) -> Result<u64> {
    until("a set is published", TIMEOUT, || async {
        let listed = cli.json("snapshot list")?;
        let mut sets = listed["sets"].as_array().context("no sets")?.iter().rev();
        let set = sets.find(|set| set["missing_partitions"] == missing);
        Ok(set.and_then(|set| set["id"].as_u64()).filter(|id| *id > after))
    })
    .await
}

/// Returns a time after all earlier writes to which a namespace can be restored.
async fn mark_namespace(cli: &Cli, name: &str) -> Result<String> {
    let start_ms = now_ms(cli)?;
    until("the namespace's present can be restored", TIMEOUT, || async {
        let planned = cli.json(&format!("restore -n {name} --as unused --to latest --dry-run"))?;
        let until_ms = planned["restored_to_ms"].as_u64();
        Ok(until_ms.filter(|until_ms| *until_ms > start_ms).map(format_time))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn other_partitions_are_snapshotted_archived_and_restored_through_an_outage_and_a_recovery()
-> Result<()> {
    let (mut cluster, cli, names) = start_uneven().await?;
    let lost = &names.lost[0];
    let (healthy, copies) = names.healthy.split_first().context("no namespace")?;
    let mut copies = copies.iter();
    let mut restore = async |cluster: &Cluster, name: &str, options: &str| {
        let copy = copies.next().context("too few namespaces")?;
        cli.json(&format!("restore -n {name} --as {copy} {options}"))?;
        keys(cluster, copy).await
    };
    mark(&cli).await?;
    put(&cluster, lost, "old").await?;
    put(&cluster, healthy, "a").await?;
    let before_outage = mark(&cli).await?;
    let complete = next_set(&cli, 0, json!([])).await?;
    cluster.kill(2)?;
    cluster.kill(3)?;

    let revision = put(&cluster, healthy, "b").await?;
    let in_outage = mark_namespace(&cli, healthy).await?;
    put(&cluster, healthy, "c").await?;
    cli.check(
        "snapshot create --wait",
        1,
        &["1: partition has no quorum", "partial set"],
    )?;
    let partial = next_set(&cli, complete, json!([1])).await?;
    cli.check("snapshot list", 0, &["partial: lacks partition 1"])?;
    assert_eq!(restore(&cluster, healthy, "--set latest").await?, "a b c");
    assert_eq!(
        restore(&cluster, healthy, &format!("--to {in_outage}")).await?,
        "a b"
    );
    assert_eq!(
        restore(&cluster, healthy, &format!("--to-revision {revision}")).await?,
        "a b"
    );
    assert_eq!(restore(&cluster, lost, "--to latest").await?, "old");

    let of_cluster = format!("restore --from {} --dry-run", cluster.repository());
    cli.check(
        &format!("{of_cluster} --set latest"),
        0,
        &["skipped: ", "lacks partition 1"],
    )?;
    cli.check(
        &format!("{of_cluster} --set {partial}"),
        1,
        &["lacks partition 1"],
    )?;
    cli.check(
        &format!("{of_cluster} --to {in_outage}"),
        1,
        &["the nearest that can"],
    )?;
    cli.check(
        &format!("restore -n {lost} --as unused --set {partial}"),
        1,
        &["lacks partition 1"],
    )?;
    let latest = cli.json("snapshot show latest")?;
    assert_eq!(latest["missing_partitions"], json!([]));

    // The schedule's sets do not keep the recovery from committing.
    cli.json("snapshot schedule --interval 10s")?;
    let scheduled = next_set(&cli, partial, json!([1])).await?;
    cli.json("node remove 4 --destroyed --yes")?;
    cli.json("node remove 3 --destroyed --yes")?;
    cli.json("partition recover 1 --yes")?;
    cli.json("snapshot schedule --remove")?;
    put(&cluster, lost, "new").await?;
    next_set(&cli, scheduled, json!([])).await?;
    mark(&cli).await?;

    // Each end of an interval can be restored, although the new partition's log has no beginning.
    let intervals = intervals(&cli)?;
    assert!(intervals.len() >= 2, "{intervals:?}");
    let last = intervals.last().context("no interval")?;
    let new = restore_cluster(&cli, &cluster, &format!("--to {}", format_time(*last.end()))).await?;
    assert_eq!(keys(&new, lost).await?, "new old");
    assert!(
        restore(&cluster, lost, &format!("--to {}", format_time(*last.start())))
            .await?
            .contains("old")
    );
    assert_eq!(
        restore(&cluster, lost, &format!("--to {before_outage}")).await?,
        "old"
    );
    Ok(())
}
