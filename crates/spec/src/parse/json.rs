//! Loads a JSON file: its value, or the items of a list.
//!
//! `serde_json` reports neither where a value is nor how a number is spelled. It does not buffer its reader, though, so the
//! number of bytes that it has read tells both.

use super::lines::{FieldLines, LineIndex};
use super::{Tree, child, syntax_error};
use crate::FieldError;
use crate::limits::{Size, check_depth};
use crate::node::Node;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::{fmt, io, mem};

pub fn load(text: &str, index: &LineIndex) -> Result<Vec<Tree>, FieldError> {
    let offset = &Cell::new(0);
    let mut loader = Loader {
        text,
        index,
        offset,
        size: Size::default(),
        lines: FieldLines::default(),
        trees: Vec::new(),
    };
    let mut parser = serde_json::Deserializer::from_reader(Input { text, offset });
    let root = loader.field(String::new(), 0).deserialize(&mut parser);
    let root = root
        .and_then(|root| parser.end().map(|()| root))
        .map_err(|error| {
            let message = error.to_string();
            let (message, _) = message.rsplit_once(" at line ").unwrap_or((&message, ""));
            syntax_error(text, error.line().max(1), message)
        })?;
    if !matches!(root, Node::List(_)) {
        loader.finish_tree(root);
    }
    Ok(loader.trees)
}

struct Input<'a> {
    text: &'a str,
    offset: &'a Cell<usize>,
}

impl io::Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = self.offset.get();
        let ([first, ..], Some(byte)) = (buffer, self.text.as_bytes().get(offset)) else {
            return Ok(0);
        };
        *first = *byte;
        self.offset.set(offset + 1);
        Ok(1)
    }
}

struct Loader<'a> {
    text: &'a str,
    index: &'a LineIndex,
    /// The number of bytes that the parser has read.
    offset: &'a Cell<usize>,
    size: Size,
    lines: FieldLines,
    trees: Vec<Tree>,
}

impl<'a> Loader<'a> {
    fn field(&mut self, path: String, depth: usize) -> Field<'_, 'a> {
        Field {
            loader: self,
            path,
            depth,
            start: 0,
        }
    }

    fn finish_tree(&mut self, root: Node) {
        let lines = mem::take(&mut self.lines);
        self.trees.push(Tree { root, lines });
    }
}

/// A value that is about to be parsed.
struct Field<'l, 'a> {
    loader: &'l mut Loader<'a>,
    path: String,
    /// The number of objects and arrays around it.
    depth: usize,
    /// The offset of its first byte, or of the colon before it.
    start: usize,
}

impl Field<'_, '_> {
    /// The parser has read one byte beyond a number.
    fn number<E>(self, value: impl Into<Value>) -> Result<Node, E> {
        let read = &self.loader.text.as_bytes()[self.start..self.loader.offset.get()];
        let read = String::from_utf8_lossy(read);
        let typed = read.trim_matches(|c: char| !c.is_ascii_digit() && c != '-');
        Ok(Node::scalar(typed, value))
    }
}

impl<'de> DeserializeSeed<'de> for Field<'_, '_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(mut self, from: D) -> Result<Node, D::Error> {
        self.start = self.loader.offset.get().saturating_sub(1);
        self.loader.size.add(Size::one(0)).map_err(Error::custom)?;
        let line = self.loader.index.line_at(self.start);
        let recorded = self.loader.lines.record(&self.path, line);
        recorded.map_err(|error| Error::custom(error.message))?;
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Field<'_, '_> {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::scalar(&value.to_string(), value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        self.number(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        self.number(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        self.number(value)
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(Node::scalar(text, text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let depth = self.depth + 1;
        check_depth(depth).map_err(Error::custom)?;
        let mut items = Vec::new();
        if self.depth == 0 {
            // Each item of the outermost list is a document, with lines of its own.
            self.loader.lines = FieldLines::default();
            while let Some(root) = list.next_element_seed(self.loader.field(String::new(), depth))? {
                self.loader.finish_tree(root);
            }
        } else {
            let path = |position| format!("{}[{position}]", self.path);
            while let Some(item) = list.next_element_seed(self.loader.field(path(items.len()), depth))? {
                items.push(item);
            }
        }
        Ok(Node::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let depth = self.depth + 1;
        check_depth(depth).map_err(Error::custom)?;
        let mut fields = Vec::new();
        let mut names = BTreeSet::new();
        while let Some(name) = map.next_key::<String>()? {
            self.loader.size.add(Size::one(0)).map_err(Error::custom)?;
            if !names.insert(name.clone()) {
                return Err(Error::custom(format!("duplicate key `{name}`")));
            }
            let value = map.next_value_seed(self.loader.field(child(&self.path, &name), depth))?;
            fields.push((name, value));
        }
        Ok(Node::Table(fields))
    }
}
