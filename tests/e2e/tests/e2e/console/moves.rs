//! The pages and actions for splits, merges and the log archive.

use anyhow::Result;
use e2e::Cluster;

use super::browser::Browser;
use super::wait_for_page;

const MOVES: &str = "/console/cluster/moves";

#[tokio::test]
async fn a_partition_is_split_and_the_present_becomes_restorable() -> Result<()> {
    let settings = [
        "console.allow_actions=true",
        "snapshots.archive=true",
        "snapshots.archive_interval_ms=500",
    ];
    let cluster = Cluster::start_with(&settings, Vec::new(), 1).await?;
    let browser = Browser::new(&cluster, 0);
    let split = format!("{MOVES}/split?partition=1");
    browser
        .get(&split)?
        .check(200, &["holdfast partition split 1 --no-wait"])?;
    browser.submit(&split, "")?.check(303, &[])?;
    wait_for_page(
        &browser,
        MOVES,
        &["split partition 1", ">done<", "merges are off"],
    )
    .await?;
    let late = browser.submit(&format!("{MOVES}/cancel?id=1"), "")?.text()?;
    assert!(late.contains("is done"), "{late}");

    for invalid in [
        "split",
        "merge?partition=1&into=x",
        "namespace?name=",
        "auto?setting=x",
    ] {
        browser
            .submit(&format!("{MOVES}/{invalid}"), "")?
            .check(400, &["Invalid request"])?;
    }
    browser
        .submit(&format!("{MOVES}/auto?setting=on"), "")?
        .check(303, &[])?;
    browser
        .get(MOVES)?
        .check(200, &["merges are on", "/console/cluster/partitions/2"])?;
    wait_for_page(&browser, "/console/snapshots", &["holdfast restore --to TIME"]).await?;
    Ok(())
}
