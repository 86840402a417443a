//! `holdfast partition replication`: the number of voters, and when a silent node's replicas are replaced.

use holdfast_client::v1;

use crate::command::Session;
use crate::failure::Result;
use crate::output::{Output, cell, time};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast partition replication                        show the settings
  holdfast partition replication --voters 5             survive the loss of any two of five or more nodes
  holdfast partition replication --replace-after 30m
  holdfast partition replication --replace-after never  during long maintenance")]
pub struct Args {
    /// Voters per partition: 3 or 5. It also removes voters that were added by hand [default: unchanged, at first 3]
    #[arg(long, value_name = "N")]
    voters: Option<u32>,
    /// Replace the replicas of a node that is silent for this long, or `never` [default: unchanged, at first 10m]
    #[arg(long, value_name = "DURATION", value_parser = time_or_never)]
    replace_after: Option<u64>,
}

/// Parses a duration to milliseconds, where 0 stands for never.
fn time_or_never(text: &str) -> std::result::Result<u64, String> {
    if text == "never" {
        return Ok(0);
    }
    match u64::try_from(crate::args::duration(text)?.as_millis()) {
        Ok(0) | Err(_) => Err("expected at least 5s, or never".to_owned()),
        Ok(time_ms) => Ok(time_ms),
    }
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let replication = if args.voters.is_none() && args.replace_after.is_none() {
        session.call(session.cluster.replication()).await?
    } else {
        let request = session.cluster.set_replication(args.voters, args.replace_after);
        session.call(request).await?
    };
    session
        .output
        .show(&replication, |output| table(output, replication))
}

fn table(output: &Output, replication: v1::Replication) -> String {
    let mut voters = replication.voters.to_string();
    if replication.data_voters != replication.voters {
        voters += &format!(
            " ({} on these nodes; `holdfast status` says why)",
            replication.data_voters
        );
    }
    let replace_after = match replication.replace_after_ms {
        0 => "never".to_owned(),
        time_ms => time(time_ms),
    };
    let rows = vec![
        vec![cell("voters"), cell(voters)],
        vec![
            cell("voters of the meta partition"),
            cell(replication.meta_voters),
        ],
        vec![cell("replace a silent node after"), cell(replace_after)],
    ];
    output.table(&["REPLICATION", ""], rows)
}
