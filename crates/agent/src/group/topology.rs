//! The groups as one instance sees them. The same structure is its topology file and the context of its
//! templates, so its field names are a public interface.

use std::collections::BTreeMap;

use proto::v1::{GroupAssignment, GroupView, Peer as PeerView};
use serde::Serialize;

use crate::variables::{Environment, variable_suffix};

/// An instance's view of its service.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Topology {
    pub instance: Peer,
    pub primary: Option<Peer>,
    /// The instance's group, including itself, by ordinal.
    pub peers: Vec<Peer>,
    pub component: String,
    pub shard: u32,
    pub shards: u32,
    /// The instance's own group and the groups of the components that it discovers, by shard.
    pub components: BTreeMap<String, Vec<Group>>,
}

/// One shard of a component.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Group {
    pub shard: u32,
    pub primary: Option<Peer>,
    /// Whether writes fail for now, because the controllers are changing the primary.
    pub changing_primary: bool,
    pub peers: Vec<Peer>,
}

/// An instance that has an address.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Peer {
    pub id: u64,
    pub name: String,
    pub ordinal: u32,
    /// Without brackets, if it is an IPv6 address.
    pub host: String,
    /// Tells hosts apart that share an address. It is 0 until the controllers list the instance.
    pub host_id: u64,
    /// The first port, or 0 if there is none.
    pub port: u16,
    pub ports: BTreeMap<String, u16>,
    /// Whether it has a certificate from the CA of the namespace's workloads.
    pub tls: bool,
}

/// Splits `host:port`, and removes the brackets of an IPv6 address.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

impl Topology {
    /// Builds the topology of `own`, which controllers list in `views` only once it has been started.
    pub fn new(
        assignment: &GroupAssignment,
        mut own: PeerView,
        default_port: &str,
        views: &[GroupView],
    ) -> Topology {
        let is_own =
            |view: &GroupView| view.component == assignment.component && view.shard == assignment.shard;
        let mut own_view = GroupView {
            component: assignment.component.clone(),
            shard: assignment.shard,
            default_port: default_port.to_owned(),
            ..views
                .iter()
                .find(|view| is_own(view))
                .cloned()
                .unwrap_or_default()
        };
        let listed = own_view.peers.iter().find(|peer| peer.instance == own.instance);
        own.host_id = listed.map_or(0, |peer| peer.host_id);
        let instance = Peer::new(&own_view, &own);
        own_view.peers.retain(|peer| peer.instance != own.instance);
        own_view.peers.push(own);
        let discovered = assignment.discover.iter().map(|name| (name.clone(), Vec::new()));
        let mut components: BTreeMap<String, Vec<Group>> = discovered.collect();
        for view in views.iter().filter(|view| !is_own(view)) {
            if let Some(groups) = components.get_mut(&view.component) {
                groups.push(Group::new(view));
            }
        }
        let group = Group::new(&own_view);
        components
            .entry(own_view.component)
            .or_default()
            .push(group.clone());
        for groups in components.values_mut() {
            groups.sort_by_key(|group| group.shard);
        }
        Topology {
            instance,
            primary: group.primary,
            peers: group.peers,
            component: assignment.component.clone(),
            shard: assignment.shard,
            shards: assignment.shards,
            components,
        }
    }

    /// Returns the environment variables that describe the instance's group.
    pub fn variables(&self) -> Environment {
        let others = self.peers.iter().filter(|peer| peer.id != self.instance.id);
        let others: Vec<String> = others.map(Peer::address).collect();
        let mut variables = self.peer_variables("PRIMARY", self.primary.as_ref());
        let own = [
            ("HOLDFAST_COMPONENT", self.component.clone()),
            ("HOLDFAST_SHARD", self.shard.to_string()),
            ("HOLDFAST_SHARDS", self.shards.to_string()),
            ("HOLDFAST_NAME", self.instance.name.clone()),
            ("HOLDFAST_PEERS", others.join(",")),
        ];
        variables.extend(own.map(|(name, value)| (name.to_owned(), value)));
        variables
    }

    /// Returns `PREFIX_HOST`, `PREFIX_PORT`, `PREFIX_PORT_NAME`, `PREFIX_NAME` and `PREFIX_TLS`. Without a peer they are
    /// empty rather than undefined, so that references to them are still expanded.
    pub fn peer_variables(&self, prefix: &str, peer: Option<&Peer>) -> Environment {
        let mut variables = Environment::new();
        let mut set = |name: &str, value: Option<String>| {
            variables.insert(format!("{prefix}_{name}"), value.unwrap_or_default());
        };
        set("HOST", peer.map(|peer| peer.host.clone()));
        set("PORT", peer.map(|peer| peer.port.to_string()));
        set("NAME", peer.map(|peer| peer.name.clone()));
        set("TLS", peer.filter(|peer| peer.tls).map(|_| "true".to_owned()));
        let names = self.instance.ports.keys();
        for name in names.chain(peer.iter().flat_map(|peer| peer.ports.keys())) {
            let port = peer.and_then(|peer| peer.ports.get(name));
            set(
                &format!("PORT_{}", variable_suffix(name)),
                port.map(u16::to_string),
            );
        }
        variables
    }
}

