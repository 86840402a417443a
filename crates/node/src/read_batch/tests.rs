//! Tests of ReadIndex batching.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Semaphore;

use super::*;

const KEY: (PartitionId, NodeId) = (PartitionId(3), NodeId(7));

/// A fake leader whose index grows with each request, so that an index identifies its request.
struct FakeLeader {
    batcher: Arc<ReadIndexBatcher>,
    requests: Arc<AtomicU64>,
    responses: Arc<Semaphore>,
}

impl FakeLeader {
    fn new() -> FakeLeader {
        FakeLeader {
            batcher: Arc::default(),
            requests: Arc::default(),
            responses: Arc::new(Semaphore::new(0)),
        }
    }

    fn read(&self, remaining: Duration) -> impl Future<Output = Result<u64, AttemptError>> + use<> {
        let (batcher, requests, responses) = (
            self.batcher.clone(),
            self.requests.clone(),
            self.responses.clone(),
        );
        async move {
            let request = move || {
                let (requests, responses) = (requests.clone(), responses.clone());
                async move {
                    let index = requests.fetch_add(1, Ordering::SeqCst) + 1;
                    responses.acquire().await.expect("open").forget();
                    Ok(ReadPoint {
                        term: 1,
                        leader: ReplicaId(1),
                        index,
                    })
                }
            };
            let point = batcher.wait(KEY, remaining, request).await?;
            Ok(point.index)
        }
    }

    fn spawn_read(&self) -> tokio::task::JoinHandle<Result<u64, AttemptError>> {
        tokio::spawn(self.read(Duration::from_secs(60)))
    }

    /// Yields until all runnable tasks have run.
    async fn settle(&self) {
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn reads_share_a_request_sent_after_they_arrived() {
    let leader = FakeLeader::new();
    let early = [leader.spawn_read(), leader.spawn_read()];
    leader.settle().await;
    assert_eq!(leader.requests.load(Ordering::SeqCst), 1, "one request for both");
    let late = [leader.spawn_read(), leader.spawn_read(), leader.spawn_read()];
    leader.settle().await;
    assert_eq!(
        leader.requests.load(Ordering::SeqCst),
        1,
        "the next request must wait"
    );
    leader.responses.add_permits(2);
    for waiter in early {
        assert_eq!(waiter.await.expect("no panic"), Ok(1));
    }
    for waiter in late {
        assert_eq!(
            waiter.await.expect("no panic"),
            Ok(2),
            "the first request was sent before these reads arrived"
        );
    }
    leader.settle().await;
    assert!(
        leader.batcher.0.lock().is_empty(),
        "an idle batcher must be empty"
    );
}

#[tokio::test]
async fn read_times_out_at_its_own_deadline() {
    let leader = FakeLeader::new();
    let result = leader.read(Duration::from_millis(20)).await;
    assert!(matches!(result, Err(AttemptError::Unknown(_))), "{result:?}");
    leader.responses.add_permits(1);
    leader.settle().await;
    assert!(leader.batcher.0.lock().is_empty());
}
