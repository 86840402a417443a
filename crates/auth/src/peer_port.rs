//! Reports open ports: a client port without access control, and a plaintext peer port, at which anyone can act as a
//! controller.

use std::collections::BTreeMap;
use std::sync::Weak;

use node::Hooks;
use node::exposure::is_loopback;
use proto::peer::NodeReport;
use types::NodeId;

use crate::store::Store;

pub(crate) struct PeerPortCheck(pub(crate) Weak<Store>);

impl Hooks for PeerPortCheck {
    fn report(&self, report: &mut NodeReport) {
        let enforces = |store: &Store| store.config().required || store.policy().enabled;
        report.enforces_auth = self.0.upgrade().is_some_and(|store| enforces(&store));
    }

    fn notices(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let Some(map) = self.0.upgrade().map(|store| store.core().map()) else {
            return Vec::new();
        };
        let is_open = |id| {
            let report = reports.get(&NodeId(id));
            report.is_some_and(|report| !report.enforces_auth && !report.starting)
        };
        let open = map
            .members()
            .find(|node| is_open(node.id) && !is_loopback(&node.client_address));
        let notice = open.map(|node| {
            format!(
                "authorization is off, so anyone who reaches {} can run commands on every host; see `holdfast auth enable`",
                node.client_address
            )
        });
        notice.into_iter().collect()
    }

    fn problems(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let is_enforced = reports.values().any(|report| report.enforces_auth);
        let open = reports
            .iter()
            .filter(|(_, report)| is_enforced && !report.peer_requires_tls);
        let problem = |(node, _): (&NodeId, _)| {
            format!(
                "node {node}: its peer port accepts plaintext, which bypasses authorization; set tls.peer = \"require\""
            )
        };
        open.map(problem).collect()
    }
}
