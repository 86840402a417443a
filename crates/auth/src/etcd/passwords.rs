//! Hashes passwords with bcrypt, as etcd does, on a bounded number of blocking threads.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::HashParts;
use env::Blocking;
use node::Core;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::{INVALID_MANAGEMENT, NO_PASSWORD_USER};
use crate::rate_limit::too_many_requests;

/// etcd's default. Each increment doubles the time.
const COST: u32 = 10;
/// The highest cost of a hash that is supplied or imported. It takes about a second.
const MAX_COST: u32 = 14;
/// Maximum number of threads that hash. They also get at most half of the CPUs.
const MAX_THREADS: usize = 4;
/// Maximum number of requests that wait for a thread.
const MAX_WAITING: usize = 256;
/// The retry hint for a request that finds the queue full.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A password in plain text. It cannot be formatted.
pub struct Password(pub(super) Vec<u8>);

impl From<String> for Password {
    /// Keeps only what bcrypt uses, so that waiting requests hold little memory.
    fn from(text: String) -> Password {
        Password(text.bytes().take(72).collect())
    }
}

/// The threads that hash, and the queue for them.
pub(super) struct Hashers {
    threads: Arc<Semaphore>,
    queue: Semaphore,
}

impl Default for Hashers {
    fn default() -> Hashers {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Hashers {
            threads: Arc::new(Semaphore::new((cpus / 2).clamp(1, MAX_THREADS))),
            queue: Semaphore::new(MAX_WAITING),
        }
    }
}

impl Hashers {
    /// Waits for a thread. Only the client's deadline applies, so that many clients can start at the same time.
    pub(super) async fn acquire(&self, core: &Core) -> Result<Hasher, Status> {
        let busy = || too_many_requests("too many passwords are waiting to be hashed", RETRY_DELAY);
        let _queued = self.queue.try_acquire().map_err(|_| busy())?;
        Ok(Hasher {
            permit: self.threads.clone().acquire_owned().await.map_err(|_| busy())?,
            blocking: core.env().blocking,
        })
    }
}

/// The right to compute one hash.
pub(super) struct Hasher {
    permit: OwnedSemaphorePermit,
    blocking: Blocking,
}

impl Hasher {
    pub(super) async fn hash(self, password: Password) -> Result<String, Status> {
        let hashed = self.run(move || bcrypt::hash(password.0, COST)).await?;
        hashed.map_err(|error| Status::internal(format!("failed to hash the password: {error}")))
    }

    /// Whether a password matches a hash. If the hash is not usable, as for an unknown user, it takes the usual
    /// time and returns `None`.
    pub(super) async fn verify(self, password: Password, hash: String) -> Result<Option<bool>, Status> {
        let verify = move || {
            if is_usable(&hash) {
                return bcrypt::verify(password.0, &hash).ok();
            }
            let _ = std::hint::black_box(bcrypt::hash(password.0, COST));
            None
        };
        self.run(verify).await
    }

    /// The thread keeps the permit, because cancelling the request does not stop it.
    async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let Hasher { permit, blocking } = self;
        let work = move || {
            let _permit = permit;
            work()
        };
        Ok(blocking.run(work).await?)
    }
}

fn is_usable(hash: &str) -> bool {
    let parts = hash.parse::<HashParts>();
    parts.is_ok_and(|parts| (4..=MAX_COST).contains(&parts.get_cost()))
}

/// Decodes a request's `hashedPassword`.
pub(super) fn decode_hash(encoded: &str) -> Result<String, Status> {
    let decoded = BASE64_STANDARD.decode(encoded);
    let decoded = decoded.map_err(|_| NO_PASSWORD_USER.status("hashedPassword is not valid base64"))?;
    String::from_utf8(decoded)
        .ok()
        .filter(|hash| is_usable(hash))
        .ok_or_else(|| {
            INVALID_MANAGEMENT.status(&format!(
                "hashedPassword must be a bcrypt hash with a cost of 4 to {MAX_COST}"
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supplied_hash_must_be_bcrypt_of_bounded_cost() {
        let hash = bcrypt::hash("secret", 4).unwrap();
        let accepts = |hash: &str| decode_hash(&BASE64_STANDARD.encode(hash)).is_ok();
        let with_cost = |cost| accepts(&hash.replacen("$04$", cost, 1));
        assert_eq!(
            ["$03$", "$04$", "$14$", "$15$"].map(with_cost),
            [false, true, true, false]
        );
        assert!(!accepts("secret") && decode_hash(&hash).is_err());
    }
}
