//! `holdfast doctor`: the checks of `holdfast setup` on a live host, with the cluster's notices and the recipes' prerequisites.

use super::now_ms;
use super::setup::checks::{self, Finding, Level};
use super::setup::host::{Host, Stage};
use super::setup::{require_root, system};
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, count};
use crate::renewal;
use auth::certificates::HostRole;
use holdfast_client::v1;
use spec::recipe::Recipe;
use std::path::Path;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast doctor
  holdfast doctor -o json
  holdfast doctor --recipe ./my-recipe

Run it as root. It changes nothing, and exits with status 1 if a check fails.")]
pub struct Args {
    /// Check for this recipe, a name or a directory, instead of all built-in ones; its prerequisites run as root. May be repeated
    #[arg(long = "recipe", value_name = "RECIPE")]
    recipes: Vec<String>,
}

impl Args {
    fn recipes(&self) -> Result<Vec<Recipe>> {
        if self.recipes.is_empty() {
            return Ok(Recipe::built_in());
        }
        let find = |reference: &String| Recipe::find(reference, Some(Path::new("."))).map_err(Failure::usage);
        self.recipes.iter().map(find).collect()
    }
}

/// Runs the command.
pub async fn run(args: &Args, output: &Output) -> Result {
    require_root()?;
    let recipes = args.recipes()?;
    let host = Host::load_enrolled()?;
    let is_removed = host.stage == Stage::Running && is_controller_removed(&host).await.unwrap_or(false);
    let mut findings = vec![progress(&host, is_removed).await];
    // A removed controller cannot be started again.
    let expected = host
        .roles
        .iter()
        .filter(|role| !(is_removed && **role == HostRole::Controller));
    findings.extend(expected.map(|role| process(*role)));
    findings.extend(checks::private_keys(&host));
    findings.extend(host.has(HostRole::Controller).then(checks::fsync));
    findings.extend(controllers(&host).await);
    findings.extend(cluster(&host).await);
    if host.has(HostRole::Lb) {
        findings.extend(checks::recipe_ports(&recipes));
    }
    if host.has(HostRole::Agent) {
        findings.extend(checks::recipe_prerequisites(&recipes));
    }
    output.show(&serde_json::json!({ "checks": findings }), |output| {
        let row = |finding: &Finding| {
            let result = match finding.level {
                Level::Ok => Text::styled("ok", Severity::Good),
                Level::Warning => Text::styled("warning", Severity::Warn),
                Level::Failed => Text::styled("failed", Severity::Bad),
            };
            vec![cell(finding.check), result, cell(&finding.text)]
        };
        output.table(&["CHECK", "RESULT", ""], findings.iter().map(row).collect())
    })?;
    match findings
        .iter()
        .filter(|finding| finding.level == Level::Failed)
        .count()
    {
        0 => Ok(()),
        failed => Err(Failure::failed(format!("{} failed", count(failed, "check")))),
    }
}

async fn is_controller_removed(host: &Host) -> Result<bool> {
    if !host.has(HostRole::Controller) {
        return Ok(false);
    }
    let nodes = host.client()?.nodes().await?;
    Ok(!nodes
        .iter()
        .any(|node| host.is_node(node) && node.state() != v1::NodeState::Removed))
}

async fn progress(host: &Host, is_removed: bool) -> Finding {
    let failed = |text: &str| Finding::new("setup", Level::Failed, text);
    // Only a controller's identity may list the hosts.
    let is_replaced = async || host.is_replaced(&host.client()?).await;
    match host.stage {
        Stage::Running if is_replaced().await.unwrap_or(false) => {
            failed("another host has replaced this one; run `holdfast setup --leave`")
        }
        Stage::Running if is_removed => failed(
            "its controller was removed from the cluster; run `holdfast setup --leave`, and join again if you still need the host",
        ),
        Stage::Running if std::net::TcpListener::bind((host.address, 0)).is_err() => failed(&format!(
            "this host no longer has the address {}; restore it, or run `holdfast setup --leave` and join again",
            host.address
        )),
        Stage::Running => Finding::new("setup", Level::Ok, format!("{} at {}", host.name, host.address)),
        Stage::Drained => failed("it is leaving; repeat `holdfast setup --leave`"),
        Stage::Left => failed("it has left its cluster"),
        Stage::Planned | Stage::Enrolled | Stage::Configured => {
            failed("it has not finished; repeat `holdfast setup`")
        }
    }
}

