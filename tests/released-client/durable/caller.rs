//! Calls of a new application, in a cluster and in the test kit.

use std::time::Duration;

use holdfast_client::{Client, Credentials, Options, ServiceName, v1};
use holdfast_entity::{Entities, Error, Result, TestKit};

use crate::shop::{self, Order, OrderRef, Purchase, Receipt, Stock, StockRef};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PERIOD: Duration = Duration::from_millis(50);
const DAY: Duration = Duration::from_secs(86_400);

fn shipped_after(delay: Duration) -> Purchase {
    Purchase {
        seconds: delay.as_secs(),
        ..Purchase::default()
    }
}

fn is_cancelled(result: std::result::Result<Receipt, Error>) -> bool {
    result.is_err_and(|error| error.is_cancelled())
}

pub async fn call(service: &str) -> Result {
    let shop = Entities::from_env(service)?.with_timeout(TIMEOUT);
    results(&shop).await?;
    cancellation(&shop).await?;
    through_a_controller(&service.parse()?).await
}

async fn results(shop: &Entities) -> Result {
    let named = shop.with_request_id("first");
    let receipt = OrderRef::new(&named, "a").place(Purchase::default()).await?;
    assert_eq!(receipt.taken_before, 0);
    assert_eq!(shop.result::<Receipt>("order/a", "first").await?, receipt);
    assert_eq!(shop.try_result("order/a", "first").await?, Some(receipt));
    assert_eq!(StockRef::new(shop, "a").read_only().count(()).await, Ok(1));
    Ok(())
}

async fn cancellation(shop: &Entities) -> Result {
    let named = shop.with_request_id("second");
    named.send("order/b", "place", shipped_after(DAY)).await?;
    // Cancelling a message that has not started would only remove it.
    while StockRef::new(shop, "b").read_only().count(()).await? == 0 {
        tokio::time::sleep(POLL_PERIOD).await;
    }
    assert_eq!(shop.try_result::<Receipt>("order/b", "second").await, Ok(None));
    shop.cancel("order/b", "second").await?;
    assert!(is_cancelled(shop.result("order/b", "second").await));
    Ok(())
}

async fn through_a_controller(service: &ServiceName) -> Result {
    let endpoints = std::env::var("HOLDFAST_ENDPOINTS")?;
    let options = Options {
        timeout: TIMEOUT,
        ..Options::default()
    };
    let client = Client::with_credentials(endpoints.split(','), options, Credentials::from_env())?;
    let _: v1::EntityResult = client.entity_result(service, "order/a", "first").await?;
    assert!(client.slot_moves().await?.is_empty());
    assert!(!client.auto_partitioning().await?.enabled);
    assert!(client.capacity().await?.pending.is_empty());
    Ok(())
}

/// Runs the handlers without a cluster.
pub async fn test() -> Result {
    let kit = TestKit::new(shop::app());
    let receipt = OrderRef::new(&kit, "a").delegate(shipped_after(DAY)).await?;
    assert!(receipt.charge < receipt.ship);
    kit.deliver().await?;
    let sold = Stock {
        taken: 1,
        returned: 0,
        confirmed: 1,
    };
    assert_eq!(kit.state("stock/a-part")?, Some(sold));

    for id in ["kept", "cancelled"] {
        let named = kit.with_request_id(id);
        named.send("order/b", "place", shipped_after(DAY)).await?;
    }
    kit.cancel("order/b", "cancelled").await?;
    kit.deliver().await?;
    assert_eq!(kit.result::<Receipt>("order/b", "kept").await?.taken_before, 0);
    let order: Option<Order> = kit.state("order/b")?;
    assert_eq!(order.map(|order| order.shipped), Some(1));
    Ok(())
}
