//! An in-memory model of a key space. It supports writes, compaction, snapshot installation and proxying
//! through a second node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use etcd_client::proto::PbWatchResponse;
use machine::command::KeyValue;
use machine::outcome::{Refusal, RefusalKind};
use machine::query::{History, HistoryEvent, HistoryQuery};
use machine::{Event, EventKind, Events, Outcome};
use node::{KeySpace, ServerError};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, mpsc};
use types::{NamespaceId, PartitionId, Slot, limits};

use crate::index::Selector;
use crate::source::{HistoryPage, WatchSource};
use crate::{Hub, proxy};

/// An event as a watch received it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedEvent {
    pub revision: i64,
    pub key: Vec<u8>,
    pub delete: bool,
}

/// Appends the events of a response. Panics if a revision is repeated or split over two responses.
pub fn append(received: &mut Vec<ReceivedEvent>, response: &PbWatchResponse) {
    let last = received.last().map_or(0, |s| s.revision);
    for event in &response.events {
        let kv = event.kv.as_ref().expect("every event has a key-value");
        assert!(
            kv.mod_revision > last,
            "revision {} was repeated or split over two responses",
            kv.mod_revision
        );
        received.push(ReceivedEvent {
            revision: kv.mod_revision,
            key: kv.key.clone(),
            delete: event.r#type == 1,
        });
    }
}

#[derive(Default)]
struct State {
    log: Vec<Events>,
    live: BTreeMap<Bytes, KeyValue>,
    compacted: i64,
    history_reads: u64,
}

pub struct Model {
    /// The hub of the node that the test clients connect to.
    pub hub: Arc<Hub>,
    /// The hub of the remote node, which serves proxy streams when there is no local replica.
    remote_hub: Arc<Hub>,
    state: Arc<Mutex<State>>,
    local: AtomicBool,
    disconnect: Arc<Notify>,
    pub done: AtomicBool,
    pub leaderless: AtomicBool,
    /// Makes the local replica fail to report its applied revision.
    pub recovering: AtomicBool,
    /// Whether the remote node's replica can serve.
    pub remote_serves: Arc<AtomicBool>,
    /// The number of proxy streams that the remote node is serving.
    pub proxy_streams: Arc<AtomicUsize>,
}

/// Maximum size of a frame between nodes: a full response plus one event.
const FRAME_BYTES: usize = 2 * limits::WATCH_RESPONSE_BYTES;

const PARTITION: PartitionId = PartitionId(3);

impl Model {
    pub fn new(local: bool) -> Arc<Model> {
        Arc::new(Model {
            hub: Hub::new(),
            remote_hub: Hub::new(),
            state: Arc::default(),
            local: AtomicBool::new(local),
            disconnect: Arc::default(),
            done: AtomicBool::new(false),
            leaderless: AtomicBool::new(false),
            recovering: AtomicBool::new(false),
            remote_serves: Arc::new(AtomicBool::new(true)),
            proxy_streams: Arc::default(),
        })
    }

    pub fn space(&self) -> KeySpace {
        KeySpace {
            id: NamespaceId(7),
            slot: Slot(1),
            partition: PARTITION,
            name: "test".into(),
        }
    }

    pub fn revision(&self) -> i64 {
        self.state.lock().revision()
    }

    pub fn set_local(&self, local: bool) {
        self.local.store(local, Ordering::Relaxed);
    }

    pub fn put(&self, key: &str, value: usize) {
        self.write(vec![(key.to_owned(), Some(Bytes::from(value.to_string())))], true);
    }

    pub fn put_many(&self, keys: impl Iterator<Item = String>, value_bytes: usize) {
        self.write(
            keys.map(|key| (key, Some(vec![1; value_bytes].into()))).collect(),
            true,
        );
    }

    pub fn delete(&self, key: &str) {
        self.write(vec![(key.to_owned(), None)], true);
    }

    pub fn compact(&self, revision: i64) {
        self.state.lock().compacted = revision;
    }

