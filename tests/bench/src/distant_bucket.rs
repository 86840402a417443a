//! An S3 server that stands for a distant one: it delays each request, and costs the machine almost no CPU time. It keeps
//! its objects in memory, checks no signature, and has only what snapshots of small partitions use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::serve::ListenerExt;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::bucket;
use crate::system::Setup;

/// Latency added to each request.
pub const DELAY: Duration = Duration::from_millis(20);
const OBJECT_HEADERS: [(header::HeaderName, &str); 2] = [
    (header::ETAG, "\"1\""),
    (header::LAST_MODIFIED, "Thu, 01 Jan 2026 00:00:00 GMT"),
];

/// By `/BUCKET/KEY`.
type Objects = BTreeMap<String, Bytes>;

/// A running server. Dropping it stops the server.
pub struct DistantBucket {
    _server: AbortOnDropHandle<std::io::Result<()>>,
    port: u16,
}

impl DistantBucket {
    /// Starts a server in which every bucket exists and is empty.
    pub async fn start() -> anyhow::Result<DistantBucket> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("listen")?;
        let port = listener.local_addr().context("listen")?.port();
        let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        let router = axum::Router::new().fallback(handle).with_state(Arc::default());
        let server = tokio::spawn(axum::serve(listener, router).into_future());
        Ok(DistantBucket {
            _server: AbortOnDropHandle::new(server),
            port,
        })
    }

    /// Configures `setup` to store snapshots in the bucket `name`.
    pub fn configure(&self, setup: &mut Setup, name: &str) {
        bucket::configure(setup, name, self.port);
    }
}

async fn handle(
    State(objects): State<Arc<Mutex<Objects>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    tokio::time::sleep(DELAY).await;
    let mut objects = objects.lock();
    let path = uri.path();
    let query = url::form_urlencoded::parse(uri.query().unwrap_or("").as_bytes());
    let query: BTreeMap<String, String> = query.into_owned().collect();
    match method {
        Method::GET if query.contains_key("list-type") => list(&objects, path, &query).into_response(),
        Method::POST if query.contains_key("delete") => delete(&mut objects, path, &body).into_response(),
        _ if !query.is_empty() => StatusCode::NOT_IMPLEMENTED.into_response(),
        Method::PUT if headers.contains_key(header::IF_NONE_MATCH) && objects.contains_key(path) => {
            StatusCode::PRECONDITION_FAILED.into_response()
        }
        Method::PUT => {
            objects.insert(path.to_owned(), body);
            OBJECT_HEADERS.into_response()
        }
        Method::GET | Method::HEAD => match objects.get(path) {
            Some(object) => (OBJECT_HEADERS, read(object, &headers)).into_response(),
            None => StatusCode::NOT_FOUND.into_response(),
        },
        _ => StatusCode::NOT_IMPLEMENTED.into_response(),
    }
}

/// The object, or the part of it that a header such as `Range: bytes=0-99` asks for.
fn read(object: &Bytes, headers: &HeaderMap) -> Response {
    let range = headers.get(header::RANGE).and_then(|value| {
        let (first, last) = value.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
        let end = last
            .parse()
            .map_or(object.len(), |last: usize| object.len().min(last + 1));
        Some(first.parse().ok()?..end)
    });
    match range {
        None => object.clone().into_response(),
        Some(range) if range.is_empty() => StatusCode::RANGE_NOT_SATISFIABLE.into_response(),
        Some(range) => {
            let part = format!("bytes {}-{}/{}", range.start, range.end - 1, object.len());
            (
                StatusCode::PARTIAL_CONTENT,
                [(header::CONTENT_RANGE, part)],
                object.slice(range),
            )
                .into_response()
        }
    }
}

/// `ListObjectsV2`, in pages of 1,000 like S3's.
fn list(objects: &Objects, bucket: &str, query: &BTreeMap<String, String>) -> String {
    let value = |name: &str| query.get(name).map_or("", String::as_str);
    let prefix = value("prefix");
    let after = value("start-after").max(value("continuation-token"));
    let root = format!("{}/", bucket.trim_end_matches('/'));
    let all = objects.range(format!("{root}{prefix}")..);
    let all = all.map_while(|(path, object)| {
        Some((
            path.strip_prefix(&root).filter(|key| key.starts_with(prefix))?,
            object,
        ))
    });
    let mut entries = Vec::new();
    let mut directories = BTreeSet::new();
    for (key, object) in all.filter(|(key, _)| *key > after) {
        if let Some(end) = key[prefix.len()..]
            .find('/')
            .filter(|_| value("delimiter") == "/")
        {
            let directory = &key[..=prefix.len() + end];
            directories.insert(format!(
                "<CommonPrefixes><Prefix>{directory}</Prefix></CommonPrefixes>"
            ));
            continue;
        }
        entries.push(format!(
            "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
            object.len()
        ));
        if entries.len() == 1000 {
            entries.push(format!("<NextContinuationToken>{key}</NextContinuationToken>"));
            break;
        }
    }
    entries.extend(directories);
    format!("<ListBucketResult>{}</ListBucketResult>", entries.concat())
}

/// `DeleteObjects`.
fn delete(objects: &mut Objects, bucket: &str, body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let keys = body
        .split("<Key>")
        .filter_map(|rest| Some(rest.split_once("</Key>")?.0));
    let deleted = keys.map(|key| {
        objects.remove(&format!("{}/{key}", bucket.trim_end_matches('/')));
        format!("<Deleted><Key>{key}</Key></Deleted>")
    });
    format!(
        "<DeleteResult>{}</DeleteResult>",
        deleted.collect::<Vec<String>>().concat()
    )
}
