//! The entity types of the workload. An account keeps a trace of everything that has changed it, so that its final
//! state reveals lost, repeated and reordered effects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use checker::linear::Model;
use checker::register::{self, Register};
use env::Rng;
use holdfast_entity::{Effects, ErrorKind, HandlerError, Handlers, Invocation, TypeInfo, v1};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::requests::{Call, Request, Response};
use super::wallets::{self, Version};

pub const ACCOUNT: &str = "account";
pub const REGISTER: &str = "register";
/// The type that passes a call on to an account, from its handler.
pub const RELAY: &str = "relay";
/// The method of all calls and of the callers' messages. Its payload is a [`Call`].
pub const CALL: &str = "call";
/// The method of a transfer's messages. Its payload is a sequence number and an amount.
const CREDIT: &str = "credit";
/// The method of timers. Its payload is the id of the call that has set the timer.
const TIMER: &str = "timer";
/// The balance of a new account.
pub const INITIAL_BALANCE: u64 = 100;
/// One in this many attempts to process a message fails. The messages behind it must wait for its retry.
const MESSAGE_FAILS_ONE_IN: u64 = 50;
/// One in this many handlers is slow, so that calls queue up behind it.
const SLOW_ONE_IN: u64 = 10;

/// A durable call of an account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Sends each amount in a message of its own. Rejected if the balance is too low.
    Transfer { to: String, amounts: Vec<u64> },
    /// Sets or replaces a timer.
    Schedule { timer: u64, delay_ms: u64 },
    /// Removes a timer.
    Cancel { timer: u64 },
    /// Fails the handler.
    Fail,
}

/// The state of an account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub balance: u64,
    /// Whether it rejects further changes. It still processes messages.
    pub is_closed: bool,
    /// The ids of the changes, in the order of their effects.
    pub changes: Vec<u64>,
    /// The ids of the callers' messages, in the order of their effects.
    pub notes: Vec<u64>,
    /// The number of messages sent, by receiver.
    pub sent: BTreeMap<String, u64>,
    /// The sequence numbers of the messages received, by sender.
    pub received: BTreeMap<String, Vec<u64>>,
    /// For each pending timer, the id of the change that has set it.
    pub timers: BTreeMap<String, u64>,
    /// The ids of the timers that fired although they were not pending.
    pub stray_timers: Vec<u64>,
}

impl Default for Account {
    fn default() -> Account {
        Account {
            balance: INITIAL_BALANCE,
            is_closed: false,
            changes: Vec::new(),
            notes: Vec::new(),
            sent: BTreeMap::new(),
            received: BTreeMap::new(),
            timers: BTreeMap::new(),
            stray_timers: Vec::new(),
        }
    }
}

/// The code of the workload's members.
pub struct App {
    rng: Arc<dyn Rng>,
    wallets: holdfast_entity::App,
}

impl App {
    /// Creates the handlers of a process of the member `index`. `rng` selects the invocations that are slow or fail.
    ///
    /// The first two members keep one version of the code each, so that every message finally finds its handler. Each
    /// restart of another member is an update or a rollback.
    pub fn new(index: usize, rng: Arc<dyn Rng>) -> Arc<App> {
        let is_old = index == 0 || (index > 1 && rng.between(0, 2) == 0);
        Arc::new(App {
            rng,
            wallets: wallets::app(if is_old { Version::Old } else { Version::New }),
        })
    }
}

#[async_trait]
impl Handlers for App {
    fn types(&self) -> Vec<TypeInfo> {
        let declare = |name: &str| TypeInfo {
            name: name.to_owned(),
            schema: 1,
            ..TypeInfo::default()
        };
        [
            [ACCOUNT, REGISTER, RELAY].map(declare).into(),
            self.wallets.types(),
        ]
        .concat()
    }

    fn methods(&self) -> Vec<String> {
        self.wallets.methods()
    }

    fn is_durable(&self, kind: &str, method: &str) -> bool {
        self.wallets.is_durable(kind, method)
    }

    async fn invoke(&self, invocation: Invocation) -> Result<Effects, HandlerError> {
        if self.rng.between(0, SLOW_ONE_IN) == 0 {
            tokio::time::sleep(Duration::from_millis(self.rng.between(1, 50))).await;
        }
        if [wallets::WALLET, wallets::ORDER, wallets::COURIER]
            .iter()
            .any(|kind| invocation.entity.starts_with(kind))
        {
            return wallets::RNG
                .scope(self.rng.clone(), self.wallets.invoke(invocation))
                .await;
        }
        if invocation.method != CALL {
            return match self.rng.between(0, MESSAGE_FAILS_ONE_IN) {
                0 => Err(HandlerError::Failed("a transient failure".to_owned())),
                _ => receive(&invocation),
            };
        }
        let call: Call = decode(&invocation.payload)?;
        if invocation.entity != call.entity {
            return relay(&invocation, &call).await;
        }
        match &call.request {
            Request::Register(request) => call_register(&invocation, request),
            _ => call_account(&invocation, call),
        }
    }
}

