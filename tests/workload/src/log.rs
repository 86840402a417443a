//! Reads a key space's event log by watching it from the first revision.

use std::collections::BTreeMap;

use checker::revision::Event;
use checker::watch::{DeliveredEvent, Message};
use etcd_client::{EventType, WatchOptions, WatchResponse};

use crate::client::{Client, REQUEST_TIMEOUT};
use crate::etcd::pair;

/// The events of a key space, by revision.
pub type Log = BTreeMap<i64, Vec<Event>>;

/// Converts a watch response to the checker's type.
pub fn message(response: &WatchResponse) -> Message {
    if response.events().is_empty() {
        return Message::Progress(response.header().map_or(0, |header| header.revision()));
    }
    let events = response.events().iter().filter_map(|event| {
        let kv = event.kv()?;
        Some(DeliveredEvent {
            revision: kv.mod_revision(),
            event: match event.event_type() {
                EventType::Put => Event::Put(pair(kv)),
                EventType::Delete => Event::Delete(String::from_utf8_lossy(kv.key()).into_owned()),
            },
            previous: event.prev_kv().map(pair),
        })
    });
    Message::Events {
        events: events.collect(),
        // The workloads never request fragmentation.
        fragment: false,
    }
}

/// Reads all events up to the key space's current revision, and returns them with that revision.
pub async fn read(client: &Client, node: usize, namespace: &'static str) -> Result<(Log, i64), String> {
    let mut etcd = client.etcd(node, namespace).await;
    let timed_out = |operation: &'static str| move |_| format!("{operation}: timed out");
    let got = tokio::time::timeout(REQUEST_TIMEOUT, etcd.get("a", None)).await;
    let got = got
        .map_err(timed_out("get"))?
        .map_err(|error| error.to_string())?;
    let through = got.header().map_or(0, |header| header.revision());
    let options = WatchOptions::new().with_all_keys().with_start_revision(2);
    let watch = tokio::time::timeout(REQUEST_TIMEOUT, etcd.watch("", Some(options))).await;
    let mut stream = watch
        .map_err(timed_out("watch"))?
        .map_err(|error| error.to_string())?;
    let mut log = Log::new();
    while through > 1 && log.last_key_value().is_none_or(|(last, _)| *last < through) {
        let next = tokio::time::timeout(REQUEST_TIMEOUT, stream.message()).await;
        let next = next
            .map_err(timed_out("events"))?
            .map_err(|error| error.to_string())?;
        let response = next.ok_or("the watch ended")?;
        if response.canceled() {
            return Err(format!("the watch was cancelled: {}", response.cancel_reason()));
        }
        if let Message::Events { events, .. } = message(&response) {
            for delivered in events {
                log.entry(delivered.revision).or_default().push(delivered.event);
            }
        }
    }
    Ok((log, through))
}
