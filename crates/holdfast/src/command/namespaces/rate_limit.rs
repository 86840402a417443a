//! `holdfast namespace rate-limit`: lists, sets and removes the request rate limits of namespaces.

use crate::command::Session;
use crate::failure::Result;
use crate::output::cell;
use holdfast_client::v1;
use serde_json::json;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast namespace rate-limit                            list the limits
  holdfast namespace rate-limit team-a 500 --burst 2000
  holdfast namespace rate-limit team-a 0                   remove the limit

A limit covers the namespace's etcd requests, and the requests that address its services and jobs. Each controller
enforces it separately, and rejects the excess with RESOURCE_EXHAUSTED.")]
pub struct Args {
    /// Namespace name
    #[arg(requires = "rate")]
    name: Option<String>,
    /// Sustained requests per second; 0 removes the limit
    rate: Option<u32>,
    /// Number of requests allowed in a burst [default: RATE]
    #[arg(long, requires = "rate", value_parser = clap::value_parser!(u32).range(1..))]
    burst: Option<u32>,
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let Some((name, rate)) = args.name.zip(args.rate) else {
        let limits = session.call(session.cluster.access_policy()).await?.rate_limits;
        let row = |limit: &v1::RateLimit| {
            vec![
                cell(&limit.namespace),
                cell(limit.requests_per_second),
                cell(limit.burst),
            ]
        };
        return session.output.show(&json!({ "rate_limits": limits }), |output| {
            output.table(
                &["NAMESPACE", "REQUESTS/S", "BURST"],
                limits.iter().map(row).collect(),
            )
        });
    };
    let burst = args.burst.filter(|_| rate > 0).unwrap_or(rate);
    let message = match rate {
        0 => format!("namespace {name} has no rate limit"),
        _ => format!("namespace {name} is limited to {rate} requests per second, in bursts of {burst}"),
    };
    let limit = v1::RateLimit {
        namespace: name,
        requests_per_second: rate,
        burst,
    };
    session
        .call(session.cluster.set_rate_limit(limit.clone()))
        .await?;
    session.output.done(&limit, message)
}
