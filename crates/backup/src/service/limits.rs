//! RPCs for the cluster-wide limit on concurrent snapshot attempts.

use machine::record::snapshot::{self as records, Change};
use node::ServerError;
use proto::v1;

use super::{Service, convert, describe};

fn read(service: &Service) -> Result<v1::SnapshotLimits, ServerError> {
    let counters = service.core().read_meta(records::counters)?;
    Ok(describe::limits(&counters.unwrap_or_default()))
}

/// See `Snapshots.GetLimits`.
pub(super) async fn get(service: &Service) -> Result<v1::SnapshotLimits, ServerError> {
    service.core().read_map().await?;
    read(service)
}

/// See `Snapshots.SetLimits`.
pub(super) async fn set(
    service: &Service,
    request: v1::SetSnapshotLimitsRequest,
) -> Result<v1::SnapshotLimits, ServerError> {
    let change = Change::SetLimits(convert::set_limits(&request));
    service.change(change, request.session).await?;
    read(service).map_err(ServerError::after_write)
}
