//! Watch streams: which responses are sent, and in which order.

use std::time::Duration;

use anyhow::{Context, Result};
use e2e::raw::RawClient;
use etcd_client::proto::{
    PbCompactionRequest, PbCompactionResponse, PbEvent, PbPutRequest, PbPutResponse, PbWatchRequest,
    PbWatchRequestUnion, PbWatchResponse,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codec::Streaming;

use super::{Servers, format_response};

/// Timeout for an expected response.
const TIMEOUT: Duration = Duration::from_secs(20);
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The fields of etcd's `WatchCreateRequest`.
#[derive(Clone, Default)]
struct Create {
    key: &'static str,
    range_end: &'static str,
    start_revision: i64,
    filters: Vec<i32>,
    prev_kv: bool,
    watch_id: i64,
    fragment: bool,
}

fn create(options: Create) -> PbWatchRequest {
    // The library does not export the message itself.
    let mut union = PbWatchRequestUnion::CreateRequest(Default::default());
    if let PbWatchRequestUnion::CreateRequest(message) = &mut union {
        message.key = options.key.into();
        message.range_end = options.range_end.into();
        message.start_revision = options.start_revision;
        message.filters = options.filters;
        message.prev_kv = options.prev_kv;
        message.watch_id = options.watch_id;
        message.fragment = options.fragment;
    }
    PbWatchRequest {
        request_union: Some(union),
    }
}

fn cancel(watch_id: i64) -> PbWatchRequest {
    let mut union = PbWatchRequestUnion::CancelRequest(Default::default());
    if let PbWatchRequestUnion::CancelRequest(message) = &mut union {
        message.watch_id = watch_id;
    }
    PbWatchRequest {
        request_union: Some(union),
    }
}

fn progress() -> PbWatchRequest {
    PbWatchRequest {
        request_union: Some(PbWatchRequestUnion::ProgressRequest(Default::default())),
    }
}

/// One stream to one server.
struct Stream {
    requests: mpsc::UnboundedSender<PbWatchRequest>,
    responses: Streaming<PbWatchResponse>,
    raw: RawClient,
}

impl Stream {
    /// Opens a stream with its first request, because etcd sends nothing before it receives one.
    async fn open(endpoint: &str, first: PbWatchRequest) -> Result<Stream> {
        let (requests, sent) = mpsc::unbounded_channel();
        requests.send(first)?;
        let mut raw = RawClient::connect(endpoint).await?;
        let responses = raw.stream(WATCH, UnboundedReceiverStream::new(sent)).await?;
        Ok(Stream {
            requests,
            responses,
            raw,
        })
    }

    async fn next(&mut self) -> Result<PbWatchResponse> {
        let message = timeout(TIMEOUT, self.responses.message()).await;
        message
            .context("no response in time")??
            .context("the stream ended")
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        let message = PbPutRequest {
            key: key.into(),
            value: value.into(),
            ..PbPutRequest::default()
        };
        let _: PbPutResponse = self.raw.call("/etcdserverpb.KV/Put", message).await?;
        Ok(())
    }

    /// Formats all events up to `revision`, regardless of how they are split into responses.
    async fn events_to(&mut self, revision: i64) -> Result<Vec<String>> {
        let mut events = Vec::new();
        loop {
            let response = self.next().await?;
            let id = response.watch_id;
            let last = response.events.iter().filter_map(revision_of).max();
            events.extend(response.events.iter().map(|event| format!("{id}: {event:?}")));
            // Only the last fragment of a response has `fragment` unset.
            if last >= Some(revision) && !response.fragment {
                return Ok(events);
            }
        }
    }
}

fn revision_of(event: &PbEvent) -> Option<i64> {
    event.kv.as_ref().map(|kv| kv.mod_revision)
}

/// Exercises watch ids, rejected watches, cancellation and progress requests on one stream. Returns one line
/// per response.
async fn conversation(endpoint: &str) -> Result<Vec<String>> {
    let of = |key, watch_id| {
        create(Create {
            key,
            watch_id,
            ..Create::default()
        })
    };
    let mut stream = Stream::open(endpoint, of("a", 0)).await?;
    let mut transcript = vec![format_response(Ok(stream.next().await?))?];
    let empty = create(Create {
        key: "b",
        range_end: "a",
        ..Create::default()
    });
    let filtered = create(Create {
        key: "a",
        filters: vec![0, 1, 9],
        watch_id: 20,
        ..Create::default()
    });
    for request in [
        of("a", 7),
        of("b", 7),
        of("b", 0),
        empty,
        filtered,
        progress(),
        cancel(7),
        // Cancelling an unknown watch produces no response.
        cancel(99),
        progress(),
    ] {
        let no_response = request == cancel(99);
        stream.requests.send(request)?;
        if !no_response {
            transcript.push(format_response(Ok(stream.next().await?))?);
        }
    }
    stream.put("a", "1").await?;
    transcript.push(format_response(Ok(stream.next().await?))?);
    stream.put("b", "1").await?;
    transcript.push(format_response(Ok(stream.next().await?))?);
    stream.requests.send(progress())?;
    transcript.push(format_response(Ok(stream.next().await?))?);
    Ok(transcript)
}

/// Watches that start at a future revision, and watches with an empty key.
async fn future_start(endpoint: &str) -> Result<Vec<String>> {
    let ahead = create(Create {
        key: "a",
        start_revision: 6,
        prev_kv: true,
        ..Create::default()
    });
    let mut stream = Stream::open(endpoint, ahead).await?;
    let mut transcript = vec![format_response(Ok(stream.next().await?))?];
    for value in ["4", "5", "6", "7"] {
        stream.put("a", value).await?;
    }
    transcript.extend(stream.events_to(7).await?);
    for (key, range_end) in [("", ""), ("\0", "\0"), ("", "\0")] {
        let request = create(Create {
            key,
            range_end,
            start_revision: 6,
            ..Create::default()
        });
        stream.requests.send(request)?;
        transcript.push(format_response(Ok(stream.next().await?))?);
        if range_end == "\0" {
            transcript.extend(stream.events_to(7).await?);
        }
    }
    Ok(transcript)
}

/// More events than fit in one response, with and without fragmentation.
async fn large(endpoint: &str, fragment: bool, from: i64) -> Result<Vec<String>> {
    let mut stream = Stream::open(
        endpoint,
        create(Create {
            key: "none",
            ..Create::default()
        }),
    )
    .await?;
    stream.next().await?;
    for n in 0..4 {
        stream.put(&format!("big/{n}"), &"x".repeat(1024 * 1024)).await?;
    }
    let request = create(Create {
        key: "big/",
        range_end: "big0",
        start_revision: from,
        fragment,
        ..Create::default()
    });
    stream.requests.send(request)?;
    let mut transcript = vec![format_response(Ok(stream.next().await?))?];
    let events = stream.events_to(from + 3).await?;
    transcript.extend(
        events
            .iter()
            .map(|event| format!("{} bytes: {:.60}", event.len(), event)),
    );
    Ok(transcript)
}

/// Watches that start at a compacted revision.
async fn compacted(endpoint: &str) -> Result<Vec<String>> {
    let mut transcript = Vec::new();
    let mut stream = Stream::open(
        endpoint,
        create(Create {
            key: "none",
            ..Create::default()
        }),
    )
    .await?;
    stream.next().await?;
    let message = PbCompactionRequest {
        revision: 6,
        physical: true,
    };
    let _: PbCompactionResponse = stream.raw.call("/etcdserverpb.KV/Compact", message).await?;
    for start_revision in [-5, -1, 1, 5] {
        let request = create(Create {
            key: "a",
            start_revision,
            ..Create::default()
        });
        stream.requests.send(request)?;
        transcript.push(format_response(Ok(stream.next().await?))?);
        // etcd omits the revision from the header of this cancellation.
        let header = None;
        let refused = stream.next().await?;
        transcript.push(format_response(Ok(PbWatchResponse { header, ..refused }))?);
    }
    let retained = create(Create {
        key: "a",
        start_revision: 6,
        ..Create::default()
    });
    stream.requests.send(retained)?;
    transcript.push(format_response(Ok(stream.next().await?))?);
    transcript.extend(stream.events_to(7).await?);
    Ok(transcript)
}

/// Runs all scenarios. Their order matters, because each relies on the revisions written by the previous
/// ones.
pub async fn compare(servers: &mut Servers) -> Result<()> {
    let etcd = servers.etcd.endpoint.clone();
    let expected = conversation(&etcd).await.context("etcd")?;
    let got = conversation(servers.next_endpoint()).await.context("holdfast")?;
    compare_lines(servers, "conversation", &expected, &got);
    let expected = future_start(&etcd).await.context("etcd")?;
    // A watch with a start revision is created at the node's own revision.
    servers.catch_up().await?;
    let got = future_start(servers.next_endpoint()).await.context("holdfast")?;
    compare_lines(servers, "later", &expected, &got);
    for (fragment, from) in [(true, 8), (false, 12)] {
        let expected = large(&etcd, fragment, from).await.context("etcd")?;
        let got = large(servers.next_endpoint(), fragment, from)
            .await
            .context("holdfast")?;
        compare_lines(servers, "large", &expected, &got);
    }
    let expected = compacted(&etcd).await.context("etcd")?;
    let got = compacted(servers.next_endpoint()).await.context("holdfast")?;
    compare_lines(servers, "compacted", &expected, &got);
    Ok(())
}

fn compare_lines(servers: &mut Servers, what: &str, expected: &[String], got: &[String]) {
    for n in 0..expected.len().max(got.len()) {
        let line = |lines: &[String]| lines.get(n).map_or("nothing", String::as_str).to_owned();
        servers.compare(&format!("{what} {n}"), &line(expected), &line(got));
    }
}
