//! `holdfast rebalance`: proposes moves off overloaded hosts, and runs them as change plans.

use super::Session;
use crate::failure::Result;
use crate::output::{Output, cell, count, one_line};
use holdfast_client::{ServiceName, v1};
use types::limits::REBALANCE_MOVES;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast rebalance --dry-run
  holdfast rebalance team-a/cache --threshold 70 --max-moves 4
  holdfast change watch team-a/cache

A move replaces an instance by a new one on another host, subject to the guard. `holdfast site describe` shows the
utilisation of hosts. To balance the controllers' own partitions, use `holdfast partition balance`.")]
pub struct Args {
    /// Move only this service's instances, as NAME or NAMESPACE/NAME
    service: Option<ServiceName>,
    /// Move the instances of all services in this namespace
    #[arg(short, long, default_value = "default")]
    namespace: String,
    /// Utilisation of CPU, memory or disk from which a host counts as overloaded
    #[arg(long, value_name = "PERCENT", default_value = "80", value_parser = percent)]
    threshold: u32,
    /// Maximum number of moves
    #[arg(long, value_name = "NUMBER", default_value_t = 16)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=REBALANCE_MOVES as i64))]
    max_moves: u32,
    /// Show the moves without starting them
    #[arg(long)]
    dry_run: bool,
}

fn percent(text: &str) -> std::result::Result<u32, &'static str> {
    match text.trim_end_matches('%').parse() {
        Ok(percent @ 1..=100) => Ok(percent),
        _ => Err("expected a whole percentage from 1 to 100"),
    }
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let scope = args
        .service
        .unwrap_or_else(|| ServiceName::new(&args.namespace, ""));
    let request = v1::RebalanceRequest {
        namespace: scope.namespace.clone(),
        name: scope.name,
        threshold_percent: args.threshold,
        max_moves: args.max_moves,
        dry_run: args.dry_run,
    };
    let response = session.call(session.cluster.rebalance(request)).await?;
    session
        .output
        .show(&response, |output| text(output, &scope.namespace, &response))
}

fn text(output: &Output, namespace: &str, response: &v1::RebalanceResponse) -> String {
    let moves = &response.moves;
    let has_plans = moves.iter().any(|relocation| relocation.plan != 0);
    let rows = moves.iter().map(|relocation| {
        let mut row = vec![cell(ServiceName::new(namespace, &relocation.service))];
        row.extend(has_plans.then(|| cell(relocation.plan)));
        row.extend(
            [
                &relocation.name,
                &relocation.from,
                &relocation.to,
                &relocation.reason,
            ]
            .map(cell),
        );
        row
    });
    let mut header = vec!["SERVICE", "PLAN", "INSTANCE", "FROM", "TO", "REASON"];
    header.retain(|column| has_plans || *column != "PLAN");
    let table = output.table(&header, rows.collect());
    let number = count(moves.len(), "move");
    let mut lines = vec![match (moves.is_empty(), has_plans) {
        (true, _) => "no moves are proposed".to_owned(),
        (false, true) => format!("{table}\n\n{number} started; check progress with: holdfast change list"),
        (false, false) => format!("{table}\n\n{number} proposed; nothing was changed"),
    }];
    lines.extend(
        response
            .notes
            .iter()
            .map(|note| format!("note: {}", one_line(note))),
    );
    lines.join("\n")
}
