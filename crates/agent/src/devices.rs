//! Allocation of countable devices, such as GPUs. The agent knows a device only by its kind and index.

use std::collections::{BTreeMap, BTreeSet};

/// One device of the host.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Device {
    #[prost(string, tag = "1")]
    pub kind: String,
    /// Counts from 0 within the kind.
    #[prost(uint32, tag = "2")]
    pub index: u32,
}

/// Picks the requested number of each kind from the `declared` devices that are not `taken`.
pub fn assign(
    requested: &BTreeMap<String, u32>,
    declared: &BTreeMap<String, u32>,
    taken: &BTreeSet<&Device>,
) -> Result<Vec<Device>, String> {
    let mut devices = Vec::new();
    for (kind, count) in requested {
        let total = declared.get(kind).copied().unwrap_or(0);
        let all = (0..total).map(|index| Device {
            kind: kind.clone(),
            index,
        });
        let free: Vec<Device> = all
            .filter(|device| !taken.contains(device))
            .take(*count as usize)
            .collect();
        if free.len() < *count as usize {
            return Err(format!(
                "insufficient {kind} devices on the host: {count} requested, {} of {total} free",
                free.len()
            ));
        }
        devices.extend(free);
    }
    Ok(devices)
}
