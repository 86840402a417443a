//! Goodput and leader stability when the offered load exceeds the peak put rate.

use std::cell::RefCell;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::LocalSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::kv::Connection;
use crate::load::{self, CONNECTIONS, KEYS, Load, Operation, VALUE_BYTES, connect, key, value};
use crate::report::{Section, row};
use crate::scrape::metric;
use crate::system::{DEFAULT_CLUSTER, NODES, System};
use crate::{Options, progress};

/// Number of closed-loop clients that measure the peak.
const CLIENTS: usize = 256;
/// The offered loads as multiples of the peak.
const OVERLOADS: [f64; 2] = [1.5, 3.0];
const LENGTH: Duration = Duration::from_secs(10);
/// Request timeout. Later responses do not count as goodput.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between bursts of requests.
const BURST_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
struct RequestCounts {
    offered: u64,
    succeeded: u64,
    rejected: u64,
    timed_out: u64,
}

/// Pins Holdfast to one CPU and the load generator to another, so that the generator cannot starve the
/// cluster and distort the result.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    progress("overload");
    let all_cpus = format!("0-{}", std::thread::available_parallelism()?.get() - 1);
    pin_to_cpus("0")?;
    let system = System::start(options, DEFAULT_CLUSTER).await;
    let measured = async {
        let system = system?;
        pin_to_cpus("1")?;
        let peak = load::run(
            &system.endpoints,
            &Load::closed_loop(Operation::Put, CLIENTS),
            options.load_length(),
        )
        .await?;
        let before = changes(&system).await?;
        let mut rows = vec![row("peak", "/s", peak.rate)];
        for factor in OVERLOADS {
            let counts = offer(&system.endpoints, factor * peak.rate).await?;
            let share = |count: u64| count as f64 / LENGTH.as_secs_f64() / peak.rate;
            progress(format!(
                "  offered {:.2}, rejected {:.2} and timed out {:.2} of the peak",
                share(counts.offered),
                share(counts.rejected),
                share(counts.timed_out)
            ));
            let measure = format!("goodput at {factor} times the peak");
            rows.push(row(&measure, "", share(counts.succeeded)));
        }
        let moved = changes(&system).await? - before;
        rows.push(row("leadership changes under overload", "", moved));
        system.stop().await?;
        anyhow::Ok(rows)
    };
    let rows = measured.await;
    pin_to_cpus(&all_cpus)?;
    Ok(Section {
        title: "Overload".to_owned(),
        note: format!(
            "Three nodes run on one CPU and the load generator, which does not throttle, on another. A multiple of the \
             peak put rate of {CLIENTS} clients is offered for {} s. Goodput is the rate of puts that succeed within {} \
             s, relative to the peak. Command: `make bench ONLY=overload`.",
            LENGTH.as_secs(),
            REQUEST_TIMEOUT.as_secs()
        ),
        rows: rows?,
    })
}

/// Pins all threads of this process, and the processes it starts from now on, to these CPUs.
fn pin_to_cpus(cpus: &str) -> anyhow::Result<()> {
    let pid = std::process::id().to_string();
    let moved = Command::new("taskset")
        .args(["-a", "-p", "-c", cpus, &pid])
        .output();
    let moved = moved.context("taskset")?;
    ensure!(
        moved.status.success(),
        "taskset: {}",
        String::from_utf8_lossy(&moved.stderr)
    );
    Ok(())
}

/// Total number of leadership changes that the nodes have observed.
async fn changes(system: &System) -> anyhow::Result<f64> {
    let mut all = 0.0;
    for node in 0..NODES {
        all += metric(&system.http_address(node), "holdfast_leadership_changes_total").await?;
    }
    Ok(all)
}

/// Sends `rate` puts per second in an open loop.
async fn offer(endpoints: &[String], rate: f64) -> anyhow::Result<RequestCounts> {
    let connections = connect(endpoints, CONNECTIONS).await?;
    let counts = Rc::new(RefCell::new(RequestCounts::default()));
    let local = LocalSet::new();
    local
        .run_until(async {
            let mut random = SmallRng::seed_from_u64(1);
            let mut ticks = interval(BURST_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let start = Instant::now();
            while start.elapsed() < LENGTH {
                ticks.tick().await;
                let due = (start.elapsed().as_secs_f64() * rate) as u64;
                for number in counts.borrow().offered..due {
                    let connection = connections[number as usize % connections.len()].clone();
                    let key = key(random.random_range(0..KEYS));
                    let value = value(&mut random, VALUE_BYTES);
                    tokio::task::spawn_local(send_put(connection, key, value, counts.clone()));
                }
                counts.borrow_mut().offered = due;
            }
        })
        .await;
    local.await;
    Ok(Rc::try_unwrap(counts)
        .map(RefCell::into_inner)
        .unwrap_or_default())
}

async fn send_put(
    mut connection: Connection,
    key: Vec<u8>,
    value: Vec<u8>,
    counts: Rc<RefCell<RequestCounts>>,
) {
    let result = timeout(REQUEST_TIMEOUT, connection.put(key, value)).await;
    let mut counts = counts.borrow_mut();
    match result {
        Ok(Ok(_)) => counts.succeeded += 1,
        Ok(Err(_)) => counts.rejected += 1,
        Err(_) => counts.timed_out += 1,
    }
}
