//! An entry of the table `secrets`.

use super::forms::is_default;
use holdfast_api::v1;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

/// A secret's name, or a table. It has no version, because the cluster chooses that.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct Secret {
    pub name: String,
    /// Whether the variable holds the path of a file instead of the value.
    #[serde(skip_serializing_if = "is_default")]
    pub file: bool,
    /// Whether a change runs `reconfigure` instead of restarting the instances.
    #[serde(skip_serializing_if = "is_default")]
    pub reload: bool,
}

impl Secret {
    pub(crate) fn into_api(self, variable: String) -> v1::SecretRef {
        v1::SecretRef {
            variable,
            name: self.name,
            file: self.file,
            reload: self.reload,
            version: 0,
            registry: false,
        }
    }

    /// Returns the variable and its entry.
    pub(crate) fn from_api(secret: v1::SecretRef) -> (String, Secret) {
        let name = secret.name;
        let file = secret.file;
        let reload = secret.reload;
        (secret.variable, Secret { name, file, reload })
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Secret::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Secret, D::Error> {
        struct NameOrTable;
        impl<'de> Visitor<'de> for NameOrTable {
            type Value = Secret;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a secret, or a table with name and file")
            }

            fn visit_str<E: de::Error>(self, name: &str) -> Result<Secret, E> {
                Ok(Secret {
                    name: name.to_owned(),
                    ..Secret::default()
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Secret, A::Error> {
                Secret::deserialize(MapAccessDeserializer::new(map))
            }
        }
        from.deserialize_string(NameOrTable)
    }
}

#[cfg(test)]
mod tests {
    use crate::{File, Syntax, changes, parse};

    #[test]
    fn components_inherit_secrets_and_a_diff_shows_their_versions() {
        let text = "name = 'db'\nsecrets = { A = 'a', B = 'b' }\n\
                    [components.x]\ncommand = 'x'\nsecrets = { B = { name = 'c', file = true } }";
        let before = parse(text, Syntax::Toml).unwrap().spec;
        let mut after = before.clone();
        let launch = after.components[0]
            .spec
            .as_mut()
            .unwrap()
            .launch
            .as_mut()
            .unwrap();
        let found: Vec<_> = launch
            .secrets
            .iter()
            .map(|secret| (&*secret.variable, &*secret.name, secret.file))
            .collect();
        assert_eq!(found, [("A", "a", false), ("B", "c", true)]);
        launch.secrets[1].version = 7;
        let fields: Vec<String> = changes(&before, &after)
            .into_iter()
            .map(|change| change.field)
            .collect();
        assert_eq!(fields, ["components.x.secrets.B.version"]);
        assert_eq!(File::from_spec(&before), File::from_spec(&after));
    }

    #[test]
    fn invalid_references_are_rejected_without_quoting_a_value() {
        for (table, expected) in [
            ("secrets = { A = 'p@ssw0rd!' }", "not its value"),
            ("secrets = { '../A' = 'a' }", "letters, digits or underscores"),
            ("secrets = { HOLDFAST_DATA = 'a' }", "HOLDFAST_"),
            ("secrets = { A = 'a' }\nenvironment = { A = '1' }", "already set"),
        ] {
            let errors = parse(&format!("name = 'a'\ncommand = 'x'\n{table}"), Syntax::Toml).unwrap_err();
            let text = format!("{errors:?}");
            assert!(text.contains(expected) && !text.contains("ssw0rd"), "{text}");
        }
    }
}
