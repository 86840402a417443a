//! `holdfast partition auto`: shows or changes whether the balancer splits and merges partitions.

use holdfast_client::v1;

use crate::command::Session;
use crate::failure::Result;
use crate::output::{Output, cell, size};

/// Whether splits and merges are automatic.
#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    On,
    Off,
}

/// Runs the command.
pub async fn run(session: &Session, setting: Option<Setting>) -> Result {
    let Some(setting) = setting else {
        let state = session.call(session.cluster.auto_partitioning()).await?;
        return session.output.show(&state, |output| table(output, &state));
    };
    let change = session.cluster.set_auto_partitioning(setting == Setting::On);
    let state = session.call(change).await?;
    session.output.done(&state, summary(&state))
}

fn summary(state: &v1::AutoPartitioning) -> &'static str {
    if !state.enabled {
        "automatic splits and merges are off; turn them on with: holdfast partition auto on"
    } else if state.frozen {
        "automatic splits and merges are on, but suspended until: holdfast partition thaw"
    } else {
        "automatic splits and merges are on"
    }
}

fn table(output: &Output, state: &v1::AutoPartitioning) -> String {
    let known = |value: Option<String>| cell(value.unwrap_or_else(|| "-".to_owned()));
    let rows = state.partitions.iter().map(|assessment| {
        vec![
            cell(assessment.partition),
            known(assessment.size_bytes.map(size)),
            known(assessment.writes_per_second.map(|rate| rate.to_string())),
            known(assessment.leader_busy_percent.map(|busy| format!("{busy}%"))),
            cell(&assessment.verdict),
            cell(&assessment.explanation),
        ]
    });
    let header = ["PARTITION", "SIZE", "WRITES/S", "LEADER BUSY", "VERDICT", "WHY"];
    format!("{}\n\n{}", output.table(&header, rows.collect()), summary(state))
}
