//! Tests that the leader's wall clock affects neither the partition clock nor leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use env::Clock;
use machine::Query;
use machine::command::{Body, LeaseGrant, Tick};
use machine::query::{LeaseQuery, QueryKind, QueryResult};
use raft::Replica;
use tokio::time::Instant;

use crate::kit::*;

const TEN_YEARS_MS: i64 = 10 * 365 * 24 * 3600 * 1000;
const LEASE_S: i64 = 600;
/// Tolerance for rounding to milliseconds.
const SLACK: Duration = Duration::from_millis(10);

/// A clock with an offset on its wall time.
struct SkewedClock {
    clock: Arc<dyn Clock>,
    offset_ms: AtomicI64,
}

impl Clock for SkewedClock {
    fn now(&self) -> Duration {
        self.clock.now()
    }

    fn wall_ms(&self) -> u64 {
        self.clock
            .wall_ms()
            .saturating_add_signed(self.offset_ms.load(Ordering::SeqCst))
    }
}

/// The lease's remaining TTL according to the replica's partition clock.
fn remaining_ttl(replica: &Replica) -> Duration {
    let query = Query {
        slot: slot(),
        namespace: NAMESPACE,
        kind: Some(QueryKind::Lease(LeaseQuery {
            id: 7,
            keys: false,
            renewed_ms: 0,
        })),
        clock_ms: replica.clock_ms(),
        accepts_encoded: false,
        slot_epoch: 0,
    };
    let response = machine::execute_query(&*replica.store().latest(), &query).unwrap();
    match response.result {
        Some(QueryResult::Lease(lease)) => Duration::from_millis(lease.remaining_ms.max(0) as u64),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn leader_wall_clock_skew_has_no_effect() {
    let skewed = |n: u64| {
        let clock = virtual_env().clock;
        let offset_ms = AtomicI64::new(0);
        (n, Arc::new(SkewedClock { clock, offset_ms }))
    };
    let clocks: BTreeMap<u64, Arc<SkewedClock>> = (1..=3).map(skewed).collect();
    let given = clocks
        .iter()
        .map(|(n, clock)| (*n, clock.clone() as Arc<dyn Clock>));
    let setup = Setup {
        timing: short_timing(),
        clocks: given.collect(),
        ..Setup::default()
    };
    let mut cluster = Cluster::with_setup(3, setup).await;
    cluster.form(&[1, 2, 3]).await;
    let first = cluster.replica(cluster.wait_leader().await);
    let grant = Body::LeaseGrant(LeaseGrant {
        id: 7,
        ttl_s: LEASE_S,
    });
    first.propose(command(grant), TIMEOUT).await.unwrap();
    let start = Instant::now();
    let mut clock_ms = first.clock_ms();
    drop(first);
    // The wall clock is ahead on the first leader, behind on the second, and ahead on the third.
    for offset_ms in [TEN_YEARS_MS, -TEN_YEARS_MS, TEN_YEARS_MS] {
        let leader = cluster.wait_leader().await;
        clocks[&leader].offset_ms.store(offset_ms, Ordering::SeqCst);
        for n in 0..5 {
            cluster.put_with_retry("tick", &n.to_string()).await;
            let replica = cluster.replica(leader);
            // Ignore errors: a leader change at this point is harmless.
            let _ = replica.propose(command(Body::Tick(Tick {})), TIMEOUT).await;
        }
        let replica = cluster.replica(cluster.wait_leader().await);
        replica.read_index(TIMEOUT).await.unwrap();
        let now_ms = replica.clock_ms();
        let spent = start.elapsed();
        assert!(
            now_ms >= clock_ms,
            "the clock went back from {clock_ms} to {now_ms}"
        );
        let moved = Duration::from_millis(now_ms - clock_ms);
        assert!(
            moved <= spent + SLACK,
            "the clock moved by {moved:?} in {spent:?}"
        );
        let granted = Duration::from_secs(LEASE_S as u64);
        let ttl = remaining_ttl(&replica);
        assert!(
            ttl <= granted && ttl + spent + SLACK >= granted,
            "{ttl:?} of {granted:?} left after {spent:?}"
        );
        clock_ms = now_ms;
        drop(replica);
        // The next leader continues from the log, so the reading has to be in it.
        cluster.put_with_retry("tick", "last").await;
        cluster.kill(leader).await;
        cluster.wait_leader().await;
        cluster.restart(leader).await;
    }
}
