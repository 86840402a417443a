//! Simulated hosts for network partitions: one network namespace per controller, connected to a bridge.
//!
//! Like `ip netns`, this needs root with CAP_SYS_ADMIN and CAP_NET_ADMIN. Names include the process id, and
//! everything is removed on drop.

use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, ensure};
use testkit::{Missing, skip};

use crate::cluster::free_port;

/// The number of networks this process has created.
static NETWORKS: AtomicU16 = AtomicU16::new(0);

/// A bridge in its own namespace, with one namespace per attached host.
pub struct Network {
    name: String,
    subnet: String,
    hosts: u16,
}

fn ip(args: &str) -> Result<()> {
    let out = Command::new("ip")
        .args(args.split_whitespace())
        .output()
        .context("cannot run ip (iproute2)")?;
    ensure!(
        out.status.success(),
        "ip {args}: {}",
        String::from_utf8_lossy(&out.stderr).trim()
    );
    Ok(())
}

/// Whether this process may create network namespaces. If not, reports the test as skipped.
fn permitted(name: &str) -> Result<bool> {
    let probe = format!("{name}probe");
    let created = ip(&format!("netns add {probe}"));
    let _ = ip(&format!("netns del {probe}"));
    match created {
        Ok(()) => Ok(true),
        Err(error) => {
            let text = error.to_string();
            let refused = ["Operation not permitted", "Permission denied"];
            if !refused.iter().any(|reason| text.contains(reason)) {
                return Err(error);
            }
            skip(
                Missing::Machine,
                &format!("network namespaces are not permitted here ({text})"),
            );
            Ok(false)
        }
    }
}

impl Network {
    /// Creates a bridge and `hosts` namespaces attached to it. Returns `None` if that is not permitted.
    pub fn new(hosts: u16) -> Result<Option<Network>> {
        let process = std::process::id();
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let name = format!("hf{}-{number}", process % 100_000);
        // No other test process holds this port, so none has this subnet.
        let [high, low] = free_port()?.to_be_bytes();
        let subnet = format!("10.{}.{low}", 64 + high);
        if !permitted(&name)? {
            return Ok(None);
        }
        let network = Network { name, subnet, hosts };
        // The bridge has its own namespace, so that a container engine's forwarding rules on this machine do
        // not apply to it.
        let switch = network.switch();
        let plug = format!("{}p", network.name);
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add bridge type bridge"))?;
        ip(&format!("-n {switch} link set bridge up"))?;
        ip(&format!("link add {} type veth peer name {plug}", network.name))?;
        ip(&format!("link set {plug} netns {switch}"))?;
        ip(&format!("-n {switch} link set {plug} master bridge up"))?;
        ip(&format!(
            "addr add {}.254/24 dev {}",
            network.subnet, network.name
        ))?;
        ip(&format!("link set {} up", network.name))?;
        for host in 1..=hosts {
            network.add(host)?;
        }
        Ok(Some(network))
    }

    fn add(&self, host: u16) -> Result<()> {
        let namespace = self.namespace(host);
        let outer = self.link_name(host);
        let inner = format!("{}i{host}", self.name);
        ip(&format!("netns add {namespace}"))?;
        ip(&format!("link add {outer} type veth peer name {inner}"))?;
        let switch = self.switch();
        ip(&format!("link set {outer} netns {switch}"))?;
        ip(&format!("-n {switch} link set {outer} master bridge up"))?;
        ip(&format!("link set {inner} netns {namespace}"))?;
        ip(&format!(
            "-n {namespace} addr add {}/24 dev {inner}",
            self.address(host)
        ))?;
        ip(&format!("-n {namespace} link set {inner} up"))?;
        ip(&format!("-n {namespace} link set lo up"))
    }

    fn switch(&self) -> String {
        format!("{}sw", self.name)
    }

    fn link_name(&self, host: u16) -> String {
        format!("{}o{host}", self.name)
    }

    /// Name of a host's namespace, for `ip netns exec`.
    pub fn namespace(&self, host: u16) -> String {
        format!("{}n{host}", self.name)
    }

    /// The IP address of a host. Hosts are numbered from 1.
    pub fn address(&self, host: u16) -> String {
        format!("{}.{host}", self.subnet)
    }

    /// Partitions a host from the network. Packets are dropped and no connection is reset.
    pub fn partition(&self, host: u16) -> Result<()> {
        ip(&format!(
            "-n {} link set {} down",
            self.switch(),
            self.link_name(host)
        ))
    }

    /// Cuts the link between two hosts, or mends it. Both still reach all others.
    pub fn set_link(&self, hosts: [u16; 2], is_up: bool) -> Result<()> {
        let verb = if is_up { "del" } else { "add" };
        for (from, to) in [(hosts[0], hosts[1]), (hosts[1], hosts[0])] {
            ip(&format!(
                "-n {} route {verb} blackhole {}",
                self.namespace(from),
                self.address(to)
            ))?;
        }
        Ok(())
    }

    /// Reconnects a partitioned host.
    pub fn heal(&self, host: u16) -> Result<()> {
        ip(&format!(
            "-n {} link set {} up",
            self.switch(),
            self.link_name(host)
        ))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in 1..=self.hosts {
            let _ = ip(&format!("netns del {}", self.namespace(host)));
        }
        let _ = ip(&format!("link del {}", self.name));
        let _ = ip(&format!("netns del {}", self.switch()));
    }
}
