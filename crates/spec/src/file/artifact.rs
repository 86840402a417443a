//! An entry of the list `artifacts`.

use super::forms::is_default;
use holdfast_api::v1;
use serde::{Deserialize, Serialize};

/// A file that agents fetch before the first start on their host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table with `url` and `sha256`")]
pub struct Artifact {
    pub url: String,
    pub sha256: String,
    #[serde(skip_serializing_if = "is_default")]
    pub unpack: bool,
}

impl From<Artifact> for v1::Artifact {
    fn from(artifact: Artifact) -> v1::Artifact {
        // Another spelling of the same digest must not replace the instances.
        let digest = artifact.sha256.trim().to_ascii_lowercase();
        v1::Artifact {
            url: artifact.url.trim().to_owned(),
            sha256: digest.strip_prefix("sha256:").unwrap_or(&digest).to_owned(),
            unpack: artifact.unpack,
        }
    }
}

impl From<v1::Artifact> for Artifact {
    fn from(artifact: v1::Artifact) -> Artifact {
        Artifact {
            url: artifact.url,
            sha256: artifact.sha256,
            unpack: artifact.unpack,
        }
    }
}
