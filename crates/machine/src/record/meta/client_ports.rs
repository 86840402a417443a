//! The client ports of namespaces, and their addresses on each node.
//!
//! A namespace has one port number. Nodes that share a host cannot all bind it, so each adds the distance from the lowest
//! client port on that host to its own.

use super::{ClusterMap, Namespace, Node};

/// See [`super::Change::SetClientPort`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetClientPort {
    #[prost(string, tag = "1")]
    pub namespace: String,
    /// 0 removes the port.
    #[prost(uint32, tag = "2")]
    pub port: u32,
}

fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

impl ClusterMap {
    /// The host and the port at which `node` serves a namespace that has `port`. `None` for 0, and past the last port.
    pub fn namespace_address<'a>(&self, node: &'a Node, port: u32) -> Option<(&'a str, u16)> {
        if port == 0 {
            return None;
        }
        let (host, own) = split(&node.client_address)?;
        let addresses = self.members().filter_map(|member| split(&member.client_address));
        let neighbours = addresses.filter(|(other, _)| *other == host);
        let lowest = neighbours.fold(own, |lowest, (_, port)| lowest.min(port));
        Some((host, u16::try_from(port).ok()?.checked_add(own - lowest)?))
    }

    /// The addresses of a namespace's port on all nodes, as `host:port`.
    pub fn namespace_addresses(&self, namespace: &Namespace) -> Vec<String> {
        let of_node = |node| self.namespace_address(node, namespace.client_port);
        let addresses = self.members().filter_map(of_node);
        addresses.map(|(host, port)| format!("{host}:{port}")).collect()
    }

    /// Why a namespace cannot have a port, if a node could not bind it.
    pub fn client_port_conflict(&self, request: &SetClientPort) -> Option<String> {
        if request.port == 0 {
            return None;
        }
        let others = self
            .namespaces
            .iter()
            .filter(|other| other.name != request.namespace);
        let others: Vec<&Namespace> = others.filter(|other| other.client_port != 0).collect();
        self.members().find_map(|node| {
            let Some(wanted) = self.namespace_address(node, request.port) else {
                return Some(format!("node {} would need a port above 65535", node.id));
            };
            let user = self.members().find_map(|member| {
                let own = [&member.client_address, &member.peer_address, &member.http_address];
                if own.iter().any(|address| split(address) == Some(wanted)) {
                    return Some(format!("node {}", member.id));
                }
                let has_it =
                    |other: &&&Namespace| self.namespace_address(member, other.client_port) == Some(wanted);
                others
                    .iter()
                    .find(has_it)
                    .map(|other| format!("namespace {}", other.name))
            })?;
            Some(format!("{user} already uses {}:{}", wanted.0, wanted.1))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(addresses: &[&str]) -> ClusterMap {
        let node = |(id, address): (u64, &&str)| Node {
            id,
            client_address: (*address).to_owned(),
            ..Node::default()
        };
        ClusterMap {
            nodes: (1..).zip(addresses).map(node).collect(),
            namespaces: vec![Namespace {
                name: "a".to_owned(),
                client_port: 3000,
                ..Namespace::default()
            }],
            ..ClusterMap::default()
        }
    }

    #[test]
    fn only_nodes_that_share_a_host_shift_the_port() {
        let map = map(&["one:2379", "one:2389", "[::1]:2400"]);
        let addresses = map.namespace_addresses(&map.namespaces[0]);
        assert_eq!(addresses, ["one:3000", "one:3010", "[::1]:3000"]);
    }

    #[test]
    fn port_in_use_on_any_node_is_a_conflict() {
        let map = map(&["one:2379", "one:2389"]);
        let conflict = |namespace: &str, port| {
            let namespace = namespace.to_owned();
            map.client_port_conflict(&SetClientPort { namespace, port })
        };
        assert_eq!(
            conflict("b", 2990).as_deref(),
            Some("namespace a already uses one:3000")
        );
        assert_eq!(
            conflict("b", 2369).as_deref(),
            Some("node 1 already uses one:2379")
        );
        assert!(conflict("b", 65530).is_some() && conflict("b", 70_000).is_some());
        assert_eq!(
            [conflict("a", 3000), conflict("b", 3001), conflict("b", 0)],
            [None, None, None]
        );
    }
}
