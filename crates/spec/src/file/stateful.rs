//! The tables of a service file that concern volumes, roles, hooks, templates, listeners and backups.

use super::forms::{ListOrScript, command, is_default};
use crate::units::{Millis, non_zero};
use holdfast_api::v1;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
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
}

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

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Backup {
    #[serde(deserialize_with = "non_zero")]
    pub every: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub keep: Option<u32>,
}

const FOREVER: &str = "forever";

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
        timeout: None,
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
