//! Aborts the multipart uploads that fail or are cancelled. A store keeps the parts of an unfinished upload,
//! and charges for them, but shows them in no listing.

use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload, UploadPart};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tracing::Instrument;

use crate::error::{Cause, Error};
use crate::repository::Repository;
use crate::retry::Retry;

/// A multipart upload. Unless it has completed, dropping it aborts it in the background.
pub(super) struct Multipart {
    /// `None` once completed.
    upload: Option<Box<dyn MultipartUpload>>,
    repository: Repository,
    path: Path,
    /// Keeps [`Repository::wait_for_multipart_uploads`] waiting.
    open: watch::Receiver<()>,
}

impl Multipart {
    pub async fn start(repository: &Repository, path: &Path) -> Result<Multipart, Error> {
        let mut multipart = Multipart {
            upload: None,
            repository: repository.clone(),
            path: path.clone(),
            open: repository.multipart_uploads.subscribe(),
        };
        // The request outlives a cancelled caller, because only its response has the id that an abort needs.
        let starting = async move {
            let repository = &multipart.repository;
            let path = &multipart.path;
            let request = repository.store.put_multipart(path);
            multipart.upload = Some(repository.request_once("start uploading", path, request).await?);
            Ok(multipart)
        };
        let started = tokio::spawn(starting.in_current_span()).await;
        started.map_err(|error| Error::new("start uploading", path, Cause::Local(error.to_string())))?
    }

    pub fn put_part(&mut self, part: PutPayload) -> UploadPart {
        let upload = self.upload.as_mut().expect("completing consumes the upload");
        upload.put_part(part)
    }

    pub async fn complete(mut self) -> Result<(), Error> {
        let upload = self.upload.as_mut().expect("completing consumes the upload");
        self.repository
            .request_once("finish uploading", &self.path, upload.complete())
            .await?;
        self.upload = None;
        Ok(())
    }
}

impl Drop for Multipart {
    fn drop(&mut self) {
        let (Some(upload), Ok(runtime)) = (self.upload.take(), Handle::try_current()) else {
            return;
        };
        let repository = self.repository.clone();
        let path = self.path.clone();
        let open = self.open.clone();
        let aborting = async move {
            if let Err(error) = repository.abort(upload, &path).await {
                tracing::warn!(%error, "failed to abort a multipart upload; its parts remain");
            }
            drop(open);
        };
        runtime.spawn(aborting.in_current_span());
    }
}

impl Repository {
    async fn abort(&self, mut upload: Box<dyn MultipartUpload>, path: &Path) -> Result<(), Error> {
        let mut retry = Retry::new(&*self.env.rng, &self.config);
        loop {
            match self.request_once("abort upload of", path, upload.abort()).await {
                Ok(()) => return Ok(()),
                // An earlier request to complete or abort it took effect.
                Err(error) if error.cause == Cause::Missing => return Ok(()),
                Err(error) if retry.back_off(&error.cause).await => self.count_retry(&error),
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until every multipart upload has been completed or aborted. A process that cancels its uploads
    /// calls this before it exits.
    pub async fn wait_for_multipart_uploads(&self) {
        self.multipart_uploads.closed().await;
    }
}
