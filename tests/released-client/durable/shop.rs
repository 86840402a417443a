//! The entity types: orders, and the stock of each.
//!
//! An effect outside Holdfast is a line in the file `SHOP_EFFECTS`. Faults happen only while `SHOP_FAULTS` is set.

use std::io::Write;
use std::time::Duration;

use holdfast_entity::{App, Context, Result, interface};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Stock {
    pub taken: u64,
    pub returned: u64,
    pub confirmed: u64,
}

impl Stock {
    async fn take(&mut self, _: &mut Context, count: u64) -> Result<u64> {
        self.taken += count;
        Ok(self.taken)
    }

    async fn put_back(&mut self, _: &mut Context, count: u64) -> Result {
        self.returned += count;
        Ok(())
    }

    async fn confirm(&mut self, _: &mut Context, count: u64) -> Result {
        self.confirmed += count;
        Ok(())
    }

    async fn count(&mut self, _: &mut Context, _: ()) -> Result<u64> {
        Ok(self.taken)
    }
}

interface! {
    pub struct StockRef for Stock = "stock" {
        fn take(u64) -> u64;
        fn put_back(u64) -> ();
        fn confirm(u64) -> ();
        fn count(()) -> u64;
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Purchase {
    /// The time between the payment and the shipment.
    pub seconds: u64,
    /// `flaky`: the first charge fails. `fail`: the handler fails after its sleep. `hang`: the shipment never returns.
    pub fault: String,
}

impl Purchase {
    fn has_fault(&self, fault: &str) -> bool {
        self.fault == fault && std::env::var_os("SHOP_FAULTS").is_some()
    }
}

/// The line numbers of an order's effects, and what it has read from its stock before it took any.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Receipt {
    pub taken_before: u64,
    pub charge: usize,
    pub label: usize,
    pub ship: usize,
}

/// Appends an effect with its idempotency key, and returns its line number.
fn record(key: &str, effect: &str) -> Result<usize> {
    let path = std::env::var("SHOP_EFFECTS")?;
    let mut file = std::fs::File::options().create(true).append(true).open(&path)?;
    file.write_all(format!("{key} {effect}\n").as_bytes())?;
    Ok(std::fs::read_to_string(&path)?.lines().count())
}

async fn charge(key: &str, purchase: &Purchase) -> Result<usize> {
    let effects = std::fs::read_to_string(std::env::var("SHOP_EFFECTS")?).unwrap_or_default();
    if purchase.has_fault("flaky") && !effects.contains(&format!("{key} timeout\n")) {
        record(key, "timeout")?;
        return Err("the bank has timed out".into());
    }
    record(key, "charge")
}

async fn ship(key: &str, purchase: &Purchase) -> Result<usize> {
    if purchase.has_fault("hang") {
        record(key, "hang")?;
        std::future::pending::<()>().await;
    }
    record(key, "ship")
}

#[derive(Default, Serialize, Deserialize)]
pub struct Order {
    pub shipped: u64,
}

impl Order {
    async fn place(&mut self, ctx: &mut Context, purchase: Purchase) -> Result<Receipt> {
        let key = format!("{} {}", ctx.entity(), ctx.request_id());
        let stock = StockRef::new(&*ctx, ctx.id());
        let taken_before = stock.clone().read_only().count(()).await?;
        stock.take(1).await?;
        let (charge, label) = tokio::try_join!(
            ctx.run("charge", || charge(&key, &purchase)),
            ctx.run("label", || async { record(&key, "label") }),
        )?;
        match ctx.sleep(Duration::from_secs(purchase.seconds)).await {
            Err(error) if error.is_cancelled() => {
                ctx.run("refund", || async { record(&key, "refund") }).await?;
                stock.put_back(1).await?;
                return Err(error.into());
            }
            slept => slept?,
        }
        if purchase.has_fault("fail") {
            return Err("the warehouse is closed".into());
        }
        let ship = ctx.run("ship", || ship(&key, &purchase)).await?;
        ctx.send(&format!("stock/{}", ctx.id()), "confirm", 1)?;
        self.shipped += 1;
        Ok(Receipt {
            taken_before,
            charge,
            label,
            ship,
        })
    }

    /// The same steps in a handler that is not durable.
    async fn place_plain(&mut self, ctx: &mut Context, purchase: Purchase) -> Result<Receipt> {
        self.place(ctx, purchase).await
    }

    /// Waits for the order `ID-part`.
    async fn delegate(&mut self, ctx: &mut Context, purchase: Purchase) -> Result<Receipt> {
        let part = OrderRef::new(&*ctx, &format!("{}-part", ctx.id()));
        Ok(part.place(purchase).await?)
    }
}

interface! {
    pub struct OrderRef for Order = "order" {
        fn place(Purchase) -> Receipt;
        fn place_plain(Purchase) -> Receipt;
        fn delegate(Purchase) -> Receipt;
    }
}

pub fn app() -> App {
    let order = OrderRef::entity_type().durable("place").durable("delegate");
    App::new().entity(order).entity(StockRef::entity_type())
}
