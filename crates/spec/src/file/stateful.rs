//! The tables of a service file that concern volumes, roles, hooks, templates, listeners and backups.

use super::forms::{ListOrScript, command, is_default};
use crate::units::{Millis, non_zero};
use holdfast_api::v1;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use service_machine::workload::END_OF_ARCHIVE;
use std::fmt;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Volume {
    pub retain: Retention,
    #[serde(deserialize_with = "non_zero")]
    pub replace_after: Option<Millis>,
}

/// A duration, or `None` for `forever`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Retention(pub Option<Millis>);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Roles {
    #[serde(with = "Election")]
    pub election: v1::Election,
    pub acks: Option<u32>,
    #[serde(deserialize_with = "command")]
    pub probe: Option<Vec<String>>,
    #[serde(deserialize_with = "non_zero")]
    pub period: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub timeout: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub failover_after: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub max_lag: Option<Millis>,
    pub priorities: Option<Vec<Priority>>,
    pub position_survives_restart: Option<bool>,
}

/// The failover priority of some ordinals, of a site, or of some ordinals within a site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { site = \"dr\", priority = \"never\" }"
)]
pub struct Priority {
    #[serde(default, skip_serializing_if = "is_default")]
    pub ordinals: Vec<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub site: String,
    pub priority: Rank,
}

/// A number, or `never` for 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rank(pub u32);

/// The recipe that a component was expanded from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Origin {
    pub recipe: String,
    pub version: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Archive {
    #[serde(deserialize_with = "non_zero")]
    pub retain: Option<Millis>,
}

/// A time in Unix milliseconds, or `latest` for [`END_OF_ARCHIVE`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RestoreTime(pub u64);

/// The spelling of [`v1::Election`] in service files.
#[derive(Serialize, Deserialize)]
#[serde(remote = "v1::Election", rename_all = "kebab-case")]
enum Election {
    Holdfast,
    #[serde(rename = "self")]
    Self_,
}

/// A hook, written as this table or as only its command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, remote = "Self")]
pub struct Hook {
    #[serde(deserialize_with = "command")]
    pub command: Option<Vec<String>>,
    #[serde(deserialize_with = "non_zero")]
    pub timeout: Option<Millis>,
    pub stream: Option<bool>,
}

/// A rendered file, written as this table or as only its template.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, remote = "Self")]
pub struct Template {
    pub template: String,
    #[serde(default)]
    pub restart: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { tcp = \"127.0.0.1:6379\" }"
)]
pub struct Listener {
    pub tcp: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub role: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub port: Option<String>,
}

/// A backup policy, written as this table or as `false`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, remote = "Self")]
pub struct Backup {
    #[serde(skip)]
    pub off: bool,
    #[serde(deserialize_with = "non_zero")]
    pub every: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub keep: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub drill_every: Option<u32>,
}

const FOREVER: &str = "forever";
const NEVER: &str = "never";
const LATEST: &str = "latest";

impl Serialize for Rank {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            0 => to.serialize_str(NEVER),
            rank => to.serialize_u32(rank),
        }
    }
}

impl<'de> Deserialize<'de> for Rank {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Rank, D::Error> {
        let text = String::deserialize(from)?;
        if text.eq_ignore_ascii_case(NEVER) {
            return Ok(Rank(0));
        }
        let invalid = |_| de::Error::custom(format!("expected a whole number or `{NEVER}`, got {text:?}"));
        text.parse().map(Rank).map_err(invalid)
    }
}

impl Serialize for RestoreTime {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match chrono::DateTime::from_timestamp_millis(self.0 as i64).filter(|_| self.0 < END_OF_ARCHIVE) {
            Some(time) => to.serialize_str(&time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)),
            None => to.serialize_str(LATEST),
        }
    }
}

impl<'de> Deserialize<'de> for RestoreTime {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<RestoreTime, D::Error> {
        let text = String::deserialize(from)?;
        if text.eq_ignore_ascii_case(LATEST) {
            return Ok(RestoreTime(END_OF_ARCHIVE));
        }
        let time = chrono::DateTime::parse_from_rfc3339(&text).ok();
        let wall_ms = time.and_then(|time| u64::try_from(time.timestamp_millis()).ok());
        let invalid = || {
            de::Error::custom(format!(
                "expected a time such as 2026-03-01T12:30:00Z or `{LATEST}`, got {text:?}"
            ))
        };
        wall_ms
            .filter(|wall_ms| *wall_ms > 0)
            .map(RestoreTime)
            .ok_or_else(invalid)
    }
}

impl Serialize for Retention {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Some(time) => time.serialize(to),
            None => to.serialize_str(FOREVER),
        }
    }
}

impl<'de> Deserialize<'de> for Retention {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Retention, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        let Some(text) = text.filter(|text| !text.trim().eq_ignore_ascii_case(FOREVER)) else {
            return Ok(Retention(None));
        };
        // A number without a unit would be seconds, which erases the data far sooner than intended.
        let has_unit = text == "0" || text.contains(char::is_alphabetic);
        let time: Result<_, D::Error> = Millis::deserialize(text.as_str().into_deserializer());
        match time {
            Ok(time) if has_unit => Ok(Retention(Some(time))),
            _ => Err(de::Error::custom(format!(
                "expected `{FOREVER}`, or a duration of up to 365d with a unit, such as 12h or 7d; got {text:?}"
            ))),
        }
    }
}

impl Serialize for Backup {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if self.off {
            to.serialize_bool(false)
        } else {
            Backup::serialize(self, to)
        }
    }
}

impl<'de> Deserialize<'de> for Backup {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Backup, D::Error> {
        struct SwitchOrTable;
        impl<'de> Visitor<'de> for SwitchOrTable {
            type Value = Backup;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a table, or false")
            }

            fn visit_bool<E: de::Error>(self, is_on: bool) -> Result<Backup, E> {
                Ok(Backup {
                    off: !is_on,
                    ..Backup::default()
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Backup, A::Error> {
                Backup::deserialize(MapAccessDeserializer::new(map))
            }
        }
        from.deserialize_any(SwitchOrTable)
    }
}

impl Serialize for Hook {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Hook::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for Hook {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Hook, D::Error> {
        struct CommandOrTable;
        impl<'de> Visitor<'de> for CommandOrTable {
            type Value = Hook;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of arguments, a shell script, or a table with command and timeout")
            }

            fn visit_str<E: de::Error>(self, script: &str) -> Result<Hook, E> {
                ListOrScript.visit_str(script).map(hook)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Hook, A::Error> {
                ListOrScript.visit_seq(list).map(hook)
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Hook, A::Error> {
                Hook::deserialize(MapAccessDeserializer::new(map))
            }
        }
        from.deserialize_any(CommandOrTable)
    }
}

fn hook(command: Option<Vec<String>>) -> Hook {
    Hook {
        command,
        ..Hook::default()
    }
}

impl Serialize for Template {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Template::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for Template {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Template, D::Error> {
        struct TextOrTable;
        impl<'de> Visitor<'de> for TextOrTable {
            type Value = Template;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a template, or a table with template and restart")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Template, E> {
                Ok(Template {
                    template: text.to_owned(),
                    restart: false,
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Template, A::Error> {
                Template::deserialize(MapAccessDeserializer::new(map))
            }
        }
        from.deserialize_string(TextOrTable)
    }
}
