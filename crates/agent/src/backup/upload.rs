//! Uploads a stream as a part of a backup.
//!
//! The stream is cut at content-defined boundaries (FastCDC), so that an insertion changes only the chunks around it. The controller
//! first sends the hashes of the previous backup's chunks. Only the others are compressed and sent.

use std::collections::BTreeSet;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use fastcdc::v2020::FastCDC;
use futures::future::BoxFuture;
use futures::{Stream, TryFutureExt, TryStreamExt, stream};
use holdfast_client::{BackupStream, Client, v1};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use types::limits::BACKUP_CHUNK_BYTES;

use super::{CONCURRENT_CHUNKS, Failure, MESSAGE_BYTES, Rotation, Transfer};

/// Smaller chunks would save more of a change, but each is an object and a request. Other sizes would share nothing with earlier backups.
const MIN_CHUNK_BYTES: usize = 512 * 1024;
const AVERAGE_CHUNK_BYTES: usize = 1024 * 1024;
/// How much is read before it is cut. It holds more than the largest chunk, so there is always a boundary in it.
const BUFFER_BYTES: usize = 2 * BACKUP_CHUNK_BYTES;
/// The fastest of zstd's standard levels, which keeps up with a disk.
const COMPRESSION_LEVEL: i32 = 1;
/// Number of messages that wait for the connection.
const QUEUED_MESSAGES: usize = 4;

type Reader = Pin<Box<dyn AsyncRead + Send>>;

/// One attempt to produce a part.
pub struct Dump<'a> {
    /// The part's content. It is complete only if `run` succeeds.
    pub output: Reader,
    /// Writes the content, and returns the part's `archive_from`.
    pub run: BoxFuture<'a, Result<String, String>>,
}

impl Transfer {
    /// Waits for a permit, and uploads what `start` produces. That is called again for each controller that is tried, and not at
    /// all if the repository already has the part.
    pub async fn dump<'a>(
        &self,
        part: v1::BackupPartRequest,
        streamed: bool,
        mut start: impl FnMut() -> Result<Dump<'a>, String>,
    ) -> Result<(), String> {
        let mut rotation = Rotation::new(self, &part);
        let first = v1::UploadBackupRequest {
            part: Some(v1::BackupPartRequest {
                chunked: true,
                ..part
            }),
            ..v1::UploadBackupRequest::default()
        };
        loop {
            let attempt = async {
                let Some(mut upload) = Upload::open(&rotation.next().await?, first.clone()).await? else {
                    return Ok(());
                };
                let Dump { output, run } = start().map_err(Failure::Permanent)?;
                let (archive_from, total_bytes) = futures::try_join!(
                    run.map_err(Failure::Permanent),
                    self.send_all(&mut upload, output)
                )?;
                let last = v1::UploadBackupRequest {
                    total_bytes: Some(total_bytes),
                    archive_from,
                    streamed,
                    ..v1::UploadBackupRequest::default()
                };
                upload.send(last).await
            };
            let attempt = attempt.await;
            if let Some(result) = rotation.conclude(attempt).await {
                return result;
            }
        }
    }

    /// Returns the size of the content.
    async fn send_all(&self, upload: &mut Upload, output: Reader) -> Result<u64, Failure> {
        let known = upload.known.take().map(Arc::new);
        let encoded = self.cut(output).map_ok(|chunk| {
            let known = known.clone();
            self.blocking(move || encode(chunk, known.as_deref()))
        });
        let encoded = encoded.try_buffered(CONCURRENT_CHUNKS);
        let mut encoded =
            pin!(encoded.map_err(|error| Failure::Permanent(format!("cannot read the dump: {error}"))));
        let mut total_bytes = 0;
        while let Some((data, chunk)) = encoded.try_next().await? {
            total_bytes += chunk
                .as_ref()
                .map_or(data.len() as u64, |chunk| chunk.bytes.into());
            upload.send_data(&data).await?;
            if chunk.is_some() {
                upload
                    .send(v1::UploadBackupRequest {
                        chunk,
                        ..Default::default()
                    })
                    .await?;
            }
        }
        Ok(total_bytes)
    }

    fn cut(&self, reader: Reader) -> impl Stream<Item = io::Result<Bytes>> + Send {
        let batches = stream::try_unfold(Some((reader, Bytes::new())), move |state| async move {
            let Some((mut reader, rest)) = state else {
                return io::Result::Ok(None);
            };
            let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
            buffer.extend_from_slice(&rest);
            let mut has_ended = false;
            while buffer.len() < BUFFER_BYTES && !has_ended {
                has_ended = reader.read_buf(&mut buffer).await? == 0;
            }
            let mut chunks = self.blocking(move || Ok(split(&buffer.freeze()))).await?;
            // The last one ends with the buffer, and not at a boundary.
            let next = (!has_ended).then(|| (reader, chunks.pop().unwrap_or_default()));
            Ok(Some((stream::iter(chunks.into_iter().map(Ok)), next)))
        });
        batches.try_flatten()
    }
}

