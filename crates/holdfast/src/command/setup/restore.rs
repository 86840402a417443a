//! `holdfast setup --restore`: the first host of a cluster that comes from a repository.
//!
//! It differs from `--new` in two steps: the keyring is the user's copy, and `holdfast restore --without-hosts` takes the place of
//! `holdfast init`. The controllers then restore the services' data by themselves.

use super::host::{KEYRING, Layout, Restored};
use super::{Args, files, system};
use crate::command::restore::{self, recency};
use crate::failure::{Failure, Result};
use crate::output::{Output, date};
use auth::certificates::HostRole;
use backup::restore::SetSelector;
use std::path::Path;
use types::ClusterId;

/// Checks that the repository can be restored with the keyring, and shows how recent each part is. Returns the keyring's text too.
pub async fn plan(args: &Args, url: &str, keyring: &Path, output: &Output) -> Result<(Restored, String)> {
    let time_ms = args.time.filter(|time_ms| *time_ms != u64::MAX);
    let selector = time_ms.map_or(SetSelector::Newest, |time_ms| SetSelector::PointInTime {
        time_ms,
        set: None,
    });
    let source = restore::find(
        url,
        Some(keyring),
        args.cluster,
        selector,
        &env::Env::production(),
    )
    .await?;
    let set = source.contents();
    restore::require_encrypted(&set)?;
    for reason in &set.passed_over {
        eprintln!("skipped: {reason}");
    }
    let mut parts = vec![recency::Part {
        name: format!("cluster {}", ClusterId(set.cluster_id)),
        source: format!("set {}", set.set),
        wall_ms: source.wall_ms(),
        bytes: set.bytes + set.log_bytes,
    }];
    parts.extend(recency::of_services(&source, time_ms.unwrap_or(u64::MAX)).await?);
    eprintln!("{}\n", recency::table(output, &parts).trim_start());
    let restored = Restored {
        cluster: ClusterId(set.cluster_id).to_string(),
        time_ms,
    };
    let text = holdfast_file::read(keyring).map_err(|error| Failure::usage(format!("--keyring: {error}")))?;
    Ok((restored, text))
}

/// Fills the controller's data directory.
pub fn run(url: &str, restored: &Restored) -> Result {
    let Layout { user, data_dir, .. } = Layout::of(HostRole::Controller);
    let mut command = system::command_as(user, system::program())?;
    command.envs(files::repository_variables());
    command.args([
        "restore",
        "--without-hosts",
        "--from",
        url,
        "--cluster",
        &restored.cluster,
    ]);
    command.args(["--keyring", KEYRING, "--data-dir", data_dir]);
    command.args(
        restored
            .time_ms
            .map(|time_ms| format!("--to={}.{:03}", date(time_ms), time_ms % 1000)),
    );
    eprintln!("restoring the cluster");
    system::run(&mut command)
}
