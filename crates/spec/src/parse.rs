//! Loads TOML, YAML or JSON into [`Node`]s, which serde deserializes, and records the line of every field.
//!
//! Validation runs after deserialization and reports field paths, so line numbers are looked up by path.

use crate::file::COMPONENT_FIELDS;
use crate::node::Node;
use crate::{FieldError, File, Syntax, lists};
use saphyr::{MarkedYaml, Scalar, YamlData, YamlLoader};
use serde_json::Number;
use std::sync::Arc;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Tables whose keys the user chooses and whose values are text.
const TEXT_TABLES: [&str; 3] = ["environment", "settings", "placement.labels"];
/// Fields that are taken for misplaced if one of those tables has them as a number or a boolean.
const NUMERIC_FIELDS: [&str; 4] = ["instances", "ports", "external", "stop_grace"];

/// One service of a syntactically valid file.
#[derive(Debug)]
pub struct Document {
    pub root: Node,
    syntax: Syntax,
    /// The text of the whole file.
    text: Arc<str>,
    /// The path and line of every field and list item.
    lines: Vec<(String, usize)>,
}

impl Document {
    /// Parses a file into at least one document. YAML may have several, or a list of services.
    pub fn parse(text: &str, syntax: Syntax) -> Result<Vec<Document>, FieldError> {
        let shared: Arc<str> = text.into();
        let empty = || Document {
            root: Node::Null,
            syntax,
            text: shared.clone(),
            lines: Vec::new(),
        };
        if syntax == Syntax::Toml {
            let table = DeTable::parse(text).map_err(|error| {
                let offset = error.span().map_or(0, |span| span.start);
                syntax_error(text, line_at(text, offset), error.message())
            })?;
            let mut document = empty();
            let root = Spanned::new(0..0, DeValue::Table(table.into_inner()));
            let root = document.load_toml(text, "", 1, &root)?;
            document.root = lists::to_tables(root, "", &mut document.lines)?;
            return Ok(vec![document]);
        }
        let text = join_surrogate_pairs(text);
        let mut loader = YamlLoader::<MarkedYaml>::default();
        loader.early_parse(false);
        let scanned = saphyr_parser::Parser::new_from_str(&text).load(&mut loader, true);
        if let Some(error) = scanned.as_ref().err().or(loader.error()) {
            return Err(syntax_error(&text, error.marker().line(), error.info()));
        }
        let roots = loader
            .into_documents()
            .into_iter()
            .flat_map(|root| match root.data {
                YamlData::Sequence(services) => services,
                YamlData::BadValue => Vec::new(),
                _ => vec![root],
            });
        let mut documents = Vec::new();
        for root in roots {
            let mut document = empty();
            let root = document.load_yaml("", root.span.start.line(), &root)?;
            document.root = lists::to_tables(root, "", &mut document.lines)?;
            if let Node::Table(fields) = &mut document.root {
                // As in Docker Compose, such keys only hold anchors.
                fields.retain(|(name, _)| !name.starts_with("x-"));
            }
            documents.extend((!matches!(document.root, Node::Null)).then_some(document));
        }
        if documents.is_empty() {
            documents.push(empty());
        }
        Ok(documents)
    }

    /// Deserializes the document.
    pub fn file(&self) -> Result<File, FieldError> {
        if matches!(self.root, Node::Null | Node::Table(_)) && self.root.fields().is_empty() {
            return Err(FieldError::new(
                "",
                "the file is empty; `name` and `command` are required",
            ));
        }
        if let Some(path) = self.find_misplaced() {
            return Err(self.misplaced(&path));
        }
        serde_path_to_error::deserialize(&self.root).map_err(|error| {
            let error = FieldError::from_serde(&error);
            match error.field.rsplit_once('.') {
                Some((table, _))
                    if (error.is_unknown_field() || table.rsplit('.').next() == Some("ports"))
                        && is_outer_field(&error.field) =>
                {
                    self.misplaced(&error.field)
                }
                _ => error,
            }
        })
    }

