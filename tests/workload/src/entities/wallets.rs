//! Wallets and orders, which move money by calls between entities and by durable steps.
//!
//! A wallet's payee depends on its state, so a repeated handler that were not replayed would pay another one. Payments are
//! forwarded, which makes cycles within a request and between requests. Each side records the id of a payment.
//!
//! The code has two [`Version`]s, as in a rolling update. A payment by courier needs a handler of each.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use env::Rng;
use holdfast_entity::{App, Context, EntityType, Result, Supervision, reject};
use serde::{Deserialize, Serialize};

use super::app::{CALL, INITIAL_BALANCE};
use super::requests::{Call, Request, Response};

pub const WALLET: &str = "wallet";
pub const ORDER: &str = "order";
/// The type that only the new version has.
pub const COURIER: &str = "courier";
/// The number of entities that take orders.
pub const ORDERS: u64 = 8;
/// The number of wallets that pay each other.
pub const GROUP: u64 = 4;
/// The number of messages that each of a burst's three handlers sends. Together they overflow a mailbox.
const BURST_MESSAGES: u64 = 100;
/// One in this many deposits and outside effects fails.
const FAILS_ONE_IN: u64 = 15;
/// One in this many reruns of an order omits its recorded steps, and is parked.
const DIVERGES_ONE_IN: u64 = 6;

/// A version of the code.
#[derive(Clone, Copy)]
pub enum Version {
    /// Wallets have the method `collect`.
    Old,
    /// That method is removed, and the type [`COURIER`] is added.
    New,
}

/// A request to a wallet or an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payment {
    /// Pays another wallet, which forwards the money `hops` times.
    Pay {
        hops: u64,
    },
    /// The same as a one-way message.
    PayLater {
        hops: u64,
    },
    /// Pays another wallet through a courier, which sends it the money.
    PayByCourier,
    /// Floods another wallet with messages.
    Burst,
    /// Makes an order take money from a wallet, sleep, and pay another or give it back.
    Order {
        from: String,
        to: String,
        sleep_ms: u64,
    },
    /// Cancels the order with this request id.
    Cancel {
        order: u64,
    },
    /// Continues an order entity's parked invocations.
    RetryParked,
    /// Makes a wallet reject further payments.
    Close,
    Audit,
}

#[derive(Clone, Serialize, Deserialize)]
struct Transfer {
    id: u64,
    amount: u64,
    hops: u64,
}

/// The state of a wallet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wallet {
    pub balance: u64,
    pub is_closed: bool,
    /// The ids of the payments that have left it, and of those that have ended in it.
    pub paid: Vec<u64>,
    pub received: Vec<u64>,
    /// The number of messages of bursts and activations that it has sent, and that it has received.
    pub pings: (u64, u64),
}

impl Default for Wallet {
    fn default() -> Wallet {
        Wallet {
            balance: INITIAL_BALANCE,
            is_closed: false,
            paid: Vec::new(),
            received: Vec::new(),
            pings: (0, 0),
        }
    }
}

tokio::task_local! {
    /// Selects the failures of the current handler.
    pub static RNG: Arc<dyn Rng>;
}

fn once_in(times: u64) -> bool {
    RNG.with(|rng| rng.between(0, times)) == 0
}

fn fail_sometimes() -> Result {
    if once_in(FAILS_ONE_IN) {
        return Err("a transient failure".into());
    }
    Ok(())
}

impl Wallet {
    /// Returns another wallet of its group, depending on its history.
    fn payee(&self, ctx: &Context) -> Result<String> {
        let (period, own) = ctx.id().split_once('-').ok_or("a wallet's ID has two parts")?;
        let offset = 1 + (self.paid.len() + self.received.len()) as u64 % (GROUP - 1);
        Ok(format!(
            "{WALLET}/{period}-{}",
            (own.parse::<u64>()? + offset) % GROUP
        ))
    }

