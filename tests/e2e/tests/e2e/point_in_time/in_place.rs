//! Restores a namespace under its own name while clients use it and its neighbour.

use etcd_client::WatchOptions;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn namespace_returns_to_a_time_and_its_watchers_must_list_again() -> Result<()> {
    let cluster = start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.check("namespace create team-a --quota 1GiB", 0, &[])?;
    cli.check("snapshot create --wait", 0, &[])?;
    put(&cluster, "team-a", "kept").await?;
    let time = mark(&cli).await?;
    let mut tenant = connect_kv(cluster.endpoints(), "team-a", Options::default()).await?;
    retry(async || tenant.delete("kept", None).await).await?;
    let last = put(&cluster, "team-a", "later").await?;
    put(&cluster, "default", "neighbour").await?;
    let from_now = WatchOptions::new().with_all_keys().with_start_revision(last);
    let mut watch = tenant.watch("", Some(from_now)).await?;
    while watch
        .message()
        .await?
        .context("the watch ended")?
        .events()
        .is_empty()
    {}

    let restore = "restore --namespace team-a --in-place";
    cli.check(restore, 2, &["--to"])?;
    cli.check(&format!("{restore} --to 2001-01-01T00:00"), 1, &[])?;
    ensure!(keys(&cluster, "team-a").await? == "later");
    let undo = format!("{restore} --to-revision {last}");
    cli.check(&format!("{restore} --to {time}"), 0, &[&undo])?;
    ensure!(keys(&cluster, "team-a").await? == "kept");
    ensure!(keys(&cluster, "default").await? == "neighbour");
    let ended = watch
        .message()
        .await?
        .context("the watch ended without a reason")?;
    ensure!(ended.canceled() && ended.compact_revision() > last, "{ended:?}");
    ensure!(put(&cluster, "team-a", "next").await? == ended.compact_revision() + 1);

    mark(&cli).await?;
    cli.check(&undo, 0, &[])?;
    ensure!(keys(&cluster, "team-a").await? == "later");
    cli.check("namespace list", 0, &["1.0 GiB"])?;

    cli.check(&format!("{restore} --set latest"), 2, &["--yes"])?;
    cli.check("namespace delete team-a --yes", 0, &[])?;
    cli.check("namespace create team-a", 0, &[])?;
    cli.check(&format!("{restore} --to {time}"), 1, &["has since been deleted"])?;
    ensure!(keys(&cluster, "team-a").await?.is_empty());
    cluster.assert_replicas_equal().await
}
