//! Functions that read the cluster map.

use std::ops::ControlFlow;

use prost::Message;

use super::{Cluster, ClusterMap, Host, Namespace, Node, Partition, Site, SlotMap};
use crate::guard::GuardPolicy;
use crate::record::key::{self, Kind};
use crate::record::{Space, read_all, read_one};
use crate::view::{View, ViewError};

/// Reads the entire cluster map.
pub fn read(view: &dyn View) -> Result<ClusterMap, ViewError> {
    Ok(ClusterMap {
        cluster: cluster(view)?,
        nodes: nodes(view)?,
        partitions: partitions(view)?,
        namespaces: {
            let mut namespaces = namespaces(view)?;
            namespaces.sort_by(|a, b| a.name.cmp(&b.name));
            namespaces
        },
        slots: slots(view)?,
        hosts: hosts(view)?,
        sites: sites(view)?,
        guard_policies: guard_policies(view)?,
    })
}

/// Reads the cluster record; `None` before bootstrap.
pub fn cluster(view: &dyn View) -> Result<Option<Cluster>, ViewError> {
    read_one(view, key::single(Space::PARTITION, Kind::Cluster))
}

/// Reads the slot map, which is empty if there is no record.
pub fn slots(view: &dyn View) -> Result<SlotMap, ViewError> {
    Ok(read_one(view, key::single(Space::PARTITION, Kind::Slots))?.unwrap_or_default())
}

/// Reads a host by id.
pub fn host(view: &dyn View, id: u64) -> Result<Option<Host>, ViewError> {
    read_one(view, key::number(Space::PARTITION, Kind::Host, id))
}

/// Reads all hosts, sorted by id.
pub fn hosts(view: &dyn View) -> Result<Vec<Host>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::Host))
}

/// Reads all sites, sorted by name.
pub fn sites(view: &dyn View) -> Result<Vec<Site>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::Site))
}

/// Reads the guard's cluster policies, sorted by name.
pub fn guard_policies(view: &dyn View) -> Result<Vec<GuardPolicy>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::GuardPolicy))
}

/// Reads a node by id.
pub fn node(view: &dyn View, id: u64) -> Result<Option<Node>, ViewError> {
    read_one(view, key::number(Space::PARTITION, Kind::Node, id))
}

/// Reads a partition by id.
pub fn partition(view: &dyn View, id: u32) -> Result<Option<Partition>, ViewError> {
    read_one(
        view,
        key::number(Space::PARTITION, Kind::Partition, u64::from(id)),
    )
}

/// Reads a namespace by id.
pub fn namespace(view: &dyn View, id: u32) -> Result<Option<Namespace>, ViewError> {
    read_one(
        view,
        key::number(Space::PARTITION, Kind::NamespaceEntry, u64::from(id)),
    )
}

/// Reads all nodes, including removed ones, sorted by id.
pub fn nodes(view: &dyn View) -> Result<Vec<Node>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::Node))
}

/// Reads all partitions, sorted by id.
pub fn partitions(view: &dyn View) -> Result<Vec<Partition>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::Partition))
}

/// Reads all namespaces, sorted by id.
pub fn namespaces(view: &dyn View) -> Result<Vec<Namespace>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::NamespaceEntry))
}

/// Calls `visit` for each namespace, in the order of their ids. Unlike [`namespaces`], it does not allocate for each.
pub fn visit_namespaces(view: &dyn View, mut visit: impl FnMut(&Namespace)) -> Result<(), ViewError> {
    let (from, to) = key::family(Space::PARTITION, Kind::NamespaceEntry);
    let mut namespace = Namespace::default();
    let mut decoded = Ok(());
    view.scan(&from, &to, false, &mut |_, value| {
        namespace.clear();
        decoded = namespace.merge(value);
        if decoded.is_err() {
            return ControlFlow::Break(());
        }
        visit(&namespace);
        ControlFlow::Continue(())
    })?;
    decoded.map_err(|error| ViewError::new(format!("cannot decode a record: {error}")))
}