    /// Adds revisions without pushing their events, as the installation of a snapshot does.
    pub fn install_snapshot(&self, revisions: usize) {
        for n in 0..revisions {
            self.write(vec![(format!("k{}", n % 5), Some("s".into()))], false);
        }
        self.hub.replica_reset(PARTITION);
        self.remote_hub.replica_reset(PARTITION);
    }

    /// Breaks every proxy stream to the remote node.
    pub fn disconnect(&self) {
        self.disconnect.notify_waiters();
    }

    fn write(&self, writes: Vec<(String, Option<Bytes>)>, applied: bool) {
        let mut state = self.state.lock();
        let revision = state.revision() + 1;
        let mut events = Vec::new();
        for (key, value) in writes {
            let key = Bytes::from(key);
            let prev_kv = state.live.remove(&key);
            let mut kv = KeyValue {
                key: key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            };
            match value {
                Some(value) => {
                    kv.value = value;
                    state.live.insert(key, kv.clone());
                    events.push(Event {
                        kind: EventKind::Put,
                        kv,
                        prev_kv,
                    });
                }
                None if prev_kv.is_some() => events.push(Event {
                    kind: EventKind::Delete,
                    kv,
                    prev_kv,
                }),
                None => {}
            }
        }
        if events.is_empty() {
            return;
        }
        let events = Events {
            namespace: 7,
            revision,
            events,
            prev_kvs_omitted: false,
        };
        state.log.push(events.clone());
        if applied {
            let outcome = Arc::new(Outcome {
                events: vec![events],
                ..Outcome::default()
            });
            if self.local.load(Ordering::Relaxed) {
                self.hub.applied(PARTITION, &outcome);
            }
            self.remote_hub.applied(PARTITION, &outcome);
        }
    }

    pub fn expected(&self, key: &str, range_end: &str, from: i64) -> Vec<ReceivedEvent> {
        let selector = selector(key.to_owned(), range_end.to_owned());
        let state = self.state.lock();
        let mut all = Vec::new();
        for events in state.log.iter().filter(|e| e.revision >= from) {
            for event in events.events.iter().filter(|e| selector.matches(&e.kv.key)) {
                let delete = event.kind == EventKind::Delete;
                all.push(ReceivedEvent {
                    revision: events.revision,
                    key: event.kv.key.to_vec(),
                    delete,
                });
            }
        }
        all
    }
}