    /// Finds a field of the service or of a component that has slipped into a table that accepts any key.
    fn find_misplaced(&self) -> Option<String> {
        let components = self.root.get("components").map_or(&[][..], Node::fields).iter();
        let components = components.map(|(name, node)| (child("components", name), node));
        let is_suspect = |name: &str, value: &Node| match value.text() {
            None => true,
            Some(_) if name == "name" => self.root.get(name).is_none(),
            Some(_) => NUMERIC_FIELDS.contains(&name) && !value.is_string(),
        };
        for (scope, node) in std::iter::once((String::new(), &self.root)).chain(components) {
            for table in TEXT_TABLES {
                for (name, value) in node.get(table).map_or(&[][..], Node::fields) {
                    let path = child(&child(&scope, table), name);
                    if is_suspect(name, value) && is_outer_field(&path) {
                        return Some(path);
                    }
                }
            }
        }
        None
    }

    fn misplaced(&self, path: &str) -> FieldError {
        let name = path.rsplit('.').next().unwrap_or_default();
        let place = match (component_of(path), self.syntax) {
            (Some(component), Syntax::Toml) => format!("directly under [components.{component}]"),
            (Some(component), Syntax::Yaml) => format!("directly under `{component}`"),
            (None, Syntax::Toml) => "above the first table".to_owned(),
            (None, Syntax::Yaml) => "at the top level, without indentation".to_owned(),
        };
        FieldError::new(path, format!("`{name}` belongs {place}"))
    }

    /// Like [`Document::locate`], for an error in line `number` of the field's text, `value`. Keeps the line
    /// of the field if the file does not have that line verbatim.
    pub fn locate_in_text(&self, error: FieldError, value: &str, number: usize) -> FieldError {
        let error = self.locate(error);
        let wanted = value.lines().nth(number.saturating_sub(1)).map(str::trim);
        // The text starts either below its key or next to it.
        let line = [error.line + number, error.line + number - 1]
            .into_iter()
            .find(|line| {
                let actual = self.text.lines().nth(line.saturating_sub(1));
                actual
                    .zip(wanted)
                    .is_some_and(|(actual, wanted)| actual.contains(wanted))
            });
        FieldError {
            line: line.unwrap_or(error.line),
            ..error
        }
    }

    /// Sets the error's line to that of its field, or of the closest enclosing field that the file contains.
    pub fn locate(&self, error: FieldError) -> FieldError {
        let mut paths = std::iter::successors(Some(error.field.as_str()), |path| {
            (!path.is_empty()).then(|| &path[..path.rfind(['.', '[']).unwrap_or(0)])
        });
        let line = paths
            .find_map(|path| self.position(path))
            .map_or(1, |index| self.lines[index].1);
        FieldError { line, ..error }
    }

    fn position(&self, path: &str) -> Option<usize> {
        self.lines.iter().position(|(known, _)| known == path)
    }

    fn load_toml(
        &mut self,
        text: &str,
        path: &str,
        line: usize,
        value: &Spanned<DeValue<'_>>,
    ) -> Result<Node, FieldError> {
        self.lines.push((path.to_owned(), line));
        let typed = text.get(value.span()).unwrap_or_default();
        let out_of_range = || FieldError::at(line, format!("{typed} is out of range"));
        Ok(match value.get_ref() {
            DeValue::String(string) => {
                let string = with_unix_newlines(path, typed).unwrap_or_else(|| string.to_string());
                Node::scalar(&string, string.as_str())
            }
            DeValue::Integer(number) => {
                let number = i64::from_str_radix(number.as_str(), number.radix());
                Node::scalar(typed, number.map_err(|_| out_of_range())?)
            }
            DeValue::Float(number) => {
                let finite = number.as_str().parse().ok().and_then(Number::from_f64);
                Node::scalar(typed, finite.ok_or_else(out_of_range)?)
            }
            DeValue::Boolean(value) => Node::scalar(typed, *value),
            DeValue::Datetime(time) => Node::scalar(&time.to_string(), time.to_string()),
            DeValue::Array(items) => {
                let items = items.iter().enumerate().map(|(index, item)| {
                    let line = line_at(text, item.span().start);
                    self.load_toml(text, &format!("{path}[{index}]"), line, item)
                });
                Node::List(items.collect::<Result<_, _>>()?)
            }
            DeValue::Table(table) => {
                let mut fields: Vec<_> = table.iter().collect();
                fields.sort_by_key(|(key, _)| key.span().start);
                let fields = fields.into_iter().map(|(key, value)| {
                    let name = key.get_ref().to_string();
                    let line = line_at(text, key.span().start);
                    let value = self.load_toml(text, &child(path, &name), line, value)?;
                    Ok((name, value))
                });
                Node::Table(fields.collect::<Result<_, FieldError>>()?)
            }
        })
    }