    async fn request(&mut self, ctx: &mut Context, call: Call) -> Result<Response> {
        let Request::Payment(payment) = call.request else {
            return reject("not a payment");
        };
        match payment {
            Payment::Audit => return Ok(Response::Wallet(self.clone())),
            Payment::Close => self.is_closed = true,
            _ if self.is_closed => return reject("the wallet is closed"),
            Payment::Pay { hops } | Payment::PayLater { hops } => {
                let payee = self.payee(ctx)?;
                // The amount depends on something that the payment itself changes.
                let amount = 1 + ctx.read::<u64>(&payee, "balance", ()).await.unwrap_or(0) % 5;
                let transfer = Transfer {
                    id: call.id,
                    amount,
                    hops,
                };
                self.withdraw(ctx, transfer.clone()).await?;
                let paid = ctx.call::<()>(&payee, "deposit", transfer).await;
                match (paid, payment) {
                    (Err(error), Payment::Pay { .. }) => return reject(error.message),
                    (paid, _) => paid?,
                }
            }
            Payment::PayByCourier => {
                let transfer = Transfer {
                    id: call.id,
                    amount: 1,
                    hops: 0,
                };
                self.withdraw(ctx, transfer.clone()).await?;
                let courier = format!("{COURIER}/{}", ctx.id());
                let parcel = (self.payee(ctx)?, transfer);
                if let Err(error) = ctx.call::<()>(&courier, "deliver", parcel).await {
                    return reject(error.message);
                }
            }
            Payment::Burst => {
                let own = ctx.entity().to_owned();
                (0..3).try_for_each(|_| ctx.send(&own, "flood", ()))?;
            }
            Payment::Order { .. } | Payment::Cancel { .. } | Payment::RetryParked => {
                return reject("not for a wallet");
            }
        }
        Ok(Response::Done)
    }

    /// Its state and its message must be committed together, or not at all.
    async fn activate(&mut self, ctx: &mut Context, (): ()) -> Result {
        if !self.is_closed {
            self.pings.0 += 1;
            let payee = self.payee(ctx)?;
            ctx.send(&payee, "ping", ())?;
        }
        Ok(())
    }

    async fn balance(&mut self, _: &mut Context, (): ()) -> Result<u64> {
        Ok(self.balance)
    }

    async fn withdraw(&mut self, _: &mut Context, transfer: Transfer) -> Result {
        if self.is_closed || self.balance < transfer.amount {
            return reject("the wallet is closed or empty");
        }
        self.balance -= transfer.amount;
        self.paid.push(transfer.id);
        Ok(())
    }

    async fn deposit(&mut self, ctx: &mut Context, transfer: Transfer) -> Result {
        if transfer.hops > 0 {
            let rest = Transfer {
                hops: transfer.hops - 1,
                ..transfer.clone()
            };
            // It keeps the money that it cannot pass on.
            if ctx.call::<()>(&self.payee(ctx)?, "deposit", rest).await.is_ok() {
                return Ok(());
            }
        } else {
            fail_sometimes()?;
        }
        self.balance += transfer.amount;
        self.received.push(transfer.id);
        Ok(())
    }

    async fn flood(&mut self, ctx: &mut Context, (): ()) -> Result {
        let payee = self.payee(ctx)?;
        self.pings.0 += BURST_MESSAGES;
        Ok((0..BURST_MESSAGES).try_for_each(|_| ctx.send(&payee, "ping", ()))?)
    }

    async fn ping(&mut self, _: &mut Context, (): ()) -> Result {
        self.pings.1 += 1;
        Ok(())
    }
}

async fn deliver((): &mut (), ctx: &mut Context, (payee, transfer): (String, Transfer)) -> Result {
    Ok(ctx.send(&payee, "collect", transfer)?)
}

async fn order((): &mut (), ctx: &mut Context, call: Call) -> Result<Response> {
    let Request::Payment(Payment::Order { from, to, sleep_ms }) = call.request else {
        return reject("not an order");
    };
    let mut is_rerun = true;
    let quote = || {
        is_rerun = false;
        async { fail_sometimes().map(|()| RNG.with(|rng| rng.between(1, 6))) }
    };
    let amount = ctx.run("quote", quote).await?;
    if is_rerun && once_in(DIVERGES_ONE_IN) {
        // If the withdrawal has begun, ending here would lose the money.
        return reject("the order is withdrawn");
    }
    let transfer = Transfer {
        id: call.id,
        amount,
        hops: 0,
    };
    ctx.call::<()>(&from, "withdraw", &transfer).await?;
    let paid = match ctx.sleep(Duration::from_millis(sleep_ms)).await {
        Ok(()) => ctx.call::<()>(&to, "deposit", &transfer).await,
        cancelled => cancelled,
    };
    if paid.is_err() {
        ctx.send(&from, "deposit", &transfer)?;
    }
    // A failure after the steps, which the next attempt must not repeat.
    fail_sometimes()?;
    Ok(Response::Done)
}

