//! A thousand watchers of one range under a steady write load: whether all events arrive, their latency, and
//! the effect on write throughput.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use hdrhistogram::Histogram;
use testkit::Wait;
use tokio::task::LocalSet;
use tokio::time::{Instant, MissedTickBehavior};

use crate::kv::{Connection, WatchStream};
use crate::load::{CONNECTIONS, VALUE_BYTES, connect, histogram};
use crate::report::{Section, medians};
use crate::system::{Kind, System};
use crate::{Options, progress};

const WATCHERS: usize = 1000;
const PUTS_PER_SECOND: u32 = 500;
/// Number of writer tasks that share the rate.
const WRITERS: u32 = 16;
const WRITE_DURATION: Duration = Duration::from_secs(10);
/// How long to wait for outstanding events after the writes end.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

struct DeliveryStats {
    latency_us: Histogram<u64>,
    events: u64,
}

struct Outcome {
    put_rate: f64,
    delivered: f64,
    p50_ms: f64,
    p99_ms: f64,
}

/// Measures both systems, first without watchers, then with.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut results = Vec::new();
    for kind in [Kind::Etcd { which: 0 }, Kind::Holdfast { partitions: 16 }] {
        progress(format!("watchers: {kind:?}"));
        let system = System::start(options, kind).await?;
        let baseline = one_run(&system, 0).await?;
        let watched = one_run(&system, WATCHERS).await?;
        progress(format!(
            "  puts {:.0}/s alone, {:.0}/s watched; delivered {:.2} %, p50 {:.1} ms, p99 {:.1} ms",
            baseline.put_rate, watched.put_rate, watched.delivered, watched.p50_ms, watched.p99_ms
        ));
        system.stop().await?;
        results.push((watched.put_rate / baseline.put_rate, watched));
    }
    let row = |measure: &str, unit: &'static str, pick: fn(&(f64, Outcome)) -> f64| {
        medians(measure, unit, &[pick(&results[1])], &[pick(&results[0])])
    };
    let rows = vec![
        row("events delivered", "%", |r| r.1.delivered),
        row("1000 watchers, delivery p50", "ms", |r| r.1.p50_ms),
        row("1000 watchers, delivery p99", "ms", |r| r.1.p99_ms),
        row("put rate relative to no watchers", "", |r| r.0),
    ];
    let note = format!(
        "{WATCHERS} watch streams over {CONNECTIONS} connections to all nodes, with {PUTS_PER_SECOND} \
         puts/s offered. The watchers share two cores with the cluster, so the latency includes their own \
         processing. Command: `make bench ONLY=watchers`."
    );
    Ok(Section {
        title: "Watch fan-out".to_string(),
        note,
        rows,
    })
}

async fn one_run(system: &System, watchers: usize) -> anyhow::Result<Outcome> {
    let start = Instant::now();
    let connections = connect(&system.endpoints, CONNECTIONS).await?;
    let received = Rc::new(RefCell::new(DeliveryStats {
        latency_us: histogram()?,
        events: 0,
    }));
    let local = LocalSet::new();
    local
        .run_until(async {
            for index in 0..watchers {
                let mut connection = connections[index % CONNECTIONS].clone();
                let responses = connection
                    .watch(b"watched/".to_vec(), b"watched0".to_vec())
                    .await?;
                tokio::task::spawn_local(watcher(responses, received.clone(), start));
            }
            let writes_start = Instant::now();
            let writers =
                (0..WRITERS).map(|n| writer(connections[n as usize % CONNECTIONS].clone(), n, start));
            let puts: u64 = futures::future::try_join_all(writers).await?.iter().sum();
            let put_rate = puts as f64 / writes_start.elapsed().as_secs_f64();
            let expected = puts * watchers as u64;
            wait_delivered(&received, expected).await;
            let received = received.borrow();
            let ms = |quantile: f64| received.latency_us.value_at_quantile(quantile) as f64 / 1000.0;
            let delivered = if expected == 0 {
                100.0
            } else {
                received.events as f64 / expected as f64 * 100.0
            };
            Ok(Outcome {
                put_rate,
                delivered,
                p50_ms: ms(0.5),
                p99_ms: ms(0.99),
            })
        })
        .await
}

async fn wait_delivered(received: &Rc<RefCell<DeliveryStats>>, expected: u64) {
    let check = async || (received.borrow().events >= expected).then_some(()).ok_or(());
    // The caller reports the events that are still missing.
    let _ = Wait::up_to(DELIVERY_TIMEOUT)
        .every(Duration::from_millis(20))
        .retry(check)
        .await;
}

/// Writes at this task's share of the rate. Each value starts with the time of its put.
async fn writer(mut connection: Connection, number: u32, start: Instant) -> anyhow::Result<u64> {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) * WRITERS / PUTS_PER_SECOND);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let ends = Instant::now() + WRITE_DURATION;
    let mut puts = 0;
    while Instant::now() < ends {
        ticks.tick().await;
        let mut value = vec![b'x'; VALUE_BYTES];
        value[..8].copy_from_slice(&(start.elapsed().as_micros() as u64).to_be_bytes());
        connection
            .put(format!("watched/{number}").into_bytes(), value)
            .await?;
        puts += 1;
    }
    Ok(puts)
}

async fn watcher(mut responses: WatchStream, received: Rc<RefCell<DeliveryStats>>, start: Instant) {
    while let Ok(Some(events)) = responses.message().await {
        let now_us = start.elapsed().as_micros() as u64;
        let mut received = received.borrow_mut();
        for written_us in &events.timestamps {
            received
                .latency_us
                .saturating_record(now_us.saturating_sub(*written_us).max(1));
        }
        received.events += events.timestamps.len() as u64;
    }
}
