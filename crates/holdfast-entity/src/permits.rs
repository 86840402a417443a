//! Limits how many steps with one name run at once in this process. In a cluster, the controllers apply the same limit to all
//! members together, and this one bounds the number of steps that ask them.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The semaphores in use, by a step's name and its limit.
#[derive(Default)]
pub(crate) struct Permits(Mutex<BTreeMap<(String, u32), Weak<Semaphore>>>);

impl Permits {
    pub(crate) async fn acquire(&self, name: &str, limit: u32) -> OwnedSemaphorePermit {
        let acquired = self.semaphore(name, limit).acquire_owned().await;
        acquired.expect("the semaphore is never closed")
    }

    fn semaphore(&self, name: &str, limit: u32) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        let key = (name.to_owned(), limit);
        all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(limit as usize));
            all.insert(key, Arc::downgrade(&semaphore));
            semaphore
        })
    }
}
