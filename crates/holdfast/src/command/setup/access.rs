//! `holdfast setup --invite` and `--admin`: credentials for other hosts and for people.

use super::host::{DEFAULT_PORT, Host, ISSUING_KEY, Stage};
use super::{Args, system};
use crate::args::Global;
use crate::context::Bundle;
use crate::failure::{Failure, Result};
use crate::output::{Output, date, print};
use auth::certificates::HostRole;
use holdfast_client::{Client, Options, v1};
use pki::{Authority, Kind, Validity};
use serde::Serialize;

/// A new host token.
#[derive(Serialize)]
pub struct Invited {
    id: String,
    token: String,
    roles: Vec<String>,
    expires_wall_ms: u64,
    /// What the new hosts run.
    pub command: String,
}

impl Invited {
    pub fn advice(&self) -> String {
        let mut text = format!(
            "Run this on the other hosts before {} UTC.",
            date(self.expires_wall_ms)
        );
        if self.roles.contains(&HostRole::Controller.to_string()) {
            text += " Its token hands over the keyring and the issuing key,\nso it is as powerful as an administrator.";
        }
        format!("{text} `holdfast auth token revoke {}` ends it early.", self.id)
    }
}

/// A client for root on a controller, or else that of the flags and the context.
pub fn admin_client(host: Option<&Host>, global: &Global) -> Result<Client> {
    let is_directed = global.context.is_some() || global.sources.has_flag("endpoints");
    let is_controller =
        |host: &&Host| host.has(HostRole::Controller) && (Stage::Enrolled..Stage::Left).contains(&host.stage);
    match host.filter(is_controller) {
        Some(host) if !is_directed && super::require_root().is_ok() => host.client(),
        _ => global.connection()?.client(Options::default()),
    }
}

/// The client addresses of the controllers, the live ones first, and among those the client's first.
async fn endpoints(client: &Client) -> Result<Vec<String>> {
    let mut nodes = client.nodes().await?;
    nodes.retain(|node| node.state() != v1::NodeState::Removed);
    let preferred = client.endpoints().into_iter().next();
    nodes.sort_by_key(|node| {
        (
            node.detector() != v1::Liveness::Alive,
            node.state() != v1::NodeState::Active,
            Some(&node.client_address) != preferred.as_ref(),
        )
    });
    Ok(nodes.into_iter().map(|node| node.client_address).collect())
}

/// Creates a token, by default for all roles.
pub async fn create_token(client: &Client, mut request: v1::CreateHostTokenRequest) -> Result<Invited> {
    if request.roles.is_empty() {
        request.roles = HostRole::ALL.map(|role| role.to_string()).into();
    }
    let endpoint = endpoints(client).await?.into_iter().next().unwrap_or_default();
    let controller = endpoint
        .strip_suffix(&format!(":{DEFAULT_PORT}"))
        .unwrap_or(&endpoint);
    let controller = controller
        .strip_prefix('[')
        .and_then(|ip| ip.strip_suffix(']'))
        .unwrap_or(controller);
    let token = client.create_host_token(request.clone()).await?;
    let name = if request.name.is_empty() {
        String::new()
    } else {
        format!(" --name {}", request.name)
    };
    Ok(Invited {
        command: format!(
            "holdfast setup --join {controller}{name} --token {}",
            token.secret
        ),
        id: token.id,
        token: token.secret,
        roles: request.roles,
        expires_wall_ms: token.expires_wall_ms,
    })
}

pub async fn invite(args: &Args, global: &Global, output: &Output) -> Result {
    let request = v1::CreateHostTokenRequest {
        roles: args.roles.iter().map(ToString::to_string).collect(),
        name: args.name.clone().unwrap_or_default(),
        uses: args.uses.unwrap_or(0),
        ttl_ms: args.ttl.map_or(0, |ttl| ttl.as_millis() as u64),
    };
    let invited = create_token(&admin_client(Host::load()?.as_ref(), global)?, request).await?;
    // Stdout holds only the command, so that it can be piped.
    eprintln!("{}", invited.advice());
    output.done(&invited, &invited.command)
}

pub async fn admin(name: &str) -> Result {
    let host = Host::load_enrolled()?;
    if !host.has(HostRole::Controller) {
        return Err(Failure::usage("only a controller has the issuing key").with_hint("run this on one"));
    }
    let cacert = system::read(host.identity().ca())?;
    let issued = Authority::load_key(ISSUING_KEY.as_ref(), cacert.clone())
        .and_then(|ca| {
            ca.issue(
                Kind::User,
                name,
                &[],
                &[pki::ADMINS],
                Validity::from_now(pki::LIFETIME),
            )
        })
        .map_err(|error| Failure::failed(error.to_string()))?;
    let bundle = Bundle {
        // An administrator is needed most when the cluster is down.
        endpoints: endpoints(&host.client()?)
            .await
            .unwrap_or_else(|_| host.endpoints()),
        cacert,
        cert: issued.cert,
        key: issued.key,
    };
    eprintln!("user:{name} is an administrator for a year, or until `holdfast auth revoke user:{name}`");
    print(&serde_json::json!(bundle).to_string())
}
