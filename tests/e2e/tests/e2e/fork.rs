//! A reinstalled first host must not become a second cluster that accepts the first one's writes.

use std::time::Duration;

use anyhow::Result;
use e2e::cli::Cli;
use e2e::{Cluster, http, until};
use testkit::launch;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn second_init_at_a_members_address_refuses_clients_and_can_rejoin() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster
        .retrying_client(1)
        .await?
        .put("before", "yes", None)
        .await?;
    cluster.kill(0)?;
    let data = cluster.nodes[0].data.clone();
    std::fs::remove_dir_all(&data)?;
    cluster.start_node(0)?;
    assert_eq!(cluster.wait_exit(0, TIMEOUT).await?, Some(1));
    assert!(
        cluster
            .log(0)?
            .contains("also after it was reinstalled, set cluster.join")
    );

    launch::init(&e2e::cluster::binary()?, &data, 1)?;
    cluster.start_node(0)?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    until("the node is called by its old peers", TIMEOUT, || async {
        let (status, text) = http::get(&cluster.nodes[0].http, "/readyz")?;
        Ok((status == 503 && text.contains("takes this address for its node 1")).then_some(()))
    })
    .await?;
    cli.check("--timeout 1s status", 3, &["refuses clients", "--join"])?;

    // After a restart, not even the first request is served.
    cluster.kill(0)?;
    cluster.start_node(0)?;
    let refusal = until("the node responds", TIMEOUT, || async {
        let put = cluster.client(0).await?.put("forked", "yes", None).await;
        let text = put
            .expect_err("the second cluster has accepted a write")
            .to_string();
        Ok(text.contains("refuses clients").then_some(text))
    });
    assert!(refusal.await?.contains("move its data directory aside"));

    cluster.kill(0)?;
    std::fs::rename(&data, cluster.dir.path().join("aside"))?;
    let join = ["--join".to_owned(), cluster.nodes[1].peer.clone()];
    cluster.nodes[0].extra_args.extend(join);
    cluster.start_node(0)?;
    cluster.wait_admitted(4).await?;
    let found = cluster.retrying_client(0).await?.get("before", None).await?;
    assert_eq!(found.count(), 1);
    Ok(())
}