    fn load_yaml(&mut self, path: &str, line: usize, node: &MarkedYaml<'_>) -> Result<Node, FieldError> {
        self.lines.push((path.to_owned(), line));
        let unsupported = || FieldError::at(line, "unsupported YAML tag or invalid value");
        Ok(match &node.data {
            YamlData::Representation(text, style, tag) => {
                let known_tag = tag.as_ref().is_none_or(|tag| tag.is_yaml_core_schema());
                let scalar = Scalar::parse_from_cow_and_metadata(text.clone(), *style, tag.as_ref());
                match scalar.filter(|_| known_tag).ok_or_else(unsupported)? {
                    Scalar::Null => Node::Null,
                    Scalar::Boolean(value) => Node::scalar(text, value),
                    Scalar::Integer(number) => Node::scalar(text, number),
                    Scalar::FloatingPoint(number) if number.is_finite() => {
                        Node::scalar(text, number.into_inner())
                    }
                    Scalar::FloatingPoint(_) | Scalar::String(_) => Node::scalar(text, text.as_ref()),
                }
            }
            YamlData::Sequence(items) => {
                let items = items.iter().enumerate().map(|(index, item)| {
                    self.load_yaml(&format!("{path}[{index}]"), item.span.start.line(), item)
                });
                Node::List(items.collect::<Result<_, _>>()?)
            }
            YamlData::Mapping(fields) => self.load_yaml_mapping(path, fields.iter().collect())?,
            YamlData::Tagged(..) | YamlData::Alias(_) | YamlData::BadValue | YamlData::Value(_) => {
                return Err(unsupported());
            }
        })
    }

    /// Loads a mapping with its merge key, `<<`. Its own fields override merged ones, and earlier merged
    /// mappings override later ones.
    fn load_yaml_mapping(
        &mut self,
        path: &str,
        entries: Vec<(&MarkedYaml<'_>, &MarkedYaml<'_>)>,
    ) -> Result<Node, FieldError> {
        let mut fields: Vec<(String, Node)> = Vec::new();
        let mut merge = None;
        for (key, value) in entries {
            let line = key.span.start.line();
            let YamlData::Representation(name, ..) = &key.data else {
                return Err(FieldError::at(line, "a key must be a string; put it in quotes"));
            };
            if fields.iter().any(|(known, _)| known == name) {
                return Err(FieldError::at(line, format!("duplicate key `{name}`")));
            }
            match &value.data {
                YamlData::Mapping(_) if name == "<<" => {
                    merge = Some((fields.len(), std::slice::from_ref(value)))
                }
                YamlData::Sequence(sources) if name == "<<" => merge = Some((fields.len(), sources)),
                _ => fields.push((name.to_string(), self.load_yaml(&child(path, name), line, value)?)),
            }
        }
        let (mut position, sources) = merge.unwrap_or_default();
        for source in sources {
            let line = source.span.start.line();
            let Node::Table(merged) = self.load_yaml(path, line, source)? else {
                return Err(FieldError::at(line, "`<<` merges only mappings"));
            };
            for field in merged {
                if fields.iter().all(|(known, _)| *known != field.0) {
                    fields.insert(position, field);
                    position += 1;
                }
            }
        }
        Ok(Node::Table(fields))
    }
}

/// Adds the likely cause to a syntax error. A YAML parser may notice it only on the next line.
fn syntax_error(text: &str, line: usize, message: &str) -> FieldError {
    let cause = |line: &str| match line.trim_start() {
        start if start.starts_with('#') => None,
        start if start.starts_with("```") => Some("a Markdown code fence; remove it"),
        start if start.starts_with("//") => Some("a `//` comment; comments start with `#`"),
        _ if line.contains('\u{a0}') => Some("a non-breaking space; replace it with a plain one"),
        _ if line.contains(['“', '”', '‘', '’']) => Some("curly quotes; use straight ones"),
        _ => None,
    };
    let mut nearby = (1..=line).zip(text.lines()).skip(line.saturating_sub(2));
    match nearby.find_map(|(number, line)| Some((number, cause(line)?))) {
        Some((number, cause)) => FieldError::at(line, format!("{message} (line {number} has {cause})")),
        None => FieldError::at(line, message),
    }
}

