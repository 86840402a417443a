//! Deserializers for the fields that can be written in more than one form.

use super::{Instances, Scaled};
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::marker::PhantomData;

/// The signals that have the same number on every platform.
const SIGNAL_NUMBERS: [(&str, &str); 5] = [
    ("1", "HUP"),
    ("2", "INT"),
    ("3", "QUIT"),
    ("9", "KILL"),
    ("15", "TERM"),
];

pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Deserializes a program with its arguments, or a string, which is a script for `sh -c`.
pub fn command<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    from.deserialize_any(ListOrScript)
}

pub struct ListOrScript;

impl<'de> Visitor<'de> for ListOrScript {
    type Value = Option<Vec<String>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of arguments, or a shell script")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_str<E: de::Error>(self, script: &str) -> Result<Self::Value, E> {
        Ok((!script.trim().is_empty()).then(|| ["sh", "-c", script].map(str::to_owned).into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(de::value::SeqAccessDeserializer::new(list)).map(Some)
    }
}

/// Deserializes `INT`, `sigint` or `2` as `SIGINT`. Validation rejects unknown names.
pub fn signal<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    let text = Option::<String>::deserialize(from)?.unwrap_or_default();
    let text = text.trim().to_ascii_uppercase();
    let name = match SIGNAL_NUMBERS.iter().find(|(number, _)| *number == text) {
        Some((_, name)) => name,
        None if text.parse::<i64>().is_ok() => {
            return Err(de::Error::custom(format!(
                "the meaning of {text} depends on the platform; use a name such as SIGUSR1"
            )));
        }
        None => text.strip_prefix("SIG").unwrap_or(&text),
    };
    Ok((!text.is_empty()).then(|| format!("SIG{name}")))
}

/// Deserializes `10` or `"10%"`.
pub fn percentage<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let parse = |text: String| match text.trim().trim_end_matches('%').trim_end().parse() {
        Ok(number @ 1..=99) => Ok(number),
        _ => Err(de::Error::custom(format!(
            "expected a whole percentage from 1 to 99, such as 10 or \"10%\", got {text}"
        ))),
    };
    Option::<String>::deserialize(from)?.map(parse).transpose()
}

/// Deserializes a table whose presence enables a feature. `true` and a YAML key without a value are an empty
/// table, and `false` is none.
pub fn feature<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    struct BoolOrTable<T>(PhantomData<T>);
    impl<'de, T: Deserialize<'de> + Default> Visitor<'de> for BoolOrTable<T> {
        type Value = Option<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a table, true or false")
        }

        fn visit_unit<E: de::Error>(self) -> Result<Option<T>, E> {
            self.visit_bool(true)
        }

        fn visit_bool<E: de::Error>(self, is_enabled: bool) -> Result<Option<T>, E> {
            Ok(is_enabled.then(T::default))
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Option<T>, A::Error> {
            T::deserialize(MapAccessDeserializer::new(map)).map(Some)
        }
    }
    from.deserialize_bool(BoolOrTable(PhantomData))
}

/// A table whose entries keep the order of the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ordered<T>(pub Vec<(String, T)>);

impl<T: Serialize> Serialize for Ordered<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

/// The values of an [`Ordered`] table.
pub trait Entry {
    /// Describes the table in error messages.
    const TABLE: &str;
}

impl Entry for u32 {
    const TABLE: &str = "a table of port numbers by name";
}

impl Entry for super::File {
    const TABLE: &str = "a table of components by name";
}

impl<'de, T: Deserialize<'de> + Entry> Deserialize<'de> for Ordered<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Ordered<T>, D::Error> {
        struct InOrder<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de> + Entry> Visitor<'de> for InOrder<T> {
            type Value = Ordered<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(T::TABLE)
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Ordered<T>, A::Error> {
                let mut entries = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    entries.push(entry);
                }
                Ok(Ordered(entries))
            }
        }
        from.deserialize_map(InOrder(PhantomData))
    }
}

impl<'de> Deserialize<'de> for Instances {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Instances, D::Error> {
        struct NumberOrTable;
        impl<'de> Visitor<'de> for NumberOrTable {
            type Value = Instances;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number of instances, or a table with min and max")
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Instances, E> {
                match u32::try_from(number) {
                    Ok(0) => Err(E::custom(
                        "must be at least 1; to stop all instances, use `holdfast service pause`",
                    )),
                    Ok(number) => Ok(Instances::Fixed(number)),
                    Err(_) => Err(E::invalid_value(de::Unexpected::Unsigned(number), &self)),
                }
            }

            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Instances, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Instances, E> {
                match text.parse() {
                    Ok(number) => self.visit_u64(number),
                    Err(_) => Err(E::invalid_value(de::Unexpected::Other(text), &self)),
                }
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Instances, A::Error> {
                Scaled::deserialize(MapAccessDeserializer::new(map)).map(Instances::Scaled)
            }
        }
        from.deserialize_any(NumberOrTable)
    }
}