fn process(role: HostRole) -> Finding {
    let unit = system::unit(role);
    if !system::is_running(role) {
        return Finding::new("processes", Level::Failed, checks::why_stopped(role));
    }
    if role == HostRole::Agent
        && let Err(error) = system::check_attached()
    {
        return Finding::new("processes", Level::Failed, error.to_string());
    }
    if system::has_systemd() && system::systemctl(&["is-enabled", &unit]).is_err() {
        let text = format!("the {role} will not start after a reboot; run `systemctl enable {unit}`");
        return Finding::new("processes", Level::Warning, text);
    }
    Finding::new("processes", Level::Ok, format!("the {role} runs"))
}

/// Asks a controller as a renewal does, which needs neither a quorum nor a valid certificate.
async fn contact(host: &Host, endpoint: &str) -> Result<v1::ClusterContact> {
    let identity = host.identity();
    let signing_request = pki::Key::from_pem(&system::read(identity.key())?).and_then(|key| key.request());
    let request = v1::RenewCertificateRequest {
        certificate: system::read(identity.cert())?,
        signing_request: signing_request.map_err(|error| Failure::failed(error.to_string()))?,
    };
    let client = renewal::anonymous_client(endpoint, Some(&identity.ca()), REQUEST_TIMEOUT)?;
    let cluster = client.renew_certificate(request).await?.cluster;
    cluster.ok_or_else(|| Failure::failed("its response does not describe the cluster"))
}

/// Compares the host with each controller, and connects to their ports.
async fn controllers(host: &Host) -> Vec<Finding> {
    let mut endpoints = host.endpoints();
    let mut findings = Vec::new();
    for endpoint in endpoints.clone() {
        if let Ok(cluster) = contact(host, &endpoint).await {
            findings = checks::controller_ports(host, &cluster).await;
            endpoints = renewal::client_addresses(&cluster);
            break;
        }
    }
    for endpoint in endpoints {
        let asked_ms = now_ms();
        match contact(host, &endpoint).await {
            Ok(cluster) => findings.extend(checks::clock_and_version(&endpoint, &cluster, asked_ms)),
            Err(error) => {
                let text = format!(
                    "cannot ask {endpoint}: {error}; check that controller, the firewall and the clocks"
                );
                findings.push(Finding::new("controllers", Level::Failed, text));
            }
        }
    }
    findings
}

async fn cluster(host: &Host) -> Vec<Finding> {
    let status = match async { Result::Ok(host.client()?.status().await?) }.await {
        Ok(status) => status,
        Err(error) => return vec![Finding::new("cluster", Level::Failed, error.to_string())],
    };
    let problems = status
        .problems
        .iter()
        .map(|text| Finding::new("cluster", Level::Failed, text));
    let notices = status
        .notices
        .iter()
        .map(|text| Finding::new("cluster", Level::Warning, text));
    let healthy = status
        .problems
        .is_empty()
        .then(|| Finding::new("cluster", Level::Ok, "healthy"));
    healthy.into_iter().chain(problems).chain(notices).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use spec::recipe::MANIFEST;

    #[test]
    fn prerequisites_of_a_recipe_in_a_directory_are_checked() {
        let dir = tempfile::tempdir().unwrap();
        let args = Args {
            recipes: vec![dir.path().display().to_string()],
        };
        assert!(args.recipes().is_err());
        for (name, text) in Recipe::find("redis", None).unwrap().files {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let manifest = std::fs::read_to_string(dir.path().join(MANIFEST)).unwrap();
        let manifest = manifest.replace("[prerequisites]", "[prerequisites]\n'a tape drive' = 'false'");
        std::fs::write(dir.path().join(MANIFEST), manifest).unwrap();
        let findings = checks::recipe_prerequisites(&args.recipes().unwrap());
        assert_eq!(findings.len(), 1);
        assert!(findings[0].text.contains("a tape drive"), "{findings:?}");
    }
}
