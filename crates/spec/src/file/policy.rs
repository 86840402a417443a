//! The tables of a service file that concern sites, Kubernetes, change plans and the guard.

use super::forms::{Entry, Ordered, is_default};
use crate::units::{Millis, Size, Timestamp, memory, non_zero};
use crate::week::Window;
use holdfast_api::v1;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{self, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// A service's share of one site.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table such as { weight = 2 }")]
pub struct Site {
    #[serde(deserialize_with = "non_zero")]
    pub weight: Option<u32>,
    pub min: Option<u32>,
    pub max: Option<u32>,
    pub ordinals: Option<Ordinals>,
}

impl Entry for Site {
    const TABLE: &str = "a table of sites by name, or a list of names";
}

/// Deserializes a table of sites, or a list of their names.
pub fn sites<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Ordered<Site>>, D::Error> {
    struct NamesOrTable;
    impl<'de> Visitor<'de> for NamesOrTable {
        type Value = Option<Ordered<Site>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(Site::TABLE)
        }

        fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
            let names = Vec::<String>::deserialize(SeqAccessDeserializer::new(list))?;
            let sites = names.into_iter().map(|name| (name, Site::default()));
            Ok(Some(Ordered(sites.collect())))
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
            Ordered::deserialize(MapAccessDeserializer::new(map)).map(Some)
        }
    }
    from.deserialize_any(NamesOrTable)
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Kubernetes {
    pub image: Option<String>,
    pub image_pull_policy: Option<String>,
    #[serde(deserialize_with = "memory")]
    pub storage: Option<Size>,
    pub storage_class: Option<String>,
    pub node_selector: Option<BTreeMap<String, String>>,
    pub service_account: Option<String>,
    pub image_pull_secrets: Option<Vec<String>>,
    pub tolerations: Option<Vec<String>>,
    pub annotations: Option<BTreeMap<String, String>>,
    pub priority_class: Option<String>,
}

/// The number of instances that a change may disrupt concurrently.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a table such as { shard = 1, total = 50 }"
)]
pub struct Concurrency {
    pub shard: Option<Quantity>,
    pub zone: Option<Quantity>,
    pub site: Option<Quantity>,
    pub total: Option<Quantity>,
}

/// What a new version must show in the load balancers' reports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a table such as { max_error_rate = \"1%\" }"
)]
pub struct TrafficGate {
    pub max_error_rate: Option<Percent>,
    pub max_error_rate_increase: Option<Percent>,
    pub max_latency: Option<Millis>,
    pub max_latency_increase: Option<Percent>,
    #[serde(deserialize_with = "non_zero")]
    pub min_requests: Option<u32>,
}

/// A percentage such as `0.5%`, in parts per million. The sign is required, because `0.5` could also mean half.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Percent(pub u64);

impl Serialize for Percent {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{}%", self.0 as f64 / 10_000.0))
    }
}

impl<'de> Deserialize<'de> for Percent {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Percent, D::Error> {
        let text = String::deserialize(from)?;
        let number = text
            .trim()
            .strip_suffix('%')
            .and_then(|number| number.trim().parse::<f64>().ok());
        match number.filter(|number| (0.0..=1e6).contains(number)) {
            Some(number) => Ok(Percent((number * 10_000.0).round() as u64)),
            None => Err(de::Error::custom(format!(
                "expected a percentage such as \"0.5%\", got {text:?}"
            ))),
        }
    }
}

/// A guard policy: the table `guard` of a service file, or a policy file. Only the latter has `name`, `namespaces`
/// and `services`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Guard {
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "not_empty")]
    pub namespaces: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "not_empty")]
    pub services: Option<Vec<String>>,
    pub audit_only: Option<bool>,
    #[serde(deserialize_with = "not_empty")]
    pub allow: Option<Vec<String>>,
    #[serde(deserialize_with = "not_empty")]
    pub actions: Option<Vec<String>>,
    pub max_unavailable: Option<Quantity>,
    pub max_unavailable_per_shard: Option<Quantity>,
    pub max_unavailable_per_zone: Option<Quantity>,
    pub max_unavailable_per_site: Option<Quantity>,
    pub deletion_protection: Option<bool>,
    pub rate: Option<WindowLimit>,
    pub blast_radius: Option<WindowLimit>,
    pub freezes: Option<Vec<Freeze>>,
    pub waves: Option<Vec<String>>,
    pub bake: Option<Millis>,
}

/// Deserializes a list that must not be empty, because the cluster would take that for "all" and not for "none".
fn not_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    match Option::<Vec<String>>::deserialize(from)? {
        Some(list) if !list.is_empty() => Ok(Some(list)),
        _ => Err(de::Error::custom("must not be empty; omit it to match all")),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { instances = 10, per = \"1m\" }"
)]
pub struct WindowLimit {
    pub instances: Quantity,
    pub per: Millis,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a table with reason, from, until or weekly"
)]
pub struct Freeze {
    #[serde(skip_serializing_if = "is_default")]
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub from: Option<Timestamp>,
    #[serde(skip_serializing_if = "is_default")]
    pub until: Option<Timestamp>,
    #[serde(skip_serializing_if = "is_default")]
    pub weekly: Option<Vec<Window>>,
}

/// A number, or a percentage such as `5%`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Quantity(pub v1::Quantity);

impl FromStr for Quantity {
    type Err = String;

    fn from_str(text: &str) -> Result<Quantity, String> {
        let share = text.trim().strip_suffix('%');
        let number = share.unwrap_or(text).trim();
        match (
            number.strip_suffix(".0").unwrap_or(number).parse(),
            share.is_some(),
        ) {
            (Ok(value), percent) if !percent || value <= 100 => Ok(Quantity(v1::Quantity { value, percent })),
            _ => Err(format!(
                "expected a whole number, or a whole percentage up to 100 such as \"5%\", got {text:?}"
            )),
        }
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.0.value, if self.0.percent { "%" } else { "" })
    }
}

impl Serialize for Quantity {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if self.0.percent {
            to.collect_str(self)
        } else {
            to.serialize_u32(self.0.value)
        }
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Quantity, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}

/// An inclusive range such as `0-99`, or one ordinal.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ordinals(pub v1::OrdinalRange);

impl Serialize for Ordinals {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{}-{}", self.0.first, self.0.last))
    }
}

impl<'de> Deserialize<'de> for Ordinals {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Ordinals, D::Error> {
        const EXPECTED: &str = "expected an inclusive range such as \"0-99\"";
        let text = String::deserialize(from).map_err(|_| de::Error::custom(EXPECTED))?;
        let (first, last) = text.split_once(['-', '–']).unwrap_or((&text, &text));
        match (first.trim().parse(), last.trim().parse()) {
            (Ok(first), Ok(last)) => Ok(Ordinals(v1::OrdinalRange { first, last })),
            _ => Err(de::Error::custom(format!("{EXPECTED}, got {text:?}"))),
        }
    }
}
