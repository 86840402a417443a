//! The Rust examples of entities as plain processes, called through the typed SDK.

use std::time::Duration;

use anyhow::Result;
use e2e::{Cluster, until};
use futures::future::try_join_all;
use holdfast_client::{Client, Options, ServiceName};
use holdfast_entity::{Entities, ErrorKind};
use serde_json::json;
use tokio::process::{Child, Command};

const TIMEOUT: Duration = Duration::from_secs(60);
const ACCOUNTS: u64 = 8;

fn start_member(cluster: &Cluster, program: &str) -> Result<Child> {
    Ok(Command::new(e2e::cluster::binary()?.with_file_name(program))
        .env("HOLDFAST_ENDPOINTS", cluster.endpoints().join(","))
        .env("HOLDFAST_SERVICE", "app")
        .stdout(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()?)
}

async fn application() -> Result<(Cluster, Entities)> {
    let cluster = Cluster::start(1, 1).await?;
    let file = cluster.dir.path().join("app.toml");
    std::fs::write(&file, "name = \"app\"\nexternal = true\n[entities]\n")?;
    cluster.holdfast(0, &["service", "apply", &file.display().to_string()])?;
    let client = Client::new(cluster.endpoints(), Options::default())?;
    let entities = Entities::new(&client, &ServiceName::new("default", "app"));
    Ok((cluster, entities.with_timeout(TIMEOUT)))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_counter_keeps_its_state_across_a_graceful_stop() -> Result<()> {
    let (cluster, counters) = application().await?;
    for expected in [2, 4] {
        let mut member = start_member(&cluster, "example-counter")?;
        assert_eq!(counters.call("counter/a", "add", 2).await, Ok(expected));
        assert_eq!(counters.read_stale("counter/a", "get", ()).await, Ok(expected));
        let pid = member.id().expect("it is running").to_string();
        Command::new("kill").arg(pid).status().await?;
        assert!(tokio::time::timeout(TIMEOUT, member.wait()).await??.success());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bank_loses_no_transfer_when_its_member_is_killed() -> Result<()> {
    let (cluster, bank) = application().await?;
    let mut first = start_member(&cluster, "example-bank")?;
    let accounts: Vec<String> = (0..ACCOUNTS).map(|id| format!("account/{id}")).collect();
    try_join_all(
        accounts
            .iter()
            .map(|account| bank.call::<u64>(account, "deposit", 10)),
    )
    .await?;
    let transfer = json!({"to": "savings", "amount": 5});
    let transfers = || {
        try_join_all(
            accounts
                .iter()
                .map(|account| bank.call::<u64>(account, "transfer", &transfer)),
        )
    };

    assert_eq!(transfers().await?, [5; ACCOUNTS as usize]);
    first.kill().await?;
    let _second = start_member(&cluster, "example-bank")?;
    assert_eq!(transfers().await?, [0; ACCOUNTS as usize]);
    assert_eq!(
        transfers().await.map_err(|error| error.kind),
        Err(ErrorKind::Rejected)
    );

    let balance = until("the transfers arrive", TIMEOUT, || async {
        let balance: u64 = bank.read("account/savings", "balance", ()).await?;
        Ok((balance >= 10 * ACCOUNTS).then_some(balance))
    });
    assert_eq!(balance.await?, 10 * ACCOUNTS);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_ships_only_if_it_is_approved_in_time() -> Result<()> {
    let (cluster, shop) = application().await?;
    let mut first = start_member(&cluster, "example-order")?;
    for (order, deadline) in [
        ("approved", 3600),
        ("declined", 3600),
        ("cancelled", 3600),
        ("forgotten", 1),
    ] {
        let purchase = json!({"item": "tea", "card": "valid", "deadline": deadline});
        shop.with_request_id("r")
            .send(&format!("order/{order}"), "place", purchase)
            .await?;
    }
    shop.signal("order/declined", "", "approval", false).await?;
    for order in ["order/approved", "order/cancelled"] {
        let progress = until("it waits", TIMEOUT, || async {
            Ok(shop.progress::<String>(order, "r").await?)
        });
        assert_eq!(progress.await?, "awaiting approval");
    }
    first.kill().await?;
    shop.signal("order/approved", "r", "approval", true).await?;
    shop.cancel("order/cancelled", "r").await?;
    let _second = start_member(&cluster, "example-order")?;
    for (order, expected) in [
        ("approved", "shipped"),
        ("declined", "undone: not approved"),
        ("cancelled", "undone: the request was cancelled"),
        ("forgotten", "undone: no signal arrived in time"),
    ] {
        assert_eq!(
            shop.result::<String>(&format!("order/{order}"), "r").await?,
            expected
        );
    }
    let late = shop.signal("order/forgotten", "r", "approval", true).await;
    assert_eq!(late.map_err(|error| error.kind), Err(ErrorKind::Invalid));
    let stock = cluster.holdfast(0, &["entity", "get", "app", "stock/tea"])?;
    assert!(stock.contains(r#"{"count":9}"#), "{stock}");
    Ok(())
}
