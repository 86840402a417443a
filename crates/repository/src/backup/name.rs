//! The names of backups and their parts. They are validated on construction, so that no path built from them
//! leaves its service's prefix.

use std::fmt;
use std::str::FromStr;

use object_store::path::Path;
use types::ClusterId;
use types::limits::NAMESPACE_NAME_BYTES;

pub(super) const ROOT: &str = "backups";
/// These prefixes make `.` and `..`, which are valid names, ordinary path segments.
pub(super) const NAMESPACE_PREFIX: &str = "ns-";
pub(super) const SERVICE_PREFIX: &str = "service-";

pub(super) fn check_name(what: &str, name: &str) -> Result<String, String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=NAMESPACE_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_plain) {
        Ok(name.to_owned())
    } else {
        Err(format!(
            "a {what} name must be 1 to {NAMESPACE_NAME_BYTES} letters, digits, dots, dashes or underscores"
        ))
    }
}

/// The service that backups were taken of. It need not exist any longer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupSource {
    namespace: String,
    service: String,
}

impl BackupSource {
    /// Validates the names.
    pub fn new(namespace: &str, service: &str) -> Result<BackupSource, String> {
        Ok(BackupSource {
            namespace: check_name("namespace", namespace)?,
            service: check_name("service", service)?,
        })
    }

    /// The namespace of the service.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The name of the service.
    pub fn service(&self) -> &str {
        &self.service
    }

    /// Names one of the service's backups, given its id.
    pub fn backup(&self, id: &str) -> Result<BackupName, String> {
        let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        let operation = id.split_once("Z-").and_then(|(started, operation)| {
            let (date, time) = started.split_once('T')?;
            let is_time = date.len() == 8 && time.len() == 6 && is_digits(date) && is_digits(time);
            let number: u64 = operation.parse().ok()?;
            (is_time && is_digits(operation) && operation.len() <= 20).then_some(number)
        });
        Ok(BackupName {
            source: self.clone(),
            id: id.to_owned(),
            operation: operation.ok_or("a backup ID has the form 20260301T120000Z-7")?,
        })
    }

    pub(super) fn path(&self, cluster: ClusterId, rest: &str) -> Path {
        let BackupSource { namespace, service } = self;
        format!("{ROOT}/{cluster}/{NAMESPACE_PREFIX}{namespace}/{SERVICE_PREFIX}{service}/{rest}").into()
    }
}

/// Identifies a backup. Formatted as `NAMESPACE/SERVICE/ID`, where the id is `YYYYMMDDTHHMMSSZ-OPERATION`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    source: BackupSource,
    id: String,
    operation: u64,
}

impl BackupName {
    /// The service that the backup was taken of.
    pub fn source(&self) -> &BackupSource {
        &self.source
    }

    /// The last segment of the name.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The operation that took the backup. Unlike the time, it increases with each backup of a service.
    pub fn operation(&self) -> u64 {
        self.operation
    }

    pub(super) fn manifest(&self, cluster: ClusterId) -> Path {
        self.source.path(cluster, &format!("manifests/{}", self.id))
    }

    pub(super) fn data(&self, cluster: ClusterId, rest: &str) -> Path {
        self.source.path(cluster, &format!("data/{}/{rest}", self.id))
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.source.namespace, self.source.service, self.id)
    }
}

impl FromStr for BackupName {
    type Err = String;

    fn from_str(text: &str) -> Result<BackupName, String> {
        match text.splitn(4, '/').collect::<Vec<_>>()[..] {
            [namespace, service, id] => BackupSource::new(namespace, service)?.backup(id),
            _ => Err("a backup name has the form NAMESPACE/SERVICE/ID".to_owned()),
        }
    }
}

/// Identifies a part within a backup. Formatted as `COMPONENT.SHARD` or `volume_ORDINAL`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartId {
    pub(super) component: String,
    pub(super) shard: u32,
}

impl PartId {
    /// Validates the name of the component. A volume has none, and its ordinal as the shard.
    pub fn new(component: &str, shard: u32) -> Result<PartId, String> {
        let component = match component {
            "" => String::new(),
            name => check_name("component", name)?,
        };
        Ok(PartId { component, shard })
    }
}

impl fmt::Display for PartId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.component.as_str() {
            "" => write!(f, "volume_{}", self.shard),
            component => write!(f, "{component}.{}", self.shard),
        }
    }
}
