//! A document's values, and their deserialization.
//!
//! A scalar keeps both its text and the value that its syntax gives it, and the field's type picks one. So
//! `1.10` stays `1.10` in an environment variable, and `"3"` is a number where one is expected.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, IntoDeserializer, Visitor};
use serde_json::{Error, Value};

/// A TOML, YAML or JSON value.
#[derive(Clone, Debug, Default)]
pub enum Node {
    #[default]
    Null,
    /// `value` is a string, a number or a boolean. `text` is what the file says, without quotes.
    Scalar {
        text: String,
        value: Value,
    },
    List(Vec<Node>),
    /// Fields in file order.
    Table(Vec<(String, Node)>),
}

impl Node {
    pub fn scalar(text: &str, value: impl Into<Value>) -> Node {
        Node::Scalar {
            text: text.to_owned(),
            value: value.into(),
        }
    }

    /// Returns the fields of a table, and none for any other value.
    pub fn fields(&self) -> &[(String, Node)] {
        match self {
            Node::Table(fields) => fields,
            _ => &[],
        }
    }

    /// Returns the value at a dotted path.
    pub fn get(&self, path: &str) -> Option<&Node> {
        path.split('.').try_fold(self, |node, name| {
            let field = node.fields().iter().find(|(known, _)| known == name);
            field.map(|(_, value)| value)
        })
    }

    /// Returns the text of a scalar.
    pub fn text(&self) -> Option<&str> {
        match self {
            Node::Scalar { text, .. } => Some(text),
            _ => None,
        }
    }

    /// Estimates the memory of a copy, in bytes.
    pub fn weight(&self) -> usize {
        const NODE_BYTES: usize = 100;
        let field = |(name, value): &(String, Node)| NODE_BYTES + name.len() + value.weight();
        NODE_BYTES
            + match self {
                Node::Null => 0,
                Node::Scalar { text, .. } => text.len(),
                Node::List(items) => items.iter().map(Node::weight).sum(),
                Node::Table(fields) => fields.iter().map(field).sum(),
            }
    }

    pub fn is_string(&self) -> bool {
        matches!(
            self,
            Node::Scalar {
                value: Value::String(_),
                ..
            }
        )
    }
}

impl<'de> IntoDeserializer<'de, Error> for &'de Node {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Every table goes through this one type, because the visitors of a service file are compiled again for each other.
fn table(fields: &[(String, Node)]) -> MapDeserializer<'_, impl Iterator<Item = (&str, &Node)>, Error> {
    MapDeserializer::new(fields.iter().map(|(name, value)| (name.as_str(), value)))
}

impl<'de> Deserializer<'de> for &'de Node {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Node::Null => visitor.visit_unit(),
            Node::Scalar { value, .. } => value.deserialize_any(visitor),
            Node::List(items) => SeqDeserializer::new(items.iter()).deserialize_any(visitor),
            Node::Table(fields) => table(fields).deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Node::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Node::Scalar { text, .. } => visitor.visit_str(text),
            Node::Null => Err(Error::custom(
                "has no value; write \"\" for an empty one, or put it in quotes",
            )),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self
            .text()
            .and_then(|text| text.strip_suffix(".0").unwrap_or(text).parse().ok())
        {
            Some(number) => visitor.visit_u64(number),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.text().map(str::to_ascii_lowercase).as_deref() {
            Some("true" | "yes" | "on") => visitor.visit_bool(true),
            Some("false" | "no" | "off") => visitor.visit_bool(false),
            _ => self.deserialize_any(visitor),
        }
    }

    /// A single value is a list of one.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Node::List(_) | Node::Null => self.deserialize_any(visitor),
            _ => SeqDeserializer::new(std::slice::from_ref(self).iter()).deserialize_any(visitor),
        }
    }

    /// A YAML key with nothing under it is an empty table.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Node::Null => table(&[]).deserialize_any(visitor),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some(text) = self.text() else {
            return Err(Error::custom(format!(
                "expected one of `{}`",
                variants.join("`, `")
            )));
        };
        let letters = |name: &str| name.to_ascii_lowercase().replace(['-', '_', ' '], "");
        let variant = variants.iter().find(|variant| letters(variant) == letters(text));
        visitor.visit_enum(variant.copied().unwrap_or(text).into_deserializer())
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct map identifier ignored_any
    }
}
