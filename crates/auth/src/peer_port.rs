//! Reports access control that a plaintext peer port defeats: anyone who reaches that port can act as a controller.

use std::collections::BTreeMap;
use std::sync::Weak;

use node::Hooks;
use proto::peer::NodeReport;
use types::NodeId;

use crate::store::Store;

pub(crate) struct PeerPortCheck(pub(crate) Weak<Store>);

impl Hooks for PeerPortCheck {
    fn report(&self, report: &mut NodeReport) {
        let enforces = |store: &Store| store.config().required || store.policy().enabled;
        report.enforces_auth = self.0.upgrade().is_some_and(|store| enforces(&store));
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
