//! How long entities are unavailable when their shards change owners, after a failure or as planned.

use std::cell::Cell;
use std::time::Duration;

use futures::future::try_join_all;
use holdfast_entity::Entities;
use tokio::time::{Instant, sleep};

use super::application::Application;
use super::{Call, counter, servers};
use crate::process::{self, Signal};
use crate::report::{Row, medians};
use crate::{Options, progress};

const SHARDS: usize = 16;
/// The interval of a member's heartbeats.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// Measures each event once per round.
pub async fn run(options: &Options) -> anyhow::Result<Vec<Row>> {
    progress("entities: failovers and moves");
    let application = Application::start(options, SHARDS).await?;
    let _survivor = application.join(&mut servers::member()?, 1).await?;
    let entities = application.callers();
    let in_shard = |shard| {
        (0..)
            .map(counter)
            .find(|name| types::entity::shard(name, SHARDS) == shard)
    };
    let names: Vec<String> = (0..SHARDS).filter_map(in_shard).collect();
    let [mut killed, mut frozen, mut joined, mut stopped] = [const { Vec::new() }; 4];
    for _ in 0..options.rounds {
        for (signal, samples) in [(Signal::KILL, &mut killed), (Signal::STOP, &mut frozen)] {
            let victim = application.join(&mut servers::member()?, 2).await?;
            // The time that is left of the lease depends on the last heartbeat.
            sleep(HEARTBEAT.mul_f64(rand::random())).await;
            call_all(&entities, &names).await?;
            let started = Instant::now();
            process::signal(victim.pid, signal)?;
            call_all(&entities, &names).await?;
            samples.push(started.elapsed().as_secs_f64());
            drop(victim);
            application.wait_balanced(1).await?;
        }
        let mut command = servers::member()?;
        let (member, pause_ms) = longest_call(&entities, &names, application.join(&mut command, 2)).await?;
        joined.push(pause_ms);
        process::signal(member.pid, Signal::TERM)?;
        let exit = process::wait_exited(member.pid, super::CALL_TIMEOUT);
        stopped.push(longest_call(&entities, &names, exit).await?.1);
        application.wait_balanced(1).await?;
    }
    Ok(vec![
        medians("owner killed, until its entities respond", "s", &killed, &[]),
        medians("owner frozen, until its entities respond", "s", &frozen, &[]),
        medians("shards move to a new member, pause", "ms", &joined, &[]),
        medians("shards move off a stopping member, pause", "ms", &stopped, &[]),
    ])
}

async fn call_all(entities: &Entities, names: &[String]) -> anyhow::Result<()> {
    let calls = names.iter().map(|name| Call::Durable.on(entities, name));
    try_join_all(calls).await.map(drop)
}

/// Calls each entity in a closed loop, during `change` and once after it. Returns the longest call in milliseconds.
async fn longest_call<T>(
    entities: &Entities,
    names: &[String],
    change: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(T, f64)> {
    let is_done = Cell::new(false);
    let longest = Cell::new(Duration::ZERO);
    let callers = names.iter().map(async |name| {
        loop {
            let is_last = is_done.get();
            let sent = Instant::now();
            Call::Durable.on(entities, name).await?;
            longest.set(longest.get().max(sent.elapsed()));
            if is_last {
                return anyhow::Ok(());
            }
        }
    });
    let change = async { change.await.inspect(|_| is_done.set(true)) };
    let (_, output) = tokio::try_join!(try_join_all(callers), change)?;
    Ok((output, longest.get().as_secs_f64() * 1000.0))
}
