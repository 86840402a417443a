//! RPCs for snapshot schedules, which define automatic snapshots and their retention.

use machine::record::snapshot::{self as records, Change};
use node::ServerError;
use proto::v1;

use super::{Service, convert, describe};

/// See `Snapshots.ListSchedules`.
pub(super) async fn list(service: &Service) -> Result<v1::ListSnapshotSchedulesResponse, ServerError> {
    let core = service.core();
    core.read_map().await?;
    let schedules = core.read_meta(records::schedules)?.unwrap_or_default();
    let map = core.map();
    Ok(v1::ListSnapshotSchedulesResponse {
        schedules: schedules
            .iter()
            .map(|schedule| describe::schedule(schedule, &map))
            .collect(),
    })
}

/// See `Snapshots.SetSchedule`.
pub(super) async fn set(
    service: &Service,
    request: v1::SetSnapshotScheduleRequest,
) -> Result<v1::SnapshotSchedule, ServerError> {
    let core = service.core();
    let requested = request.schedule.clone().unwrap_or_default();
    if !request.remove {
        service.require_snapshotter()?;
    }
    let namespace = match requested.namespace.as_str() {
        "" => 0,
        name => core.find_key_space(name).await?.id.0,
    };
    let put = convert::put_schedule(&request, namespace);
    service.change(Change::PutSchedule(put), request.session).await?;
    let found = core.read_meta(|view| records::schedule(view, namespace));
    let found = found.map_err(ServerError::after_write)?.flatten();
    Ok(found.map_or(requested, |schedule| describe::schedule(&schedule, &core.map())))
}