impl Group {
    fn new(view: &GroupView) -> Group {
        let mut peers: Vec<Peer> = view.peers.iter().map(|peer| Peer::new(view, peer)).collect();
        peers.sort_by_key(|peer| (peer.ordinal, peer.id));
        Group {
            shard: view.shard,
            changing_primary: view.changing_primary,
            primary: peers.iter().find(|peer| peer.id == view.primary).cloned(),
            peers,
        }
    }
}

impl Peer {
    fn new(group: &GroupView, view: &PeerView) -> Peer {
        let mut peer = Peer {
            id: view.instance,
            name: format!("{}-{}-{}", group.component, group.shard, view.ordinal),
            ordinal: view.ordinal,
            tls: view.tls,
            host_id: view.host_id,
            ..Peer::default()
        };
        for (name, address) in &view.addresses {
            if let Some((host, port)) = split_address(address) {
                peer.host = host.to_owned();
                peer.ports.insert(name.clone(), port);
            }
        }
        peer.port = peer.ports.get(&group.default_port).copied().unwrap_or(0);
        peer
    }

    /// Returns whether `address` is one of this peer's.
    pub fn has_address(&self, address: &str) -> bool {
        split_address(address).is_some_and(|(host, port)| {
            host.eq_ignore_ascii_case(&self.host) && self.ports.values().any(|own| *own == port)
        })
    }

    fn address(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    fn peer(instance: u64, host: &str) -> PeerView {
        let address = |name: &str, base| (name.to_owned(), format!("{host}:{}", base + instance));
        PeerView {
            instance,
            ordinal: instance as u32 - 1,
            tls: false,
            host_id: instance,
            addresses: [address("sql", 5000), address("admin-ui", 6000)].into(),
        }
    }

    /// Returns the topology of instance 2 at `b:5002`. Its peers are 1 at `a:5001` and 3 at `[::1]:5003`.
    pub fn topology(primary: u64) -> Topology {
        let assignment = GroupAssignment {
            component: "db".into(),
            shard: 1,
            discover: vec!["proxy".into(), "later".into()],
            ..GroupAssignment::default()
        };
        let view = |component: &str, shard, peers| GroupView {
            changing_primary: false,
            component: component.into(),
            shard,
            primary,
            peers,
            default_port: "sql".into(),
        };
        let views = [
            view("db", 0, vec![peer(7, "c")]),
            view("db", 1, vec![peer(1, "a"), peer(3, "[::1]")]),
            view("proxy", 0, vec![peer(8, "d")]),
            view("other", 0, vec![peer(9, "e")]),
        ];
        Topology::new(&assignment, peer(2, "b"), "sql", &views)
    }

    #[test]
    fn instance_sees_itself_its_group_and_discovered_components() {
        let topology = topology(3);
        let ids = |groups: &[Group]| {
            groups
                .iter()
                .flat_map(|group| &group.peers)
                .map(|peer| peer.id)
                .collect()
        };
        let components = topology.components.iter();
        let visible: Vec<(&str, Vec<u64>)> =
            components.map(|(name, groups)| (&**name, ids(groups))).collect();
        assert_eq!(
            visible,
            [("db", vec![1, 2, 3]), ("later", vec![]), ("proxy", vec![8])]
        );
        let variables = topology.variables();
        for (name, value) in [
            ("HOLDFAST_NAME", "db-1-1"),
            ("HOLDFAST_PEERS", "a:5001,[::1]:5003"),
            ("PRIMARY_HOST", "::1"),
            ("PRIMARY_PORT", "5003"),
            ("PRIMARY_PORT_ADMIN_UI", "6003"),
            ("PRIMARY_NAME", "db-1-2"),
        ] {
            assert_eq!(variables[name], value, "{name}");
        }
    }

    #[test]
    fn variables_of_a_missing_primary_are_empty() {
        let variables = topology(0).variables();
        for name in ["PRIMARY_HOST", "PRIMARY_PORT", "PRIMARY_PORT_SQL", "PRIMARY_NAME"] {
            assert_eq!(variables[name], "", "{name}");
        }
    }
}
