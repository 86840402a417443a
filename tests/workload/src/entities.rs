//! Entity workload: bank accounts with transfers and timers, wallets and orders with calls and durable steps, and
//! registers that are deleted and recreated.
//!
//! The harness runs the members, which serve [`App`], and injects their faults. Each client has three loops. Two call
//! entities as an application would, and also repeat requests. The third holds on to old routes, so that deposed
//! owners keep receiving calls, and then tries to commit under their epochs. It also retries what is parked. The module
//! `check` lists what must hold.

mod app;
mod check;
mod requests;
mod wallets;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use checker::register;
use holdfast_client::ServiceName;
use parking_lot::Mutex;
use tonic::Status;

use crate::Workload;
use crate::client::Client;
use crate::record::{DynRecorder, ProcessId, Recorder};
pub use app::App;
use app::Change;
pub use requests::NetDialer;
use requests::{Call, Caller, Path, Request, Response};
use wallets::Payment;

/// The name of the workload, of its namespace and of its service.
pub const NAME: &str = "entities";
/// The number of members that a harness runs.
pub const MEMBERS: usize = 3;
/// The number of accounts in use at a time.
const ACTIVE_ACCOUNTS: u64 = 4;
/// How often clients switch to new accounts, whose state grows with each call, in nanoseconds.
const ACCOUNT_ROTATION_NS: u64 = 20_000_000_000;
/// How often clients switch to a new register, in nanoseconds.
const REGISTER_ROTATION_NS: u64 = 3_000_000_000;
/// The part of each minute in which payments need both versions of the code. One version then has all shards at a time.
const COURIER_SECONDS: std::ops::Range<u64> = 20..30;
/// The age up to which a request is repeated, in nanoseconds. It is far below the retention of responses.
const REPEAT_WINDOW_NS: u64 = 30_000_000_000;
/// Added to a client's id for the loop with old routes.
const STALE_CLIENT_OFFSET: u64 = 5000;
/// Added to a client's id for its payments.
const PAYER_OFFSET: u64 = 7000;

/// Returns the service whose members the harness runs. It exists once the workload is prepared.
pub fn service() -> ServiceName {
    ServiceName::new(NAME, NAME)
}

/// The `entities` workload.
#[derive(Default)]
pub struct Entities {
    record: Recorder<Entities>,
    /// Allocates request ids.
    ids: AtomicU64,
    /// The accounts and wallets that have been named, and whether each is closed.
    accounts: Mutex<BTreeMap<String, bool>>,
}

