//! Orders that reserve stock, charge a card and wait for an approval, and are undone if anything fails.

use std::time::Duration;

use holdfast_entity::{App, Context, EntityType, Result, reject};
use serde::{Deserialize, Serialize};

/// Stands for a payment provider, which charges once per idempotency key.
async fn charge(key: String, card: &str) -> Result<String> {
    if card == "expired" {
        return reject("the card was declined");
    }
    Ok(format!("payment-{key}"))
}

async fn refund(key: String, payment: &str) -> Result {
    println!("refunded {payment} under the key {key}");
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Stock {
    count: u32,
}

impl Default for Stock {
    fn default() -> Stock {
        Stock { count: 10 }
    }
}

impl Stock {
    async fn take(&mut self, _: &mut Context, (): ()) -> Result {
        if self.count == 0 {
            return reject("sold out");
        }
        self.count -= 1;
        Ok(())
    }

    async fn put_back(&mut self, _: &mut Context, (): ()) -> Result {
        self.count += 1;
        Ok(())
    }
}

#[derive(Deserialize)]
struct Purchase {
    item: String,
    card: String,
    /// Seconds in which someone must approve it.
    deadline: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Order {
    status: String,
}

impl Order {
    async fn place(&mut self, ctx: &mut Context, purchase: Purchase) -> Result<String> {
        let stock = format!("stock/{}", purchase.item);
        ctx.call::<()>(&stock, "take", ()).await?;
        let mut payment = None;
        let approval = async {
            payment = Some(ctx.step("charge").run(|key| charge(key, &purchase.card)).await?);
            ctx.set_progress("awaiting approval")?;
            if !ctx
                .wait_for("approval", Duration::from_secs(purchase.deadline))
                .await?
            {
                return reject("not approved");
            }
            Ok(())
        };
        self.status = "shipped".to_owned();
        if let Err(error) = approval.await {
            if let Some(payment) = &payment {
                ctx.step("refund")
                    .attempts(100)
                    .run(|key| refund(key, payment))
                    .await?;
            }
            ctx.call::<()>(&stock, "put_back", ()).await?;
            self.status = format!("undone: {error}");
        }
        Ok(self.status.clone())
    }
}

#[tokio::main]
async fn main() -> Result {
    let stock = EntityType::new("stock")
        .method("take", Stock::take)
        .method("put_back", Stock::put_back);
    let order = EntityType::new("order")
        .method("place", Order::place)
        .durable("place");
    Ok(App::new().entity(stock).entity(order).run().await?)
}
