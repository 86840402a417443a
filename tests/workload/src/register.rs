//! Register workload: reads, writes and compare-and-swaps, checked per key for linearizability without using
//! revisions. Each register is used only briefly, which keeps the search small.

use std::fmt::Debug;

use async_trait::async_trait;
use checker::Verdict;
use checker::history::{KeyedRequest, Operation, Outcome};
use checker::linear::{self, Model};
use checker::register::{Register, Request, Response};
use etcd_client::{Client as Etcd, Compare, CompareOp, Txn, TxnOp};

use crate::client::Client;
use crate::record::{
    Checker, DynRecorder, GARBLED, History, ProcessId, Recorder, classify_error, parse_number,
};
use crate::{Finding, Workload};

/// The number of registers in use at a time.
const ACTIVE_REGISTERS: u64 = 6;
/// How often clients switch to new registers, in nanoseconds.
const KEY_ROTATION_NS: u64 = 3_000_000_000;
/// The checker's search budget per register, in model steps.
const SEARCH_BUDGET: u64 = 20_000_000;

/// The transport through which a client accesses the registers.
#[async_trait]
pub trait RegisterTransport: Send {
    /// Returns the zero-based index of the current node.
    fn node(&self) -> usize;
    /// Reconnects to a random node, which may be the same one.
    async fn reconnect(&mut self);
    /// Executes a request on one register.
    async fn perform(&mut self, key: &str, request: &Request) -> Result<Response, Outcome<()>>;
}

/// The `register` workload.
#[derive(Default)]
pub struct Registers {
    record: Recorder<Registers>,
}

impl Registers {
    /// Runs one client over the given transport.
    pub async fn work_over(&self, client: Client, mut transport: impl RegisterTransport) {
        let mut process_id = ProcessId::initial(&client);
        let mut number = 0;
        while client.is_running() {
            number += 1;
            let key = format!(
                "r{}-{}",
                client.now_ns() / KEY_ROTATION_NS,
                client.below(ACTIVE_REGISTERS)
            );
            let value = client.id * 1_000_000 + number;
            let request = match client.below(10) {
                0..4 => Request::Read,
                4..8 => Request::Write(value),
                8 => Request::Delete,
                _ => Request::Cas {
                    // This is sometimes the value that this client wrote last.
                    from: Some(client.id * 1_000_000 + number.saturating_sub(1 + client.below(3))),
                    to: value,
                },
            };
            let keyed = KeyedRequest {
                key: key.clone(),
                request: request.clone(),
            };
            let node = transport.node();
            let call = transport.perform(&key, &request);
            let response = self.record.run(&client, &mut process_id, node, keyed, call).await;
            if response.is_none() || client.once_in(20) {
                transport.reconnect().await;
            }
            client.pause(0, 40).await;
        }
    }
}

/// Accesses the registers through one node's etcd API.
struct EtcdTransport {
    client: Client,
    namespace: &'static str,
    node: usize,
    etcd: Etcd,
}

#[async_trait]
impl RegisterTransport for EtcdTransport {
    fn node(&self) -> usize {
        self.node
    }

    async fn reconnect(&mut self) {
        (self.node, self.etcd) = self.client.connect(self.namespace).await;
    }

    async fn perform(&mut self, key: &str, request: &Request) -> Result<Response, Outcome<()>> {
        perform(&mut self.etcd, key, request).await
    }
}

#[async_trait]
impl Workload for Registers {
    fn name(&self) -> &'static str {
        "register"
    }

    async fn work(&self, client: Client) {
        let (node, etcd) = client.connect(self.namespace()).await;
        let namespace = self.namespace();
        let transport = EtcdTransport {
            client: client.clone(),
            namespace,
            node,
            etcd,
        };
        self.work_over(client, transport).await;
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Checker for Registers {
    type Request = KeyedRequest<Request>;
    type Response = Response;
    type Metadata = ();

    fn check(input: &History<Registers>) -> Vec<Finding> {
        let registers = linear::by_key(&input.operations, |keyed| keyed.key.clone()).into_iter();
        let found = registers.filter_map(|(key, indexes)| check_register(input, &key, indexes));
        found.collect()
    }

    fn concerns(request: &KeyedRequest<Request>, key: &str) -> bool {
        request.key == key
    }
}

/// Checks one register.
fn check_register(input: &History<Registers>, key: &str, mut indexes: Vec<usize>) -> Option<Finding> {
    // A read with an unknown outcome constrains nothing and would only enlarge the search.
    indexes.retain(|at| {
        let operation = &input.operations[*at];
        !(operation.is_unknown() && operation.request.request == Request::Read)
    });
    let operations = indexes.iter().map(|at| &input.operations[*at]);
    let history: Vec<_> = operations
        .map(|operation| operation.with_request(operation.request.request.clone()))
        .collect();
    check_linearizable(&Register, key, &indexes, &history)
}

/// Checks the history of one object. `indexes` has the index of each operation in the workload's history.
pub(crate) fn check_linearizable<M: Model<Request: Debug, Response: Debug, State: Debug>>(
    model: &M,
    key: &str,
    indexes: &[usize],
    history: &[Operation<M::Request, M::Response>],
) -> Option<Finding> {
    match linear::check(model, history, SEARCH_BUDGET) {
        Verdict::Valid => None,
        Verdict::Unknown(reason) => Some(Finding::new(format!("{key}: undecided: {reason}"))),
        Verdict::Violated(counterexample) => {
            let operation = &history[counterexample.operation];
            let text = format!(
                "not linearizable: got {:?} for {:?}, but after {} valid operations the value is one of {:?}",
                operation.response(),
                operation.request,
                counterexample.prefix.len(),
                counterexample.states
            );
            let mut finding = Finding::at(key, indexes[counterexample.operation], &text);
            if let Some(at) = &mut finding.at {
                at.order = counterexample.prefix.iter().map(|at| indexes[*at]).collect();
            }
            Some(finding)
        }
    }
}

async fn perform(etcd: &mut Etcd, key: &str, request: &Request) -> Result<Response, Outcome<()>> {
    let failed = |error: etcd_client::Error| classify_error(&error);
    match request {
        Request::Read => {
            let got = etcd.get(key, None).await.map_err(failed)?;
            let pair = got.kvs().first();
            let value = pair.map(|kv| kv.value_str().map_or(GARBLED, parse_number));
            Ok(Response::Value(value))
        }
        Request::Write(value) => {
            etcd.put(key, value.to_string(), None).await.map_err(failed)?;
            Ok(Response::Done)
        }
        Request::Delete => {
            etcd.delete(key, None).await.map_err(failed)?;
            Ok(Response::Done)
        }
        Request::Cas { from, to } => {
            let holds = match from {
                Some(from) => Compare::value(key, CompareOp::Equal, from.to_string()),
                None => Compare::version(key, CompareOp::Equal, 0),
            };
            let swap = Txn::new()
                .when([holds])
                .and_then([TxnOp::put(key, to.to_string(), None)]);
            let done = etcd.txn(swap).await.map_err(failed)?;
            Ok(Response::Swapped(done.succeeded()))
        }
    }
}