/// Returns the types. A wallet restarts after each failure, which changes its record under a running invocation.
pub fn app(version: Version) -> App {
    let restart = Supervision::Restart {
        max_restarts: 100,
        window: Duration::from_secs(1),
        min_backoff: Duration::from_millis(10),
        max_backoff: Duration::from_millis(50),
    };
    let wallets = EntityType::new(WALLET)
        .supervision(restart)
        .on_activate(Wallet::activate)
        .method(CALL, Wallet::request)
        .method("balance", Wallet::balance)
        .method("withdraw", Wallet::withdraw)
        .method("deposit", Wallet::deposit)
        .method("flood", Wallet::flood)
        .method("ping", Wallet::ping);
    let app = App::new().entity(EntityType::new(ORDER).method(CALL, order).durable(CALL));
    match version {
        Version::Old => app.entity(wallets.method("collect", Wallet::deposit)),
        Version::New => app
            .entity(wallets)
            .entity(EntityType::new(COURIER).method("deliver", deliver)),
    }
}

/// Checks the final states of all wallets. `outcomes` says for a payment whether its caller was told that it was made.
pub fn check(wallets: &[&Wallet], outcomes: &BTreeMap<u64, bool>) -> std::result::Result<(), String> {
    let mut counts: BTreeMap<u64, (u32, u32)> = outcomes.keys().map(|id| (*id, (0, 0))).collect();
    for wallet in wallets {
        wallet
            .paid
            .iter()
            .for_each(|id| counts.entry(*id).or_default().0 += 1);
        wallet
            .received
            .iter()
            .for_each(|id| counts.entry(*id).or_default().1 += 1);
    }
    for (id, (paid, received)) in counts {
        if paid > 1 || paid != received {
            return Err(format!(
                "payment {id} left a wallet {paid} times and arrived {received} times"
            ));
        }
        if let Some(is_made) = outcomes.get(&id).filter(|is_made| **is_made != (paid == 1)) {
            return Err(format!(
                "payment {id} was made {paid} times, but its success was reported as {is_made}"
            ));
        }
    }
    let sum = |value: fn(&Wallet) -> u64| wallets.iter().map(|wallet| value(wallet)).sum::<u64>();
    let total = sum(|wallet| wallet.balance);
    let expected = wallets.len() as u64 * INITIAL_BALANCE;
    if total != expected {
        return Err(format!("the wallets' total is {total}, expected {expected}"));
    }
    let sent = sum(|wallet| wallet.pings.0);
    let received = sum(|wallet| wallet.pings.1);
    if sent != received {
        return Err(format!(
            "bursts and activations sent {sent} messages, but {received} took effect"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lost_and_unreported_payments_are_found() {
        let verdict = |paid: &[u64], received: &[u64], balance, outcomes: &[(u64, bool)]| {
            let wallet = Wallet {
                balance,
                paid: paid.into(),
                received: received.into(),
                ..Wallet::default()
            };
            check(&[&wallet], &outcomes.iter().copied().collect()).is_ok()
        };
        assert!(verdict(&[1], &[1], INITIAL_BALANCE, &[(1, true), (2, false)]));
        assert!(!verdict(&[1], &[1, 1], INITIAL_BALANCE, &[]));
        assert!(!verdict(&[1], &[1], INITIAL_BALANCE, &[(1, false)]));
        assert!(!verdict(&[], &[], INITIAL_BALANCE, &[(1, true)]));
        assert!(!verdict(&[1], &[1], INITIAL_BALANCE + 1, &[]));
    }
}