/// Parses a multi-line TOML string as if the file had Unix line endings, because a shell takes a carriage return
/// for part of a word. Returns `None` if it has none, and for the values in which the first release kept them.
fn with_unix_newlines(path: &str, typed: &str) -> Option<String> {
    let is_newer = ["components.", "setup", "overrides"]
        .iter()
        .any(|start| path.starts_with(start));
    let applies = is_newer || ["command", "readiness.exec"].contains(&path);
    let unix = (applies && typed.contains("\r\n")).then(|| typed.replace("\r\n", "\n"))?;
    DeValue::parse(&unix).ok()?.get_ref().as_str().map(str::to_owned)
}

/// Returns the name of the component that contains a field.
fn component_of(path: &str) -> Option<&str> {
    Some(path.strip_prefix("components.")?.split_once('.')?.0)
}

/// Returns whether the last name in `path` is a field of the enclosing component, or else of the service.
fn is_outer_field(path: &str) -> bool {
    let name = path.rsplit('.').next().unwrap_or_default();
    let table = Node::Table(vec![(name.to_owned(), Node::Null)]);
    // `File::deserialize` would do, but would compile the visitors of all tables once more.
    let result: Result<File, _> = serde_path_to_error::deserialize(&table);
    let is_unknown = result.is_err_and(|error| FieldError::new("", error.inner()).is_unknown_field());
    !is_unknown && (component_of(path).is_some() || !COMPONENT_FIELDS.contains(&name))
}

/// JSON escapes a character beyond U+FFFF as two UTF-16 units, which is the one way in which it is not YAML.
fn join_surrogate_pairs(text: &str) -> String {
    let mut joined = text.to_owned();
    if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() {
        let pairs = text
            .match_indices("\\u")
            .filter_map(|(at, _)| text.get(at..at + 12));
        for pair in pairs {
            if let Ok(character @ '\u{10000}'..) = serde_json::from_str::<char>(&format!("\"{pair}\"")) {
                joined = joined.replace(pair, &character.to_string());
            }
        }
    }
    joined
}

/// The path of the field `name` in the table at `path`.
pub fn child(path: &str, name: &str) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    format!("{path}{dot}{name}")
}

/// The line that contains a byte offset, starting at 1.
fn line_at(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use Syntax::{Toml, Yaml};

    #[test]
    fn toml_and_yaml_give_the_same_values_and_lines() {
        let toml = "name = \"web\"\ncommand = [\"a\",\n \"b\"]\n[ports]\nhttp = 10\nadmin = 0x10\n[restart]\nmax = 1\n";
        let yaml =
            "name: web\ncommand: [a,\n \"b\"]\nports:\n  http: 010\n  admin: 0x10\nrestart:\n  max: 1\n";
        for (text, syntax) in [(toml, Toml), (yaml, Yaml)] {
            let document = Document::parse(text, syntax).expect("valid syntax").remove(0);
            for (field, line) in [
                ("name", 1),
                ("command", 2),
                ("command[1]", 3),
                ("ports.admin", 6),
                ("restart.max", 8),
                ("restart.window", 7),
                ("no.such.field", 1),
            ] {
                assert_eq!(
                    document.locate(FieldError::new(field, "")).line,
                    line,
                    "{syntax:?} {field}"
                );
            }
            let ports = document.file().expect("valid types").ports.expect("ports").0;
            assert_eq!(ports, [("http".to_owned(), 10), ("admin".to_owned(), 16)]);
        }
    }

    #[test]
    fn syntax_errors_have_a_line() {
        for (syntax, text, line) in [
            (Toml, "a = 1\na = 2", 2),
            (Toml, "a = 1\n\nb = [", 3),
            (Toml, "a = 1\nb = 99999999999999999999", 2),
            (Toml, "a = 1\nb = nan", 2),
            (Yaml, "a: 1\na: 2", 2),
            (Yaml, "a: 1\nb: [", 3),
            (Yaml, "a: 1\n'a': 2", 2),
            (Yaml, "a: 1\n[b]: 2", 2),
            (Yaml, "a: 1\nb: !secret c", 2),
            (Yaml, "a: 1\n<<: [b]", 2),
        ] {
            assert_eq!(
                Document::parse(text, syntax).expect_err(text).line,
                line,
                "{text}"
            );
        }
    }
}
