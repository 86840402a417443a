//! An entity application written against the released `holdfast-entity` and `holdfast-client`.
//!
//! Usage: `released-entities member | call | test`, with `HOLDFAST_ENDPOINTS` and `HOLDFAST_SERVICE`.
//!
//! If it stops compiling, so do users' programs: restore the item in the library instead of editing this program.
//! `tests/compat/released_entities.py` defines the same entities, so either program can call the other's members.

mod bank;
mod caller;
mod items;

#[tokio::main(flavor = "current_thread")]
async fn main() -> holdfast_entity::Result {
    match std::env::args().nth(1).as_deref() {
        Some("member") => Ok(bank::app().run().await?),
        Some("call") => caller::call(&std::env::var("HOLDFAST_SERVICE")?).await,
        Some("test") => caller::test().await,
        _ => Err("usage: released-entities member | call | test".into()),
    }
}
