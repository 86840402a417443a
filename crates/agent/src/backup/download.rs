//! Downloads a part of a backup as a stream.

use std::io;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_client::{BackupStream, v1};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::{CONCURRENT_CHUNKS, Failure, Rotation, Transfer};

/// A part whose download has begun.
pub struct Download<'a> {
    /// Whether a hook wrote it to a pipe. Each piece is then verified before it is returned, and otherwise perhaps only at the end.
    pub is_streamed: bool,
    pub pieces: BoxStream<'a, Result<Vec<u8>, String>>,
}

impl Download<'_> {
    /// Writes the whole part.
    pub async fn copy_to(mut self, writer: &mut (impl AsyncWrite + Unpin)) -> Result<(), String> {
        while let Some(piece) = self.pieces.try_next().await? {
            writer
                .write_all(&piece)
                .await
                .map_err(|error| format!("cannot pass the backup on: {error}"))?;
        }
        Ok(())
    }
}

/// The messages of a download, across failures of controllers.
struct Receiver<'a> {
    rotation: Rotation<'a>,
    /// Its `offset` is the size of the content that has been returned.
    part: v1::BackupPartRequest,
    /// With the size of the plain data that it has delivered, which begins at the start of the part.
    connection: Option<(BackupStream<v1::BackupChunk>, u64)>,
}

impl Receiver<'_> {
    /// Returns the next whole chunk, or the next plain data.
    async fn next(&mut self) -> Result<Option<v1::BackupChunk>, String> {
        loop {
            let attempt = self.receive().await;
            match attempt {
                Ok(_) => self.rotation.failing_since = None,
                Err(_) => self.connection = None,
            }
            if let Some(result) = self.rotation.conclude(attempt).await {
                return result;
            }
        }
    }

    async fn receive(&mut self) -> Result<Option<v1::BackupChunk>, Failure> {
        let (messages, position) = match &mut self.connection {
            Some(connection) => connection,
            empty => empty.insert((
                self.rotation
                    .next()
                    .await?
                    .download_backup_part(self.part.clone())
                    .await?,
                0,
            )),
        };
        let mut data = Vec::new();
        loop {
            let mut message = messages.next().await?;
            if message.verified {
                return Ok(None);
            }
            data.append(&mut message.data);
            if let Some(chunk) = &message.chunk {
                self.part.offset += u64::from(chunk.bytes);
            } else if message.compressed {
                continue;
            } else {
                let repeated = self.part.offset.saturating_sub(*position).min(data.len() as u64);
                *position += data.len() as u64;
                data.drain(..repeated as usize);
                self.part.offset += data.len() as u64;
            }
            return Ok(Some(v1::BackupChunk { data, ..message }));
        }
    }
}

impl Transfer {
    /// Begins to download a part.
    pub async fn download(&self, part: v1::BackupPartRequest) -> Result<Download<'_>, String> {
        let mut receiver = Receiver {
            rotation: Rotation::new(self, &part),
            part: v1::BackupPartRequest {
                chunked: true,
                ..part
            },
            connection: None,
        };
        let Some(first) = receiver.next().await? else {
            return Ok(Download {
                is_streamed: false,
                pieces: stream::empty().boxed(),
            });
        };
        let is_streamed = first.streamed;
        let rest = stream::try_unfold(receiver, |mut receiver| async move {
            Ok::<_, String>(receiver.next().await?.map(|message| (message, receiver)))
        });
        let decoded = stream::iter([Ok(first)])
            .chain(rest)
            .map_ok(move |message| async move {
                let decoded = self.blocking(move || decode(message)).await;
                decoded.map_err(|error| format!("the backup is corrupt: {error}"))
            });
        Ok(Download {
            is_streamed,
            pieces: decoded.try_buffered(CONCURRENT_CHUNKS).boxed(),
        })
    }
}

fn decode(message: v1::BackupChunk) -> io::Result<Vec<u8>> {
    let Some(digest) = message.chunk else {
        return Ok(message.data);
    };
    let content = zstd::bulk::decompress(&message.data, digest.bytes as usize)?;
    if blake3::hash(&content) != digest.hash[..] {
        return Err(io::Error::other("a chunk does not match its hash"));
    }
    Ok(content)
}
