//! The `[entities]` table.

use crate::units::{Millis, Size, memory, non_zero};
use serde::{Deserialize, Serialize};

/// Makes a service an application of entities.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Entities {
    #[serde(deserialize_with = "non_zero")]
    pub shards: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub passivate_after: Option<Millis>,
    #[serde(deserialize_with = "memory")]
    pub memory: Option<Size>,
    #[serde(deserialize_with = "non_zero")]
    pub max_attempts: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub activation_rate: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub request_retention: Option<Millis>,
    #[serde(deserialize_with = "memory")]
    pub max_backlog: Option<Size>,
    #[serde(deserialize_with = "memory")]
    pub quota: Option<Size>,
}
