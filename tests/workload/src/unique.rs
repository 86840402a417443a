//! Id allocation workload: grants leases without specifying an id. The cluster must never allocate an id
//! twice, even across leader changes or after the first lease has ended.

use async_trait::async_trait;
use checker::history::Outcome;
use checker::unique::{self, Request};
use etcd_client::Client as Etcd;

use crate::client::{Client, REQUEST_TIMEOUT};
use crate::process::{EtcdWorkload, Process};
use crate::record::{Checker, DynRecorder, History, Recorder, classify_error};
use crate::{Finding, Workload};

/// The TTL of the leases, in seconds.
const TTL_S: i64 = 5;

/// The `unique` workload.
#[derive(Default)]
pub struct Unique {
    record: Recorder<Unique>,
}

#[async_trait]
impl Workload for Unique {
    fn name(&self) -> &'static str {
        "unique"
    }

    async fn work(&self, client: Client) {
        let mut process = Process::start(&self.record, &client, self.namespace()).await;
        while client.is_running() {
            let allocated = process.execute(Request::Draw).await;
            match allocated {
                Some(id) if client.once_in(2) => {
                    // The id must not be reused even after its lease is revoked.
                    let ending = process.etcd().lease_revoke(id as i64);
                    let _ = tokio::time::timeout(REQUEST_TIMEOUT, ending).await;
                }
                Some(_) => {}
                None => process.reconnect().await,
            }
            client.pause(5, 100).await;
        }
    }

    /// Allocates one id through each controller.
    async fn finish(&self, client: &Client) -> Result<(), String> {
        for node in 0..client.context.endpoints.len() {
            let mut process = Process::start_at(&self.record, client, self.namespace(), node).await;
            let allocated = process.execute(Request::Draw).await;
            allocated.ok_or("the final id allocation failed")?;
        }
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Checker for Unique {
    type Request = Request;
    type Response = u64;
    type Metadata = ();

    fn check(history: &History<Unique>) -> Vec<Finding> {
        Finding::from_verdict(unique::check(&history.operations), |mut duplicate| {
            let last = duplicate.operations.pop().unwrap_or_default();
            let mut finding = Finding::at(&duplicate.id.to_string(), last, "id was already allocated");
            if let Some(at) = &mut finding.at {
                at.conflicts = duplicate.operations;
            }
            finding
        })
    }

    /// Only the operations that received the id are relevant, and the finding already lists them.
    fn concerns(_request: &Request, _key: &str) -> bool {
        false
    }
}

#[async_trait]
impl EtcdWorkload for Unique {
    async fn perform(etcd: &mut Etcd, request: &Request) -> Result<u64, Outcome<()>> {
        let Request::Draw = request;
        let granted = etcd
            .lease_grant(TTL_S, None)
            .await
            .map_err(|error| classify_error(&error))?;
        Ok(granted.id() as u64)
    }
}
