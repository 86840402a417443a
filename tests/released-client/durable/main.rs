//! Durable handlers written against the released `holdfast-entity` and `holdfast-client`.
//!
//! Usage: `released-durable member | call | test`, with `HOLDFAST_ENDPOINTS`, `HOLDFAST_SERVICE` and `SHOP_EFFECTS`.
//!
//! If it stops compiling, so do users' programs: restore the item in the library instead of editing this program.
//! The golden files hold journals of its handlers. `tests/compat/released_durable.py` defines the same entities.

mod caller;
mod items;
mod shop;

#[tokio::main(flavor = "current_thread")]
async fn main() -> holdfast_entity::Result {
    match std::env::args().nth(1).as_deref() {
        Some("member") => Ok(shop::app().run().await?),
        Some("call") => caller::call(&std::env::var("HOLDFAST_SERVICE")?).await,
        Some("test") => caller::test().await,
        _ => Err("usage: released-durable member | call | test".into()),
    }
}
