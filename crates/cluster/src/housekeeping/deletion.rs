//! Completes interrupted namespace deletions. The node that deletes a namespace from the cluster map also
//! closes its key space. If it fails to, the partition's leader detects the deletion in the map and closes
//! the key space, which compaction steps then empty.

use machine::command::Body;
use machine::outcome::Empty;
use machine::record::meta::NamespaceIds;
use machine::record::{kv, state};
use machine::{Command, View, ViewError};

use super::internal_command;

/// Returns a close command for each open key space in this partition whose namespace was deleted.
pub(crate) fn missed(view: &dyn View, namespace_ids: &NamespaceIds) -> Result<Vec<Command>, ViewError> {
    let mut commands = Vec::new();
    for space in state::namespaces_in(view)? {
        if namespace_ids.is_deleted(space.namespace.0) && !kv::namespace(view, space)?.deleted {
            commands.push(internal_command(space, Body::NamespaceDelete(Empty {})));
        }
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use machine::command::PutRequest;
    use machine::record::Space;
    use machine::record::meta::{Cluster, ClusterMap};
    use machine::{Batch, LogPosition, MemView};
    use types::{NamespaceId, Slot};

    use super::*;

    #[test]
    fn missed_deletion_is_proposed_once() {
        let mut view = MemView::default();
        let apply = |view: &mut MemView, commands: Vec<Command>| {
            let batch = Batch {
                commands,
                ..Batch::default()
            };
            let outcome = machine::Machine::CORE
                .apply(view, LogPosition::default(), &batch)
                .expect("in-memory reads cannot fail");
            view.commit(&outcome.changes);
        };
        let space = Space::new(Slot(3), NamespaceId(2));
        let put = PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        };
        apply(&mut view, vec![internal_command(space, Body::Put(put))]);
        let map = |next_namespace| ClusterMap {
            cluster: Some(Cluster {
                version: types::epoch::CLUSTER_VERSION.0,
                next_namespace,
                ..Cluster::default()
            }),
            ..ClusterMap::default()
        };
        let found = |view: &MemView, next| missed(view, &NamespaceIds::new(&map(next))).expect("readable");
        assert_eq!(found(&view, 2), vec![], "the map is older than the namespace");
        let proposed = found(&view, 3);
        assert_eq!(proposed.len(), 1);
        apply(&mut view, proposed);
        assert_eq!(found(&view, 3), vec![]);
    }
}
