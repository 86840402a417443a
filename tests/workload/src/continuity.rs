//! No number that a client of a namespace compares goes backwards: the revision, the Raft term and the Raft index.
//!
//! Patroni, for one, rejects a server whose term is below one that it has seen. Elections come from the faults, and the
//! namespace moves if `moves` or `balancer` runs too.

use async_trait::async_trait;
use checker::history::Outcome;
use checker::monotonic::{Observation, find_regressions};
use etcd_client::{Client as Etcd, ResponseHeader};
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::process::{EtcdWorkload, Process};
use crate::record::{Checker, DynRecorder, History, Recorder, classify_error};
use crate::{Finding, Workload};

/// The name of the workload.
pub const NAME: &str = "continuity";
const KEY: &str = "key";

/// A linearizable request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    Get,
    /// A put, followed by `Maintenance.Status`, which alone reports the index.
    Put,
}

/// The numbers in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    pub revision: u64,
    pub term: u64,
    /// `Status` is not linearizable, so its index counts only if its revision shows that it reflects the put.
    pub index: Option<u64>,
}

/// The `continuity` workload.
#[derive(Default)]
pub struct Continuity {
    record: Recorder<Continuity>,
}

#[async_trait]
impl Workload for Continuity {
    fn name(&self) -> &'static str {
        NAME
    }

    async fn work(&self, client: Client) {
        let mut process = Process::start(&self.record, &client, NAME).await;
        while client.is_running() {
            let request = if client.once_in(2) {
                Request::Get
            } else {
                Request::Put
            };
            if process.execute(request).await.is_none() || client.once_in(10) {
                process.reconnect().await;
            }
            client.pause(50, 300).await;
        }
    }

    async fn finish(&self, client: &Client) -> Result<(), String> {
        for node in 0..client.context.endpoints.len() {
            let mut process = Process::start_at(&self.record, client, NAME, node).await;
            let put = process.execute(Request::Put).await;
            put.ok_or("the final put failed")?;
        }
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Checker for Continuity {
    type Request = Request;
    type Response = Numbers;
    type Metadata = ();

    fn check(history: &History<Continuity>) -> Vec<Finding> {
        let mut findings = regressions(history, "revision", |numbers| Some(numbers.revision));
        findings.extend(regressions(history, "raft_term", |numbers| Some(numbers.term)));
        findings.extend(regressions(history, "raft_index", |numbers| numbers.index));
        findings
    }
}

fn regressions(
    history: &History<Continuity>,
    name: &str,
    number: fn(&Numbers) -> Option<u64>,
) -> Vec<Finding> {
    let value = |at: usize| history.operations[at].response().and_then(number);
    let operations = history.operations.iter().enumerate();
    let observations: Vec<Observation> = operations
        .filter_map(|(at, operation)| Some((at, operation.call_ns, operation.return_ns, value(at)?)))
        .collect();
    if observations.is_empty() {
        return vec![Finding::undecided(&format!("no response had a {name}"))];
    }
    let describe = |(later, earlier): (usize, usize)| {
        let from = value(earlier).unwrap_or_default();
        let to = value(later).unwrap_or_default();
        Finding::at(name, later, &format!("fell from {from} to {to}"))
    };
    find_regressions(&observations)
        .into_iter()
        .map(describe)
        .collect()
}

fn numbers(header: Option<&ResponseHeader>) -> Result<Numbers, Outcome<()>> {
    let header = header.ok_or_else(|| Outcome::Unknown("response has no header".into()))?;
    Ok(Numbers {
        revision: header.revision() as u64,
        term: header.raft_term(),
        index: None,
    })
}

#[async_trait]
impl EtcdWorkload for Continuity {
    async fn perform(etcd: &mut Etcd, request: &Request) -> Result<Numbers, Outcome<()>> {
        let failed = |error: etcd_client::Error| classify_error(&error);
        if *request == Request::Get {
            return numbers(etcd.get(KEY, None).await.map_err(failed)?.header());
        }
        let mut put = numbers(etcd.put(KEY, "", None).await.map_err(failed)?.header())?;
        if let Ok(status) = etcd.status().await
            && numbers(status.header())?.revision >= put.revision
        {
            put.index = Some(status.raft_index());
        }
        Ok(put)
    }
}

#[cfg(test)]
mod tests {
    use checker::history::Operation;

    use super::*;

    /// Checks consecutive responses with these terms and indexes.
    fn check(responses: &[(u64, Option<u64>)]) -> Vec<String> {
        let operation = |(at, &(term, index)): (u64, &(u64, Option<u64>))| Operation {
            client: at,
            node: 1,
            call_ns: 10 * at,
            return_ns: 10 * at + 5,
            request: Request::Put,
            outcome: Outcome::Ok(Numbers {
                revision: at,
                term,
                index,
            }),
        };
        let findings = Continuity::check(&History {
            operations: (1..).zip(responses).map(operation).collect(),
            metadata: (),
            fault_free: false,
        });
        findings.into_iter().map(|finding| finding.text).collect()
    }

    #[test]
    fn falling_term_or_index_is_reported() {
        assert!(check(&[(2, Some(5)), (2, None), (12, Some(5))]).is_empty());
        assert_eq!(
            check(&[(12, Some(90)), (1, Some(3))]),
            [
                "raft_term: operation 1: fell from 12 to 1",
                "raft_index: operation 1: fell from 90 to 3"
            ]
        );
        assert_eq!(check(&[(2, None)]), ["undecided: no response had a raft_index"]);
    }
}
