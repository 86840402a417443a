//! Generated code for all protocols in `proto/`.
#![allow(missing_docs)]

pub use holdfast_api::{Backoff, Window, metadata, v1};

/// The protocol between controllers.
pub mod peer {
    tonic::include_proto!("holdfast.peer.v1");
}
/// The protocol between an agent and the drivers that start its instances.
pub mod driver {
    tonic::include_proto!("holdfast.driver.v1");
}
/// Envoy's endpoint discovery service (EDS).
pub mod envoy {
    tonic::include_proto!("envoy.service.endpoint.v3");
}
/// etcd's lock service.
pub mod lock {
    tonic::include_proto!("v3lockpb");
}
/// etcd's election service.
pub mod election {
    tonic::include_proto!("v3electionpb");
}
/// The encoded descriptors of etcd's lock and election services, for gRPC reflection.
pub const CONCURRENCY_DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("concurrency");

/// The `ArchiveFile.name` that stands for the files that an agent has discarded. It is not stored, and starts a backup.
pub const ARCHIVE_GAP: &str = "holdfast.gap";
