//! This build against the previous release. Both clusters stay up and are measured in alternating rounds.

use std::time::Duration;

use anyhow::Context;
use testkit::Wait;
use tokio::process::Child;
use tokio::time::Instant;
use types::limits::DEFAULT_PARTITIONS;

use super::voters::{CLIENTS, Contender, rates, stop};
use super::{Namespace, create_namespaces, entities, median};
use crate::kv::Connection;
use crate::load::{self, Load, Operation, key};
use crate::process::{self, LaunchCommand};
use crate::report::{Row, Section, medians, row};
use crate::system::{DEFAULT_CLUSTER, NODES, Setup, System};
use crate::{Options, progress};

/// Enough namespaces that nearly every partition gets one.
const NAMESPACES: usize = 3 * DEFAULT_PARTITIONS as usize;
const RESUME_WAIT: Wait = Wait::up_to(Duration::from_secs(120)).every(Duration::from_millis(20));

/// Compares puts, a restart of all controllers, and durable calls with those of the `--released` binary.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let released = options.released.clone().context("this part needs --released")?;
    progress(format!("release: compare with {}", released.display()));
    let mut contenders = Vec::new();
    for program in [None, Some(released.clone())] {
        let setup = Setup {
            program,
            ..Setup::new(NODES, DEFAULT_PARTITIONS)
        };
        let system = System::start_holdfast(options, &setup).await?;
        contenders.push(Contender::new(system, DEFAULT_CLUSTER).await?);
    }
    let mut rows = Vec::new();
    for (measure, clients) in [("put, one client", 1), ("put, three voters", CLIENTS)] {
        let rates = rates(options, &contenders, Load::closed_loop(Operation::Put, clients)).await?;
        rows.extend(compare(measure, "/s", &rates));
    }
    let seconds = outages(options, &mut contenders).await?;
    rows.extend(compare("restart of all controllers", "s", &seconds));
    stop(contenders).await?;
    rows.extend(entities::against_release(options, &released).await?);
    Ok(Section {
        title: "Three voters against the release".to_owned(),
        note: format!(
            "A default cluster of this build and one of the release take the puts of one and of {CLIENTS} clients in \
             alternating rounds. Then, after a round of puts, all controllers of one are killed and started together, and the \
             time runs until each of {NAMESPACES} namespaces has taken a put. Durable calls are those of `entities`, with this \
             build's member and callers on both clusters. Command: `make bench ONLY=release`."
        ),
        rows,
    })
}

/// `rounds` holds this build's results and then the release's.
pub(super) fn compare(measure: &str, unit: &'static str, rounds: &[Vec<f64>]) -> [Row; 3] {
    let ratio = median(rounds[0].clone()) / median(rounds[1].clone());
    [
        medians(measure, unit, &rounds[0], &[]),
        medians(&format!("{measure}, the release"), unit, &rounds[1], &[]),
        row(&format!("{measure}, relative to the release"), "x", ratio),
    ]
}

/// Returns the seconds that each contender needed in each round to take writes again. Its nodes are killed on return.
async fn outages(options: &Options, contenders: &mut [Contender]) -> anyhow::Result<Vec<Vec<f64>>> {
    let mut namespaces = Vec::new();
    for contender in contenders.iter() {
        namespaces.push(create_namespaces(&contender.system, NAMESPACES).await?);
    }
    let load = Load::closed_loop(Operation::Put, CLIENTS);
    let mut seconds = vec![Vec::new(); contenders.len()];
    let mut restarted = Vec::new();
    for _ in 0..options.rounds {
        for (index, contender) in contenders.iter_mut().enumerate() {
            load::run(&contender.endpoints, &load, options.load_length()).await?;
            let launches = process::kill_all(&contender.system.pids).await?;
            let started = Instant::now();
            restarted.extend(start_all(&mut contender.system, &launches)?);
            wait_writable(&contender.endpoints[0], &namespaces[index]).await?;
            seconds[index].push(started.elapsed().as_secs_f64());
        }
    }
    progress(format!("  writes resumed after {seconds:.2?} s"));
    Ok(seconds)
}

fn start_all(system: &mut System, launches: &[LaunchCommand]) -> anyhow::Result<Vec<Child>> {
    let mut children = Vec::new();
    for (pid, launch) in system.pids.iter_mut().zip(launches) {
        let child = launch.start(&system.dir.join(format!("after-{pid}.log")))?;
        *pid = child.id().context("a restarted node has exited")?;
        children.push(child);
    }
    Ok(children)
}

async fn wait_writable(endpoint: &str, namespaces: &[Namespace]) -> anyhow::Result<()> {
    let connection = RESUME_WAIT
        .retry(async || Connection::open(endpoint).await)
        .await?;
    let writes = namespaces.iter().map(async |namespace| {
        let mut connection = connection.in_namespace(&namespace.name)?;
        let put = async || connection.put(key(0), Vec::new()).await;
        let written = RESUME_WAIT.retry(put).await;
        written.with_context(|| format!("write to {} after the restart", namespace.name))
    });
    futures::future::try_join_all(writes).await.map(drop)
}
