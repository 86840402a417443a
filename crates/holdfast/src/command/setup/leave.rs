//! `holdfast setup --leave`: drains a host, removes it from its cluster, and revokes its certificates. It erases nothing.

use super::access::admin_client;
use super::host::{Host, ISSUING_KEY, KEYRING, Stage};
use super::system;
use crate::args::Global;
use crate::failure::{Failure, Result};
use crate::output::{Output, count};
use crate::progress;
use auth::certificates::HostRole;
use holdfast_client::{Client, Denial, NodeId, v1};
use holdfast_tls::Certificate;
use std::time::Duration;
use types::limits::REPLICATION_FACTOR;

/// Moving a database's member copies its data.
const DRAIN_LIMIT: Duration = Duration::from_secs(86_400);
const STOP_LIMIT: Duration = Duration::from_secs(3600);

pub async fn run(global: &Global, output: &Output) -> Result {
    let mut host = Host::load_enrolled()?;
    if host.stage < Stage::Left {
        match leave(&mut host, global).await? {
            Some(serial) => eprintln!("revoked its certificates, serial:{serial}"),
            None => eprintln!("its certificates are already revoked"),
        }
        host.reach(Stage::Left)?;
    }
    let mut text = format!(
        "{} has left the cluster. Its data is still in /var/lib/holdfast*.",
        host.name
    );
    if host.has(HostRole::Controller) {
        text += &format!(
            "\n{KEYRING} and {ISSUING_KEY} still give access to the cluster: erase them before you hand the host on."
        );
    }
    output.done(&serde_json::json!({ "host": host }), text)
}

/// Returns the serial number that it has revoked.
async fn leave(host: &mut Host, global: &Global) -> Result<Option<String>> {
    let client = admin_client(Some(host), global)?;
    let mut nodes = match client.nodes().await {
        Ok(nodes) => nodes,
        // An interrupted run has revoked the certificate that it used.
        Err(error)
            if host.stage == Stage::Drained
                && is_stopped(host)
                && error.denial() == Some(Denial::BadCredential) =>
        {
            return Ok(None);
        }
        Err(error) if host.has(HostRole::Controller) => return Err(error.into()),
        Err(error) => {
            return Err(Failure::from(error).with_hint(
                "a host without a controller needs an administrator's context: \
                 ssh root@CONTROLLER holdfast setup --admin NAME | holdfast context import NAME",
            ));
        }
    };
    nodes.retain(|node| node.state() != v1::NodeState::Removed);
    let endpoints = host.endpoints();
    if !nodes.iter().any(|node| endpoints.contains(&node.client_address)) {
        return Err(Failure::usage("the context is not for this host's cluster")
            .with_hint("select another with --context"));
    }
    if host.stage < Stage::Drained && host.is_replaced(&client).await? {
        eprintln!(
            "warning: another host has replaced this one, and is left alone; reboot afterwards, to end any instances here"
        );
    }
    let (own, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| host.is_node(node));
    if !own.is_empty() {
        check_remaining(&others)?;
    }
    let expected = active(&others).count();
    let client = client.with_endpoints(others.iter().map(|node| &node.client_address))?;
    // A repetition needs them once this host's own controller has stopped.
    host.controllers = client.endpoints();
    if host.stage < Stage::Drained {
        drain(host, &own, &client).await?;
        host.reach(Stage::Drained)?;
    }
    // A running agent would register its host again.
    stop(host, HostRole::Agent).await?;
    if let Some(known) = find(host, &client).await? {
        client.remove_host(known.id).await?;
        eprintln!("removed the host");
    }
    stop(host, HostRole::Lb).await?;
    for node in own {
        client.remove_node(NodeId(node.id)).await?;
        eprintln!("removed the controller");
        // Another host may have been leaving at the same time. A warning must not interrupt the remaining steps.
        if let Ok(nodes) = client.nodes().await
            && active(&nodes).count() < expected
        {
            warn_if_too_few(&nodes);
        }
    }
    stop(host, HostRole::Controller).await?;
    let certificates = Certificate::read_all(&host.identity().cert());
    let serial = certificates
        .map_err(|error| Failure::failed(error.to_string()))?
        .swap_remove(0)
        .serial;
    client.set_revoked(&format!("serial:{serial}"), true).await?;
    Ok(Some(serial))
}

fn is_stopped(host: &Host) -> bool {
    !host.roles.iter().any(|role| system::is_running(*role))
}

fn active(nodes: &[v1::Node]) -> impl Iterator<Item = &v1::Node> {
    nodes.iter().filter(|node| node.state() == v1::NodeState::Active)
}

fn warn_if_too_few(remaining: &[v1::Node]) {
    let left = active(remaining).count();
    if left < REPLICATION_FACTOR {
        eprintln!(
            "warning: that leaves {}, too few to tolerate a failure",
            count(left, "controller")
        );
    }
}

fn check_remaining(others: &[v1::Node]) -> Result {
    if let Some(down) = active(others).find(|node| node.detector() != v1::Liveness::Alive) {
        return Err(Failure::failed(format!(
            "the controller {} is unreachable, so the cluster cannot spare this one",
            down.name
        ))
        .with_hint("bring it back, or replace it"));
    }
    if active(others).next().is_none() {
        return Err(Failure::failed("this is the last controller")
            .with_hint("add another first, or just stop the units"));
    }
    warn_if_too_few(others);
    Ok(())
}

async fn find(host: &Host, client: &Client) -> Result<Option<v1::Host>> {
    let hosts = client.hosts().await?;
    Ok(hosts.into_iter().find(|known| host.is_agent(known)))
}

async fn drain(host: &Host, nodes: &[v1::Node], client: &Client) -> Result {
    let name = &host.name;
    if let Some(known) = find(host, client).await? {
        if known.controllers == 0 {
            return Err(
                Failure::failed("the agent is not connected, so its instances cannot hand over")
                    .with_hint("start it with `holdfast setup`"),
            );
        }
        // An operator may have forced a drain that would be refused here.
        if !known.leaving {
            client.set_host_draining(known.id, true).await?;
        }
        eprintln!(
            "moving the instances; `holdfast service list` explains any that stay, and `holdfast host undrain {name}` cancels"
        );
        // Only a controller to which the agent is attached knows the instances.
        let is_empty = async || {
            let known = find(host, client).await?;
            Ok(known.is_none_or(|known| {
                known.instances == 0 && !known.drivers.is_empty() && known.controllers > 0
            }))
        };
        system::wait("the instances to move", DRAIN_LIMIT, is_empty).await?;
    }
    for node in nodes {
        progress::follow("drain the controller", client.drain_node(NodeId(node.id)).await?).await?;
    }
    Ok(())
}

async fn stop(host: &Host, role: HostRole) -> Result {
    if !host.has(role) {
        return Ok(());
    }
    if system::has_systemd() {
        system::systemctl(&["disable", "--now", &system::unit(role)])?;
        if role == HostRole::Lb {
            // They share the certificate that is about to be revoked.
            system::systemctl(&["disable", "holdfast-lb@.service"])?;
            system::systemctl(&["stop", "holdfast-lb@*.service"])?;
        }
    }
    let what = format!("you to stop the {role}");
    system::wait(&what, STOP_LIMIT, async || Ok(!system::is_running(role))).await?;
    eprintln!("stopped the {role}");
    Ok(())
}
