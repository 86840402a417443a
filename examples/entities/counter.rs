//! The smallest application of entities: a durable counter for each ID.

use holdfast_entity::{App, Context, EntityType, Result};

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter {
    value: i64,
}

impl Counter {
    async fn add(&mut self, _: &mut Context, amount: i64) -> Result<i64> {
        self.value = self.value.saturating_add(amount);
        Ok(self.value)
    }

    async fn get(&mut self, _: &mut Context, _: ()) -> Result<i64> {
        Ok(self.value)
    }
}

#[tokio::main]
async fn main() -> Result {
    let counter = EntityType::new("counter").method("add", Counter::add);
    Ok(App::new()
        .entity(counter.method("get", Counter::get))
        .run()
        .await?)
}