fn selector(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> Selector {
    Selector {
        key: key.into(),
        range_end: range_end.into(),
    }
}

impl State {
    fn revision(&self) -> i64 {
        self.log.last().map_or(1, |events| events.revision)
    }

    fn history(&mut self, query: &HistoryQuery) -> Result<HistoryPage, ServerError> {
        if query.from.max(1) < self.compacted {
            let kind = RefusalKind::Compacted as i32;
            return Err(ServerError::Refused(Refusal {
                kind,
                text: String::new(),
                detail: self.compacted,
            }));
        }
        // Every second page is short, so that watches stay unsynced for longer.
        self.history_reads += 1;
        let max_revisions = if self.history_reads.is_multiple_of(2) {
            3
        } else {
            10_000
        };
        let selector = selector(query.key.clone(), query.range_end.clone());
        let mut page = HistoryPage {
            revision: self.revision(),
            history: History::default(),
        };
        page.history.through = page.revision;
        let mut taken = 0;
        let mut size_bytes = 0;
        for events in self.log.iter().filter(|e| e.revision >= query.from) {
            let matching: Vec<_> = events
                .events
                .iter()
                .filter(|e| selector.matches(&e.kv.key))
                .collect();
            size_bytes += matching.iter().map(|e| e.kv.value.len()).sum::<usize>();
            page.history
                .events
                .extend(matching.into_iter().map(|event| HistoryEvent {
                    delete: event.kind == EventKind::Delete,
                    kv: Some(event.kv.clone()),
                    prev_kv: if query.prev_kv {
                        event.prev_kv.clone()
                    } else {
                        None
                    },
                }));
            taken += 1;
            if taken >= max_revisions || size_bytes as u64 > query.limit_bytes {
                page.history.through = events.revision;
                break;
            }
        }
        Ok(page)
    }
}

#[tonic::async_trait]
impl WatchSource for Model {
    async fn revision(&self, _: &KeySpace) -> Result<i64, ServerError> {
        tokio::task::yield_now().await;
        if self.leaderless.load(Ordering::Relaxed) {
            return Err(ServerError::NoLeader {
                partition: PARTITION,
                text: String::new(),
            });
        }
        Ok(Model::revision(self))
    }

    async fn history(&self, _: &KeySpace, query: HistoryQuery) -> Result<HistoryPage, ServerError> {
        tokio::task::yield_now().await;
        let page = self.state.lock().history(&query);
        tokio::task::yield_now().await;
        page
    }

    async fn local_revision(&self, _: &KeySpace) -> Result<Option<i64>, ServerError> {
        tokio::task::yield_now().await;
        if self.recovering.load(Ordering::Relaxed) {
            let text = "recovering".to_owned();
            return Err(ServerError::Unavailable { text });
        }
        let revision = Model::revision(self);
        tokio::task::yield_now().await;
        Ok(self.local.load(Ordering::Relaxed).then_some(revision))
    }

    fn is_local(&self, _: PartitionId) -> bool {
        self.local.load(Ordering::Relaxed)
    }

    async fn open_remote(
        &self,
        _: PartitionId,
        body: Bytes,
    ) -> Result<mpsc::Receiver<Result<Bytes, ServerError>>, ServerError> {
        let (out, responses) = mpsc::channel(4);
        let (proxy_out, mut proxy_in) = mpsc::channel(4);
        let hub = self.remote_hub.clone();
        let disconnect = self.disconnect.clone();
        if !self.remote_serves.load(Ordering::Relaxed) {
            return Err(ServerError::UnknownPartition { partition: PARTITION });
        }
        let source = Arc::new(RemoteNode {
            state: self.state.clone(),
            serves: self.remote_serves.clone(),
        });
        let request = proxy::ProxyRequest::decode(body).expect("valid proxy request");
        let space = self.space();
        let streams = self.proxy_streams.clone();
        streams.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(async move {
            let _ = proxy::serve(&hub, source, space, request.from, proxy_out).await;
            streams.fetch_sub(1, Ordering::Relaxed);
        });
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    () = disconnect.notified() => {
                        let text = "connection lost".to_owned();
                        let _ = out.send(Err(ServerError::Unavailable { text })).await;
                        return;
                    }
                    bytes = proxy_in.recv() => {
                        let Some(bytes) = bytes else { return };
                        assert!(bytes.len() <= FRAME_BYTES, "oversized frame: {} bytes", bytes.len());
                        if out.send(Ok(bytes)).await.is_err() {
                            return;
                        }
                    }
                }
            }
        });
        Ok(responses)
    }

    fn term(&self, _: machine::record::meta::Location) -> u64 {
        1
    }

    fn identity(&self) -> (u64, u64) {
        (1, 1)
    }
}

/// The remote node, which has a replica.
struct RemoteNode {
    state: Arc<Mutex<State>>,
    serves: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl WatchSource for RemoteNode {
    async fn revision(&self, _: &KeySpace) -> Result<i64, ServerError> {
        Ok(self.state.lock().revision())
    }

    async fn history(&self, _: &KeySpace, query: HistoryQuery) -> Result<HistoryPage, ServerError> {
        tokio::task::yield_now().await;
        self.state.lock().history(&query)
    }

    async fn local_revision(&self, _: &KeySpace) -> Result<Option<i64>, ServerError> {
        Ok(Some(self.state.lock().revision()))
    }

    fn is_local(&self, _: PartitionId) -> bool {
        self.serves.load(Ordering::Relaxed)
    }

    async fn open_remote(
        &self,
        partition: PartitionId,
        _: Bytes,
    ) -> Result<mpsc::Receiver<Result<Bytes, ServerError>>, ServerError> {
        Err(ServerError::UnknownPartition { partition })
    }

    fn term(&self, _: machine::record::meta::Location) -> u64 {
        1
    }

    fn identity(&self) -> (u64, u64) {
        (1, 2)
    }
}