#[async_trait]
impl Workload for Entities {
    fn name(&self) -> &'static str {
        NAME
    }

    async fn prepare(&self, client: &Client) -> Result<(), Status> {
        requests::apply_service(client).await
    }

    async fn work(&self, client: Client) {
        let stale = Client {
            id: client.id + STALE_CLIENT_OFFSET,
            ..client.clone()
        };
        let payer = Client {
            id: client.id + PAYER_OFFSET,
            ..client.clone()
        };
        tokio::join!(
            self.call_owners(&client, Entities::random_call, 60),
            self.call_owners(&payer, Entities::random_payment, 400),
            self.call_former_owners(&stale)
        );
    }

    /// Closes the accounts, so that no call with an unknown outcome can still change them. Once all messages and
    /// timers are processed, their states are a consistent cut. One step goes through the controllers and the other
    /// directly to the owners, so that a path on which every call times out fails the run.
    async fn finish(&self, client: &Client) -> Result<(), String> {
        let caller = Caller::new(client);
        let mut process_id = ProcessId::initial(client);
        let accounts = self.accounts.lock().clone();
        for (account, _) in accounts.iter().filter(|(_, is_closed)| !**is_closed) {
            let request = if is_wallet(account) {
                Request::Payment(Payment::Close)
            } else {
                Request::Close
            };
            let close = self.call(account.clone(), Path::Controller, request);
            match self.execute(&caller, &mut process_id, close).await {
                Some(Response::Done) => self.accounts.lock().insert(account.clone(), true),
                other => return Err(format!("cannot close {account}: {other:?}")),
            };
        }
        for number in 0..wallets::ORDERS {
            self.retry_parked(&caller, &mut process_id, number).await;
        }
        let routes = requests::routes(client)
            .await
            .map_err(|status| status.to_string())?;
        let application = routes.application.unwrap_or_default();
        if application.messages + application.parked + application.invocations > 0 {
            let pending = application.messages;
            let parked = application.parked;
            let running = application.invocations;
            return Err(format!(
                "{pending} messages are pending and {parked} are parked, and {running} invocations run"
            ));
        }
        for account in accounts.into_keys() {
            let request = if is_wallet(&account) {
                Request::Payment(Payment::Audit)
            } else {
                Request::Audit
            };
            let audit = self.call(account.clone(), Path::Router, request);
            let audited = self.execute(&caller, &mut process_id, audit).await;
            audited.ok_or_else(|| format!("cannot read {account}"))?;
        }
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

fn is_wallet(name: &str) -> bool {
    name.starts_with(wallets::WALLET)
}

impl Entities {
    /// Calls the current owners, directly or through a controller, and occasionally changes the number of shards.
    async fn call_owners(&self, client: &Client, next: fn(&Entities, &Client) -> Call, pause_ms: u64) {
        let caller = Caller::new(client);
        let mut process_id = ProcessId::initial(client);
        let mut recent: Vec<(u64, Call)> = Vec::new();
        while client.is_running() {
            let now_ns = client.now_ns();
            recent.retain(|(sent_ns, _)| now_ns < sent_ns + REPEAT_WINDOW_NS);
            let call = match recent.get(client.below(8 * recent.len() as u64) as usize) {
                Some((_, earlier)) => earlier.clone(),
                None => {
                    let call = next(self, client);
                    if call.is_repeatable() {
                        recent.push((now_ns, call.clone()));
                    }
                    call
                }
            };
            if matches!(call.request, Request::Payment(Payment::Order { .. })) && client.once_in(3) {
                self.execute_and_cancel(&caller, &mut process_id, call).await;
            } else if call.is_repeatable() && client.once_in(8) {
                self.execute_twice(&caller, &mut process_id, call).await;
            } else {
                self.execute(&caller, &mut process_id, call).await;
            }
            if client.once_in(400) {
                // Any outcome is acceptable.
                let _ = requests::apply_service(client).await;
            }
            client.pause(0, pause_ms).await;
        }
    }

    /// Calls the owners in routes that are up to 12 s old, which is longer than a member's lease.
    async fn call_former_owners(&self, client: &Client) {
        let mut caller = Caller::new(client);
        let mut process_id = ProcessId::initial(client);
        let mut refresh_ns = 0;
        while client.is_running() {
            tokio::time::sleep(Duration::from_millis(100 + client.below(300))).await;
            if client.now_ns() >= refresh_ns
                && let Ok(routes) = requests::routes(client).await
            {
                refresh_ns = client.now_ns() + (1000 + client.below(11_000)) * 1_000_000;
                if let Some((entity, request)) = caller.replace_routes(routes) {
                    let call = self.call(entity, Path::Controller, request);
                    self.execute(&caller, &mut process_id, call).await;
                }
            }
            let request = if client.once_in(4) {
                Request::Change(self.random_change(client))
            } else {
                Request::Read
            };
            let call = self.call(self.account(client), Path::Stale, request);
            self.execute(&caller, &mut process_id, call).await;
            self.retry_parked(&caller, &mut process_id, client.below(wallets::ORDERS))
                .await;
        }
    }

    async fn retry_parked(&self, caller: &Caller, process_id: &mut ProcessId, order: u64) {
        let request = Request::Payment(Payment::RetryParked);
        let call = self.call(format!("{}/{order}", wallets::ORDER), Path::Controller, request);
        self.execute(caller, process_id, call).await;
    }

    async fn execute(&self, caller: &Caller, process_id: &mut ProcessId, call: Call) -> Option<Response> {
        let node = caller.client.any_node();
        let sent = caller.perform(node, &call);
        self.record
            .run_with_timeout(
                &caller.client,
                process_id,
                node,
                call.path.timeout(),
                call.clone(),
                sent,
            )
            .await
    }

    /// Sends a request twice concurrently, like a retry that overlaps the original.
    async fn execute_twice(&self, caller: &Caller, process_id: &mut ProcessId, call: Call) {
        let mut other_id = self.extra_process(caller);
        tokio::join!(
            self.execute(caller, process_id, call.clone()),
            self.execute(caller, &mut other_id, call)
        );
    }

    async fn execute_and_cancel(&self, caller: &Caller, process_id: &mut ProcessId, order: Call) {
        let request = Request::Payment(Payment::Cancel { order: order.id });
        let cancel = self.call(order.entity.clone(), Path::Controller, request);
        let cancel = async {
            tokio::time::sleep(Duration::from_millis(caller.client.below(1000))).await;
            self.execute(caller, &mut self.extra_process(caller), cancel)
                .await
        };
        tokio::join!(self.execute(caller, process_id, order), cancel);
    }

    fn extra_process(&self, caller: &Caller) -> ProcessId {
        ProcessId::initial(&Client {
            // Far above the ids that the harnesses assign.
            id: (1 << 24) + self.ids.fetch_add(1, Ordering::Relaxed),
            ..caller.client.clone()
        })
    }

    /// Returns a wallet of the current group. Any of them can be paid, so all are audited.
    fn wallet(&self, client: &Client) -> String {
        let period = client.now_ns() / ACCOUNT_ROTATION_NS;
        let name = |number| format!("{}/{period}-{number}", wallets::WALLET);
        for number in 0..wallets::GROUP {
            self.accounts.lock().entry(name(number)).or_default();
        }
        name(client.below(wallets::GROUP))
    }

    fn random_payment(&self, client: &Client) -> Call {
        let path = if client.once_in(5) {
            Path::Controller
        } else {
            Path::Router
        };
        let hops = client.below(4);
        let second = client.now_ns() / 1_000_000_000 % 60;
        let payment = match client.below(40) {
            0 => Payment::Burst,
            1..10 => {
                let order = Payment::Order {
                    from: self.wallet(client),
                    to: self.wallet(client),
                    sleep_ms: client.below(2500),
                };
                return self.call(
                    format!("{}/{}", wallets::ORDER, client.below(wallets::ORDERS)),
                    path,
                    Request::Payment(order),
                );
            }
            10..20 => Payment::PayLater { hops },
            20..30 if COURIER_SECONDS.contains(&second) => Payment::PayByCourier,
            _ => Payment::Pay { hops },
        };
        self.call(self.wallet(client), path, Request::Payment(payment))
    }

    fn call(&self, entity: String, path: Path, request: Request) -> Call {
        Call {
            id: self.ids.fetch_add(1, Ordering::Relaxed),
            entity,
            path,
            request,
        }
    }

    fn account(&self, client: &Client) -> String {
        let period = client.now_ns() / ACCOUNT_ROTATION_NS;
        let name = format!("{}/{period}-{}", app::ACCOUNT, client.below(ACTIVE_ACCOUNTS));
        self.accounts.lock().entry(name.clone()).or_default();
        name
    }

    fn random_call(&self, client: &Client) -> Call {
        let path = if client.once_in(5) {
            Path::Controller
        } else {
            Path::Router
        };
        let (path, request) = match client.below(12) {
            0..3 => {
                let entity = format!("{}/{}", app::REGISTER, client.now_ns() / REGISTER_ROTATION_NS);
                return self.call(
                    entity,
                    path,
                    Request::Register(self.random_register_request(client)),
                );
            }
            3..5 => (path, Request::Read),
            5 => (path, Request::Note),
            6 => (Path::Relay, Request::Change(self.random_change(client))),
            _ => (path, Request::Change(self.random_change(client))),
        };
        self.call(self.account(client), path, request)
    }

    fn random_register_request(&self, client: &Client) -> register::Request {
        let value = self.ids.fetch_add(1, Ordering::Relaxed);
        match client.below(6) {
            0 | 1 => register::Request::Read,
            2 | 3 => register::Request::Write(value),
            4 => register::Request::Delete,
            _ => register::Request::Cas {
                from: None,
                to: value,
            },
        }
    }

    fn random_change(&self, client: &Client) -> Change {
        let timer = client.below(3);
        match client.below(12) {
            0 => Change::Fail,
            1 => Change::Cancel { timer },
            // Short delays make timers race with their replacement and their cancellation.
            2..6 => Change::Schedule {
                timer,
                delay_ms: client.below([100, 3000][client.below(2) as usize]),
            },
            _ => Change::Transfer {
                to: self.account(client),
                amounts: (0..=client.below(3)).map(|_| client.below(20)).collect(),
            },
        }
    }
}