pub fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the workload's types are valid JSON")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, HandlerError> {
    serde_json::from_slice(bytes).map_err(|error| HandlerError::Invalid(error.to_string()))
}

fn state<T: DeserializeOwned + Default>(invocation: &Invocation) -> Result<T, HandlerError> {
    let stored = invocation.state.as_ref();
    stored.map_or_else(|| Ok(T::default()), |state| decode(&state.data))
}

async fn relay(invocation: &Invocation, call: &Call) -> Result<Effects, HandlerError> {
    let router = invocation.router.as_ref().expect("a member has a router");
    let nested = v1::EntityCall {
        entity: call.entity.clone(),
        method: CALL.to_owned(),
        payload: invocation.payload.clone(),
        ..v1::EntityCall::default()
    };
    match router
        .call(invocation.nested(0, nested), invocation.deadline)
        .await
    {
        Ok(response) => Ok(Effects {
            response,
            ..Effects::default()
        }),
        Err(error) if error.kind == ErrorKind::Rejected => Err(HandlerError::Rejected(error.message)),
        Err(error) => Err(HandlerError::Failed(error.message)),
    }
}

fn call_register(invocation: &Invocation, request: &register::Request) -> Result<Effects, HandlerError> {
    let old: Option<u64> = state(invocation)?;
    let new = Register.step(&old, request, None).flatten();
    let response = match request {
        register::Request::Read => register::Response::Value(old),
        register::Request::Cas { from, .. } => register::Response::Swapped(*from == old),
        register::Request::Write(_) | register::Request::Delete => register::Response::Done,
    };
    Ok(Effects {
        response: encode(&Response::Register(response)),
        state: (new != old && new.is_some()).then(|| encode(&new)),
        delete: new != old && new.is_none(),
        ..Effects::default()
    })
}

fn call_account(invocation: &Invocation, call: Call) -> Result<Effects, HandlerError> {
    let mut account: Account = state(invocation)?;
    let mut actions = Vec::new();
    let response = match call.request {
        Request::Read => Response::Changes(account.changes.len()),
        Request::Audit => Response::Account(account.clone()),
        Request::Note => {
            account.notes.push(call.id);
            Response::Done
        }
        Request::Close => {
            account.is_closed = true;
            Response::Done
        }
        Request::Change(change) => {
            actions = account.change(call.id, change)?;
            Response::Changes(account.changes.len())
        }
        other => return Err(HandlerError::Unimplemented(format!("{other:?}"))),
    };
    Ok(Effects {
        response: encode(&response),
        state: (!invocation.is_read_only).then(|| encode(&account)),
        actions,
        ..Effects::default()
    })
}

/// Processes a credit or a timer.
fn receive(invocation: &Invocation) -> Result<Effects, HandlerError> {
    let mut account: Account = state(invocation)?;
    match invocation.method.as_str() {
        CREDIT => {
            let (sequence, amount): (u64, u64) = decode(&invocation.payload)?;
            let received = account.received.entry(invocation.sender.clone());
            received.or_default().push(sequence);
            account.balance += amount;
        }
        TIMER => match decode(&invocation.payload)? {
            id if account.timers.get(&invocation.timer) == Some(&id) => {
                account.timers.remove(&invocation.timer);
            }
            id => account.stray_timers.push(id),
        },
        other => return Err(HandlerError::Unimplemented(other.to_owned())),
    }
    Ok(Effects {
        state: Some(encode(&account)),
        ..Effects::default()
    })
}

impl Account {
    fn change(&mut self, id: u64, change: Change) -> Result<Vec<v1::EntityAction>, HandlerError> {
        if self.is_closed {
            return Err(HandlerError::Rejected("the account is closed".to_owned()));
        }
        self.changes.push(id);
        match change {
            Change::Fail => Err(HandlerError::Failed(format!("change {}", self.changes.len()))),
            Change::Transfer { to, amounts } => {
                let left = self.balance.checked_sub(amounts.iter().sum());
                let too_low = || HandlerError::Rejected(format!("the balance is {}", self.balance));
                self.balance = left.ok_or_else(too_low)?;
                let sent = self.sent.entry(to.clone()).or_default();
                let credits = (*sent..).zip(&amounts).map(|credit| v1::EntityAction {
                    target: to.clone(),
                    method: CREDIT.to_owned(),
                    payload: encode(&credit),
                    ..v1::EntityAction::default()
                });
                *sent += amounts.len() as u64;
                Ok(credits.collect())
            }
            Change::Schedule { timer, delay_ms } => {
                self.timers.insert(timer.to_string(), id);
                Ok(vec![v1::EntityAction {
                    method: TIMER.to_owned(),
                    payload: encode(&id),
                    delay_ms,
                    timer: timer.to_string(),
                    ..v1::EntityAction::default()
                }])
            }
            Change::Cancel { timer } => {
                self.timers.remove(&timer.to_string());
                Ok(vec![v1::EntityAction {
                    kind: v1::EntityActionKind::ActionCancelTimer.into(),
                    timer: timer.to_string(),
                    ..v1::EntityAction::default()
                }])
            }
        }
    }
}
