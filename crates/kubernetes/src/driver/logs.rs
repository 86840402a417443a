//! Follows a Pod's output. The cursor is the time of the last line, in nanoseconds since the Unix epoch.

use agent::ResponseStream;
use futures::{AsyncBufReadExt, AsyncReadExt, StreamExt, TryStreamExt};
use k8s_openapi::jiff::Timestamp;
use kube::api::LogParams;
use proto::driver::{LogChunk, LogsRequest};
use tonic::Status;

use super::api::{NOT_FOUND, request};
use super::manifest::CONTAINER;
use super::store::Store;

/// Size of the parts in which a long line is passed on.
const PART_BYTES: u64 = 64 * 1024;

/// Removes the timestamps from lines, and drops the lines that the caller already has.
struct Lines {
    cursor: u64,
    /// Kubernetes resumes only at whole seconds.
    is_skipping: bool,
    is_within_line: bool,
}

impl Lines {
    fn after(cursor: u64) -> Lines {
        Lines {
            cursor,
            is_skipping: cursor != 0,
            is_within_line: false,
        }
    }

    fn parse(&mut self, mut data: Vec<u8>) -> Option<LogChunk> {
        if !std::mem::replace(&mut self.is_within_line, !data.ends_with(b"\n")) {
            // A line without a timestamp is an error message of the kubelet.
            let length = data.iter().position(|byte| *byte == b' ')?;
            let time: Timestamp = str::from_utf8(&data[..length]).ok()?.parse().ok()?;
            let time = u64::try_from(time.as_nanosecond()).ok()?;
            self.is_skipping &= time <= self.cursor;
            self.cursor = self.cursor.max(time);
            data.drain(..=length);
        }
        (!self.is_skipping).then_some(LogChunk {
            data,
            cursor: self.cursor,
        })
    }
}

/// Opens a stream of the output after the request's cursor.
pub async fn follow(store: &Store, logs: LogsRequest) -> Result<ResponseStream<LogChunk>, Status> {
    let record = store.find_start(logs.start)?.record;
    let options = LogParams {
        container: Some(CONTAINER.to_owned()),
        follow: true,
        timestamps: true,
        since_time: Timestamp::from_second((logs.cursor / 1_000_000_000) as i64)
            .ok()
            .filter(|_| logs.cursor != 0),
        ..LogParams::default()
    };
    let reader = match request("read a Pod's log", || {
        store.pods.log_stream(&record.pod, &options)
    })
    .await
    {
        Err(error) if error.code == NOT_FOUND || (error.is_invalid() && !record.is_live()) => {
            return Err(Status::not_found(error.message));
        }
        opened => Box::pin(opened?),
    };
    let parts = futures::stream::try_unfold(reader, |mut reader| async {
        let mut part = Vec::new();
        let read = (&mut reader).take(PART_BYTES).read_until(b'\n', &mut part).await;
        let length = read.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok::<_, Status>((length > 0).then_some((part, reader)))
    });
    let mut lines = Lines::after(logs.cursor);
    let chunks = parts.try_filter_map(move |part| std::future::ready(Ok(lines.parse(part))));
    let end = (!record.is_live()).then(|| Err(Status::not_found("the Pod has ended")));
    Ok(chunks.chain(futures::stream::iter(end)).boxed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_log_has_each_line_once() {
        let mut lines = Lines::after(1_500_000_000);
        let parts = [
            "1970-01-01T00:00:01.5Z old",
            " and long\n",
            "1970-01-01T00:00:02Z new",
            " and long\n",
            "1970-01-01T00:00:01.4Z from another stream\n",
            "unable to retrieve container logs\n",
        ];
        let chunks: Vec<LogChunk> = parts
            .iter()
            .filter_map(|part| lines.parse(part.as_bytes().to_vec()))
            .collect();
        let text: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.data.clone()).collect();
        assert_eq!(text, b"new and long\nfrom another stream\n");
        assert!(chunks.iter().all(|chunk| chunk.cursor == 2_000_000_000));
    }
}
