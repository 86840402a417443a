//! Describes the container with which the engine checks the next version, while the current one still runs. It is never started.

use std::path::Path;

use bollard::models::ContainerCreateBody;
use prost::Message;
use proto::driver::{self, LaunchRequest};
use proto::v1::Prefetch;

use super::container::{Container, HostSettings};
use crate::exec::record::StartRecord;

/// Returns a container with the version's image, user, limits and mounts. An empty directory in `dir` stands in for its data.
pub fn describe(next: &Prefetch, dir: &Path, host: &HostSettings) -> Result<ContainerCreateBody, String> {
    let data = dir.join("check");
    std::fs::create_dir_all(&data).map_err(|error| format!("cannot create {}: {error}", data.display()))?;
    let limits = next.limits.unwrap_or_default();
    let options = next.container.clone().unwrap_or_default();
    let mounts = options
        .mounts
        .iter()
        .map(|mount| Message::decode(&*mount.encode_to_vec()));
    let request = LaunchRequest {
        settings: next.container_settings.clone(),
        ports: next.ports.iter().cloned().zip(1..).collect(),
        // An image need not have a command of its own.
        command: vec!["none".to_owned()],
        data: data.to_string_lossy().into_owned(),
        user: next.user.clone(),
        cpu_limit_milli: limits.cpu_milli,
        memory_limit_bytes: limits.memory_bytes,
        container: Some(driver::Container {
            mounts: mounts
                .collect::<Result<_, _>>()
                .map_err(|error| error.to_string())?,
            entrypoint: options.entrypoint,
            shared_memory_bytes: options.shared_memory_bytes,
            ..driver::Container::default()
        }),
        ..LaunchRequest::default()
    };
    Ok(Container::new(&request, &StartRecord::default(), host)?.body)
}