fn split(data: &Bytes) -> Vec<Bytes> {
    let chunks = FastCDC::new(data, MIN_CHUNK_BYTES, AVERAGE_CHUNK_BYTES, BACKUP_CHUNK_BYTES);
    chunks
        .map(|chunk| data.slice(chunk.offset..chunk.offset + chunk.length))
        .collect()
}

/// Returns what to send of a chunk. Without `known`, the controller takes only plain data.
fn encode(chunk: Bytes, known: Option<&BTreeSet<[u8; 32]>>) -> io::Result<(Bytes, Option<v1::ChunkDigest>)> {
    let Some(known) = known else {
        return Ok((chunk, None));
    };
    let hash = blake3::hash(&chunk);
    let compressed = if known.contains(hash.as_bytes()) {
        Vec::new()
    } else {
        zstd::bulk::compress(&chunk, COMPRESSION_LEVEL)?
    };
    let digest = v1::ChunkDigest {
        hash: hash.as_bytes().to_vec(),
        bytes: chunk.len() as u32,
    };
    Ok((compressed.into(), Some(digest)))
}

/// An upload that has its permit.
pub(super) struct Upload {
    requests: mpsc::Sender<v1::UploadBackupRequest>,
    responses: BackupStream<v1::UploadBackupResponse>,
    /// If the controller takes chunks, the hashes of those that it has.
    known: Option<BTreeSet<[u8; 32]>>,
}

impl Upload {
    /// Waits for a permit. Returns `None` if the data is already stored.
    pub(super) async fn open(
        client: &Client,
        first: v1::UploadBackupRequest,
    ) -> Result<Option<Upload>, Failure> {
        let (requests, receiver) = mpsc::channel(QUEUED_MESSAGES);
        // Cannot fail: the channel is empty.
        let _ = requests.try_send(first);
        let mut responses = client.upload_backup_part(ReceiverStream::new(receiver)).await?;
        let mut known = BTreeSet::new();
        loop {
            let response = responses.next().await?;
            known.extend(response.known.as_chunks::<32>().0);
            if response.stored {
                return Ok(None);
            }
            if response.granted {
                let known = response.chunked.then_some(known);
                return Ok(Some(Upload {
                    requests,
                    responses,
                    known,
                }));
            }
        }
    }

    pub(super) async fn send_data(&mut self, data: &[u8]) -> Result<(), Failure> {
        for data in data.chunks(MESSAGE_BYTES) {
            let data = data.to_vec();
            self.send(v1::UploadBackupRequest {
                data,
                ..Default::default()
            })
            .await?;
        }
        Ok(())
    }

    /// Sends a message. After the last one, waits until the data is stored.
    pub(super) async fn send(&mut self, message: v1::UploadBackupRequest) -> Result<(), Failure> {
        let is_last = message.total_bytes.is_some();
        // A response before the last message can only be an error.
        let response = tokio::select! {
            Ok(()) = self.requests.send(message) => if is_last {
                self.responses.next().await
            } else {
                return Ok(())
            },
            response = self.responses.next() => response,
        };
        if response?.stored && is_last {
            Ok(())
        } else {
            Err(Failure::Transient("the controller did not store the data".into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_insertion_changes_only_the_chunks_around_it() {
        let client = Client::new(["127.0.0.1:1"], Default::default()).unwrap();
        let transfer = Transfer::new(client, env::Env::production());
        let mut data = vec![0; 3 * BUFFER_BYTES + 17];
        blake3::Hasher::new().finalize_xof().fill(&mut data);
        let cut = async |data: &[u8]| -> Vec<Bytes> {
            transfer
                .cut(Box::pin(io::Cursor::new(data.to_vec())))
                .try_collect()
                .await
                .unwrap()
        };
        let before = cut(&data).await;
        assert!(before == split(&data.clone().into()));
        data.splice(1000..1000, *b"inserted");
        let after = cut(&data).await;
        assert!(after.concat() == data);
        assert_eq!(after.iter().filter(|chunk| !before.contains(chunk)).count(), 1);
        assert!(cut(b"").await.is_empty());
    }
}
