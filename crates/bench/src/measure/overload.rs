//! Three times as many puts as the cluster can take: how many are still done, and whether leaders stay.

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
use crate::report::{Section, Target, row};
use crate::scrape::metric;
use crate::system::{Kind, NODES, System};
use crate::{Options, say};

/// Clients that find the peak.
const CLIENTS: usize = 256;
/// How many times the peak is offered.
const TIMES: f64 = 3.0;
const LENGTH: Duration = Duration::from_secs(10);
/// An answer that comes later is worth nothing.
const PATIENCE: Duration = Duration::from_secs(2);
/// Between two waves of requests.
const WAVE: Duration = Duration::from_millis(5);

#[derive(Default)]
struct Seen {
    offered: u64,
    done: u64,
    refused: u64,
    late: u64,
}

/// Measures Holdfast on one processor, with the load on the others: a load that takes the cluster's processor time would be
/// measured in its place.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    say("overload");
    move_to("0")?;
    let system = System::start(options, Kind::Holdfast { partitions: 16 }).await;
    let measured = async {
        let system = system?;
        move_to("1")?;
        let peak = load::run(
            &system.endpoints,
            &Load::of(Operation::Put, CLIENTS),
            options.load_length(),
        )
        .await?;
        let before = changes(&system).await?;
        let seen = offer(&system.endpoints, TIMES * peak.rate).await?;
        let moved = changes(&system).await? - before;
        system.stop().await?;
        anyhow::Ok((peak.rate, seen, moved))
    };
    let measured = measured.await;
    move_to(&format!("0-{}", std::thread::available_parallelism()?.get() - 1))?;
    let (peak, seen, moved) = measured?;
    let rate = |count: u64| count as f64 / LENGTH.as_secs_f64();
    Ok(Section {
        title: "Overload".to_owned(),
        note: format!(
            "Three nodes on one processor, the load on another. {TIMES:.0} times the peak of {CLIENTS} clients is offered for {} s; an \
             answer counts within {} s.",
            LENGTH.as_secs(),
            PATIENCE.as_secs()
        ),
        rows: vec![
            row("peak", "/s", peak, Target::None),
            row("offered", "/s", rate(seen.offered), Target::None),
            row(
                "done, of the peak",
                "",
                rate(seen.done) / peak,
                Target::AtLeast(0.8),
            ),
            row("refused", "/s", rate(seen.refused), Target::None),
            row("too late", "/s", rate(seen.late), Target::None),
            row("changes of leadership", "", moved, Target::AtMost(0.0)),
        ],
        plot: None,
    })
}

/// Has all threads of this process, and those it starts from now on, run on these processors.
fn move_to(processors: &str) -> anyhow::Result<()> {
    let me = std::process::id().to_string();
    let moved = Command::new("taskset")
        .args(["-a", "-p", "-c", processors, &me])
        .output();
    let moved = moved.context("taskset")?;
    ensure!(
        moved.status.success(),
        "taskset: {}",
        String::from_utf8_lossy(&moved.stderr)
    );
    Ok(())
}

/// Changes of leadership that the nodes have seen.
async fn changes(system: &System) -> anyhow::Result<f64> {
    let mut all = 0.0;
    for node in 0..NODES {
        all += metric(&system.http_address(node), "holdfast_leadership_changes_total").await?;
    }
    Ok(all)
}

/// Sends so many puts a second, whatever becomes of those before.
async fn offer(endpoints: &[String], rate: f64) -> anyhow::Result<Seen> {
    let connections = connect(endpoints, CONNECTIONS).await?;
    let seen = Rc::new(RefCell::new(Seen::default()));
    let local = LocalSet::new();
    local
        .run_until(async {
            let mut random = SmallRng::seed_from_u64(1);
            let mut waves = interval(WAVE);
            waves.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let begun = Instant::now();
            while begun.elapsed() < LENGTH {
                waves.tick().await;
                let due = (begun.elapsed().as_secs_f64() * rate) as u64;
                for number in seen.borrow().offered..due {
                    let connection = connections[number as usize % connections.len()].clone();
                    let put = (key(random.random_range(0..KEYS)), value(&mut random, VALUE_BYTES));
                    tokio::task::spawn_local(one(connection, put, seen.clone()));
                }
                seen.borrow_mut().offered = due;
            }
        })
        .await;
    local.await;
    Ok(Rc::try_unwrap(seen).map(RefCell::into_inner).unwrap_or_default())
}

async fn one(mut connection: Connection, (key, value): (Vec<u8>, Vec<u8>), seen: Rc<RefCell<Seen>>) {
    let answered = timeout(PATIENCE, connection.put(key, value)).await;
    let mut seen = seen.borrow_mut();
    match answered {
        Ok(Ok(_)) => seen.done += 1,
        Ok(Err(_)) => seen.refused += 1,
        Err(_) => seen.late += 1,
    }
}
