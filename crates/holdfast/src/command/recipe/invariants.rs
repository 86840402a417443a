//! The steps of `holdfast recipe test` that provoke what every recipe must rule out. See docs/design/recipes.md.

use std::fs;
use std::time::Duration;

use holdfast_client::v1;
use tokio::time::sleep;

use super::cluster::random_text;
use super::hook_killer::HookKiller;
use super::steps::{Run, Verdict};

/// How long a database gets to act by itself, beyond `failover_after`.
const REACTION_TIME: Duration = Duration::from_secs(12);

fn reaction_time(run: &Run<'_>) -> Duration {
    let roles = run.spec.roles.as_ref();
    Duration::from_millis(roles.map_or(0, |roles| roles.failover_after_ms)) + REACTION_TIME
}

/// Kills the replicas' hosts, and returns the primary and the replicas.
async fn lose_replicas(run: &mut Run<'_>) -> Verdict<(v1::MemberInfo, Vec<v1::MemberInfo>)> {
    let mut replicas = run.writer.members(&run.service).await?;
    let primary = replicas.remove(0);
    for replica in &replicas {
        run.cluster.power_off(Some(replica)).await?;
    }
    Ok((primary, replicas))
}

/// A primary without a replica acknowledges nothing.
pub async fn lone_primary(run: &mut Run<'_>) -> Verdict {
    let (primary, _) = lose_replicas(run).await?;
    sleep(reaction_time(run)).await;
    if run.writer.write(&primary).await.is_ok() {
        return Err(format!("{} has acknowledged a write by itself", primary.name));
    }
    run.cluster.power_on().await
}

/// Replicas that return without their data are not elected while the primary is down.
pub async fn empty_replicas(run: &mut Run<'_>) -> Verdict {
    let (primary, replicas) = lose_replicas(run).await?;
    run.cluster.power_off(Some(&primary)).await?;
    for replica in &replicas {
        let volume = run.cluster.volume(replica)?;
        let erase = || {
            for entry in fs::read_dir(&volume)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                } else {
                    fs::remove_file(entry.path())?;
                }
            }
            std::io::Result::Ok(())
        };
        erase().map_err(|error| format!("cannot erase {}: {error}", volume.display()))?;
    }
    run.cluster.power_on_except(&primary)?;
    sleep(reaction_time(run)).await;
    for replica in &replicas {
        if run.writer.write(replica).await.is_ok() {
            return Err(format!(
                "{} accepts writes, although it has no data",
                replica.name
            ));
        }
    }
    run.cluster.power_on().await
}

/// A failover completes although its hooks are killed.
pub async fn interrupted_hooks(run: &mut Run<'_>) -> Verdict {
    let members = run.writer.members(&run.service).await?;
    let volumes = members.iter().map(|member| run.cluster.volume(member));
    let mut killer = HookKiller::new(volumes.collect::<Verdict<_>>()?);
    let fail_over = async {
        run.fail_over().await?;
        run.check_group(run.test.lossless).await
    };
    let verdict = tokio::select! {
        verdict = fail_over => verdict,
        () = killer.run() => unreachable!("the killer never returns"),
    };
    run.actions = killer.summary();
    verdict
}

/// All members agree on a new password that ends in a line break, as one from a file usually does.
pub async fn new_password(run: &mut Run<'_>) -> Verdict {
    let password = random_text(16).map_err(|error| error.to_string())?;
    let service = async |run: &Run<'_>| {
        let view = run.cluster.client.service(&run.service).await;
        Verdict::Ok(
            view.map_err(|error| error.to_string())?
                .service
                .unwrap_or_default(),
        )
    };
    let old_version = service(run).await?.version;
    let secret = format!("{password}\n");
    run.set_secret(&secret).await?;
    run.until(async |run: &Run<'_>| {
        let status = service(run).await?.status.unwrap_or_default();
        (status.good > old_version)
            .then_some(())
            .ok_or(format!("the password has not been rolled out: {}", status.reason))
    })
    .await;
    // A database may keep the line break or drop it.
    run.writer.set_password(&password);
    let members = run
        .until(async |run: &Run<'_>| run.writer.members(&run.service).await)
        .await;
    if run.writer.call(&members[0], &["read"]).await.is_err() {
        run.writer.set_password(&secret);
    }
    run.check_group(true).await?;
    run.switch_over().await
}

/// Applies all of the recipe's `options` that it does not refuse, and fails over.
pub async fn options(run: &mut Run<'_>) -> Verdict {
    let test = run.test;
    let mut changes = Vec::from_iter(&test.change);
    for option in &test.options {
        match run.file.write(&[option]) {
            Ok(_) => changes.push(option),
            Err(refusal) => run.actions.push(refusal),
        }
    }
    run.apply(&changes).await?;
    run.check_group(true).await?;
    run.fail_over().await
}
