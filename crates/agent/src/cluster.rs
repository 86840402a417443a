//! What an agent hands to the Kubernetes cluster that it serves, besides its calls to the driver: its records and the listeners.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use async_trait::async_trait;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use prost::Message;
use proto::v1::Listener;

use crate::service::Service;

/// Keeps the records where the next agent finds them.
#[async_trait]
pub trait SharedRecords: Send + Sync {
    /// Replaces a service's record, or with `None` removes it. Fails once another agent has taken over.
    async fn save(&self, space: u32, record: Option<Vec<u8>>) -> io::Result<()>;
}

/// A record is compressed, because it repeats the launch for each instance, and an object holds only a megabyte.
pub(crate) fn encode(service: &Service) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let written = encoder.write_all(&service.encode_to_vec());
    written
        .and_then(|()| encoder.finish())
        .expect("writing to memory succeeds")
}

pub(crate) fn decode(record: &[u8]) -> io::Result<Service> {
    let mut bytes = Vec::new();
    GzDecoder::new(record).read_to_end(&mut bytes)?;
    Ok(Service::decode(&*bytes)?)
}

/// The listeners of a service whose assignments are known.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceListeners {
    /// The service's namespace.
    pub namespace: String,
    /// The service's name.
    pub name: String,
    /// Empty once the service is deleted.
    pub listeners: Vec<Listener>,
}

/// Those of all services, by key space.
pub type HostListeners = BTreeMap<u32, ServiceListeners>;
