//! Shows how recent the data of each service is after the restore of a cluster without its hosts.

use backup::restore::RestoreSource;
use holdfast_client::v1;
use serde::Serialize;

use crate::command::now_ms;
use crate::failure::Result;
use crate::output::{Output, cell, date, size, time};

/// What is restored of one service, or of the cluster itself.
#[derive(Serialize)]
pub struct Part {
    pub name: String,
    /// The backup or the set.
    pub source: String,
    /// The moment whose data it has.
    pub wall_ms: u64,
    pub bytes: u64,
}

pub async fn of_services(source: &RestoreSource, time_ms: u64) -> Result<Vec<Part>> {
    let part = |backup: v1::Backup| Part {
        name: format!("{}/{}", backup.namespace, backup.service),
        wall_ms: backup::restore_point(&backup, time_ms).wall_ms,
        bytes: backup.bytes,
        source: format!("backup {}", backup.id),
    };
    let backups = source.service_backups(time_ms).await.map_err(super::failure)?;
    Ok(backups.into_iter().map(part).collect())
}

/// Begins with an empty line. Empty if there are no parts.
pub fn table(output: &Output, parts: &[Part]) -> String {
    if parts.is_empty() {
        return String::new();
    }
    let row = |part: &Part| {
        let age = time(now_ms().saturating_sub(part.wall_ms));
        vec![
            cell(&part.name),
            cell(date(part.wall_ms)),
            cell(age),
            cell(size(part.bytes)),
            cell(&part.source),
        ]
    };
    let header = ["DATA", "AS OF (UTC)", "AGE", "SIZE", "FROM"];
    format!("\n\n{}", output.table(&header, parts.iter().map(row).collect()))
}
