//! Group commit for a member's loads and updates: those that arrive while requests are in flight share the next one.

use crate::limits::{ENTITY_BATCH, ENTITY_COMMIT_BYTES};
use crate::{Error, ErrorKind, v1};
use futures::future::{join, join_all};
use holdfast_client::{Client, ServiceName};
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, oneshot};

/// The number of loads, and of commits, in flight. More would make the batches smaller.
const REQUESTS_IN_FLIGHT: usize = 2;
/// The size of the items of one request, which leaves space for its other fields.
const REQUEST_BYTES: usize = ENTITY_COMMIT_BYTES - 16 * 1024;

/// The member's access to the controllers.
pub(super) struct Store {
    pub(super) client: Client,
    pub(super) service: ServiceName,
    member: u64,
    loads: Batcher<v1::LoadEntity, v1::LoadedEntity>,
    commits: Batcher<v1::EntityUpdate, v1::UpdateResult>,
}

impl Store {
    pub(super) fn new(client: Client, service: ServiceName, member: u64) -> Store {
        Store {
            client,
            service,
            member,
            loads: Batcher::default(),
            commits: Batcher::default(),
        }
    }

    /// Returns the numbers of `Load` and `Commit` requests so far.
    pub(super) fn requests(&self) -> (u64, u64) {
        (
            self.loads.requests.load(Ordering::Relaxed),
            self.commits.requests.load(Ordering::Relaxed),
        )
    }

    /// Reads an entity in a request that starts after this call.
    pub(super) async fn load(&self, entity: v1::LoadEntity) -> Result<v1::LoadedEntity, Error> {
        self.loads.submit(entity).await
    }

    /// Commits an update. After an error, its outcome is unknown.
    pub(super) async fn commit(&self, update: v1::EntityUpdate) -> Result<v1::UpdateResult, Error> {
        self.commits.submit(update).await
    }

    /// Like [`Store::commit`], with an unknown outcome as a result without a status.
    pub(super) async fn try_commit(&self, update: v1::EntityUpdate) -> v1::UpdateResult {
        self.commit(update)
            .await
            .unwrap_or_else(|error| v1::UpdateResult {
                message: error.message,
                ..Default::default()
            })
    }

    pub(super) async fn scan(
        &self,
        keep_active: bool,
        from: Vec<u8>,
        limit: u32,
    ) -> Result<v1::ScanEntitiesResponse, Error> {
        let request = v1::ScanEntitiesRequest {
            namespace: self.service.namespace.clone(),
            name: self.service.name.clone(),
            member: self.member,
            keep_active,
            from,
            limit,
        };
        Ok(self.client.scan_entities(request).await?)
    }

    pub(super) async fn run(&self) {
        let load = |entities| async move {
            let request = v1::LoadEntitiesRequest {
                namespace: self.service.namespace.clone(),
                name: self.service.name.clone(),
                member: self.member,
                entities,
            };
            Ok(self.client.load_entities(request).await?.entities)
        };
        let commit = |updates| async move {
            let request = v1::CommitEntitiesRequest {
                namespace: self.service.namespace.clone(),
                name: self.service.name.clone(),
                member: self.member,
                updates,
            };
            Ok(self.client.commit_entities(request).await?.results)
        };
        let is_applied = |result: &v1::UpdateResult| result.status() != v1::UpdateStatus::UpdateDeferred;
        join(
            join_all((0..REQUESTS_IN_FLIGHT).map(|_| self.loads.run(load, |_| true))),
            join_all((0..REQUESTS_IN_FLIGHT).map(|_| self.commits.run(commit, is_applied))),
        )
        .await;
    }
}

type Waiting<Q, A> = (Q, oneshot::Sender<Result<A, Error>>);

/// A queue of items `Q` with responses `A`. Each item has a task that waits for it, which bounds the queue.
#[derive(Default)]
struct Batcher<Q, A> {
    queue: Mutex<VecDeque<Waiting<Q, A>>>,
    not_empty: Notify,
    requests: AtomicU64,
}

impl<Q: Message + Clone, A> Batcher<Q, A> {
    async fn submit(&self, item: Q) -> Result<A, Error> {
        let (reply, response) = oneshot::channel();
        self.queue.lock().push_back((item, reply));
        self.not_empty.notify_one();
        response.await.unwrap_or_else(|_| Err(super::stopping()))
    }

    fn take(&self) -> Vec<Waiting<Q, A>> {
        let mut queue = self.queue.lock();
        let mut bytes = 0;
        let fitting = queue.iter().take(ENTITY_BATCH).take_while(|(item, _)| {
            bytes += item.encoded_len() + 4;
            bytes <= REQUEST_BYTES
        });
        let count = fitting.count().max(1).min(queue.len());
        queue.drain(..count).collect()
    }

    /// Sends one request at a time. An item whose response is missing or not final is sent again.
    async fn run<F>(&self, send: impl Fn(Vec<Q>) -> F, is_final: impl Fn(&A) -> bool)
    where
        F: Future<Output = Result<Vec<A>, holdfast_client::Error>>,
    {
        loop {
            // Lets the entities that are ready to run add their items.
            tokio::task::yield_now().await;
            let batch = self.take();
            if batch.is_empty() {
                self.not_empty.notified().await;
                continue;
            }
            self.requests.fetch_add(1, Ordering::Relaxed);
            let mut responses = match send(batch.iter().map(|(item, _)| item.clone()).collect()).await {
                Ok(responses) => responses.into_iter(),
                Err(error) => {
                    let error = Error::new(ErrorKind::Unavailable, error.to_string());
                    batch
                        .into_iter()
                        .for_each(|(_, reply)| drop(reply.send(Err(error.clone()))));
                    continue;
                }
            };
            let mut again = Vec::new();
            for (item, reply) in batch {
                match responses.next().filter(&is_final) {
                    Some(response) => drop(reply.send(Ok(response))),
                    None => again.push((item, reply)),
                }
            }
            let mut queue = self.queue.lock();
            again
                .into_iter()
                .rev()
                .for_each(|waiting| queue.push_front(waiting));
        }
    }
}
