//! Restores an existing service: pauses it, so that its log is archived to the end, has its data replaced, and resumes it.

use holdfast_client::{ServiceName, v1};

use super::{POLL_INTERVAL, Session};
use crate::failure::Result;

/// Returns the service's version. `file` replaces its specification while it has no data.
pub async fn restore(
    session: &Session,
    service: &ServiceName,
    backup: &str,
    to_wall_ms: u64,
    file: Option<v1::Spec>,
) -> Result<u64> {
    let cluster = &session.cluster;
    let was_running = session
        .call(cluster.service(service))
        .await?
        .service
        .unwrap_or_default()
        .desired()
        == v1::Desired::Running;
    eprintln!("stopping service {service}; after an interruption, repeat this command");
    session
        .call(cluster.set_service_state(service, v1::Desired::Paused))
        .await?;
    let replaced = async {
        while session
            .call(cluster.service(service))
            .await?
            .instances
            .iter()
            .any(may_be_running)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        session.call(cluster.restore_backup(backup, to_wall_ms)).await?;
        Result::Ok(())
    };
    if let Err(failure) = replaced.await {
        if was_running {
            session
                .call(cluster.set_service_state(service, v1::Desired::Running))
                .await?;
        }
        return Err(failure);
    }
    eprintln!(
        "the replaced data is retained; to return to it, pick a volume from `holdfast volume list {service}`, and run `holdfast volume attach {service} VOLUME`"
    );
    if file.is_some() {
        let request = v1::ApplyServiceRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            spec: file,
            ..v1::ApplyServiceRequest::default()
        };
        session.call(cluster.apply_service(request)).await?;
    }
    session
        .call(cluster.set_service_state(service, v1::Desired::Running))
        .await?;
    Ok(session
        .call(cluster.service(service))
        .await?
        .service
        .unwrap_or_default()
        .version)
}

/// An instance on a lost host does not count, because a restore must be possible without that.
fn may_be_running(instance: &v1::Instance) -> bool {
    let instance = service_machine::Instance {
        state: instance.state,
        ..Default::default()
    };
    instance.may_run() && instance.state() != service_machine::InstanceState::Lost
}
