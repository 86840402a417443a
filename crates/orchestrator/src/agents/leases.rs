//! Grants the leases of instances with `on_disconnect`.
//!
//! A lease is not stored. It rests on a linearizable read that begins after the agent's request, so every lease of an instance
//! was requested before its loss was committed. The planner waits for the length of a lease from then on.

use std::sync::Arc;

use node::Core;
use prost::Message;
use proto::v1;
use service_machine::{Family, Instance, InstanceState};

use crate::reconciler::hosts::HostConnection;
use crate::service::view;

/// Answers a request if this node leads the service. After a failure, the agent's next request is the retry.
pub(super) async fn grant(
    core: Arc<Core>,
    connection: Arc<HostConnection>,
    host: u64,
    space: u32,
    request: u64,
) {
    let leads = |service: &node::KeySpace| {
        core.replica(service.partition)
            .is_some_and(|replica| replica.is_leader())
    };
    let Some(service) = core.key_space_by_id(space).filter(leads) else {
        return;
    };
    let records = match view::read(&core, &service, Family::Instance.range()).await {
        Ok((_, records)) => records,
        Err(error) => return tracing::debug!(service = %service.name, host, %error, "failed to grant leases"),
    };
    let instances = records
        .into_iter()
        .filter_map(|record| Instance::decode(record.value).ok());
    let granted = instances.filter(|instance| {
        instance.host == host && instance.state().should_run() && instance.state() != InstanceState::Lost
    });
    connection.send_lease(v1::HostLease {
        space,
        request,
        instances: granted.map(|instance| instance.id).collect(),
    });
}
