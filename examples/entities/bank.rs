//! A bank with one entity per account. `examples/services/bank.toml` deploys it.
//!
//! A transfer withdraws the amount and sends it to the other account in one commit. That message takes effect
//! exactly once, so no crash creates or destroys money, and no transaction spans two accounts.

use holdfast_entity::{App, Context, EntityType, Result, reject};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    /// The ID of the receiving account.
    to: String,
    amount: u32,
}

impl Account {
    /// Never rejects, because the money of a rejected transfer would be lost.
    async fn deposit(&mut self, _: &mut Context, amount: u32) -> Result<u64> {
        self.balance = self
            .balance
            .checked_add(amount.into())
            .ok_or("the balance overflows")?;
        Ok(self.balance)
    }

    async fn withdraw(&mut self, _: &mut Context, amount: u32) -> Result<u64> {
        if u64::from(amount) > self.balance {
            return reject(format!("insufficient funds: the balance is {}", self.balance));
        }
        self.balance -= u64::from(amount);
        Ok(self.balance)
    }

    async fn transfer(&mut self, ctx: &mut Context, transfer: Transfer) -> Result<u64> {
        ctx.send(&format!("account/{}", transfer.to), "deposit", transfer.amount)?;
        self.withdraw(ctx, transfer.amount).await
    }

    async fn balance(&mut self, _: &mut Context, _: ()) -> Result<u64> {
        Ok(self.balance)
    }
}

fn bank() -> App {
    let account = EntityType::new("account")
        .method("deposit", Account::deposit)
        .method("withdraw", Account::withdraw)
        .method("transfer", Account::transfer)
        .method("balance", Account::balance);
    App::new().entity(account)
}

#[tokio::main]
async fn main() -> Result {
    tracing_subscriber::fmt().with_ansi(false).init();
    Ok(bank().run().await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_entity::{ErrorKind, TestKit};

    #[tokio::test]
    async fn a_transfer_arrives_only_if_it_is_covered() -> Result {
        let kit = TestKit::new(bank());
        let to_bob = |amount| Transfer {
            to: "bob".to_owned(),
            amount,
        };
        kit.call::<u64>("account/alice", "deposit", 100).await?;
        assert_eq!(kit.call("account/alice", "transfer", to_bob(70)).await, Ok(30));
        let again = kit.call::<u64>("account/alice", "transfer", to_bob(70)).await;
        assert_eq!(again.map_err(|error| error.kind), Err(ErrorKind::Rejected));
        kit.deliver().await?;
        assert_eq!(kit.read("account/bob", "balance", ()).await, Ok(70));
        Ok(())
    }
}
