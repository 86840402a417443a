//! Loads TOML, YAML or JSON into [`Node`]s, which serde deserializes, and records the line of every field.
//!
//! Validation runs after deserialization and reports field paths, so line numbers are looked up by path.

mod json;
mod lines;
mod toml;
mod yaml;

use crate::file::COMPONENT_FIELDS;
use crate::node::Node;
use crate::{FieldError, File, Syntax, lists};
use holdfast_file::FILE_BYTES;
pub use lines::{FieldLines, LineIndex};
use std::sync::Arc;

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
    index: Arc<LineIndex>,
    lines: FieldLines,
}

/// A document as the loader of its syntax returns it.
#[derive(Default)]
struct Tree {
    root: Node,
    lines: FieldLines,
}

impl Document {
    /// Parses a file into at least one document. YAML may have several, and YAML and JSON a list of services.
    pub fn parse(text: &str, syntax: Syntax) -> Result<Vec<Document>, FieldError> {
        if text.len() > FILE_BYTES {
            return Err(FieldError::at(
                1,
                format!("the file is larger than {} MiB", FILE_BYTES >> 20),
            ));
        }
        // TOML would keep the carriage returns in a script of several lines, where a shell takes them for part of a word.
        let text = &*text.replace("\r\n", "\n");
        let index = Arc::new(LineIndex::new(text));
        let mut trees = match syntax {
            Syntax::Toml => vec![toml::load(text, &index)?],
            Syntax::Yaml => yaml::load(text)?,
            Syntax::Json => json::load(text, &index)?,
        };
        trees.retain(|tree| !matches!(tree.root, Node::Null));
        if trees.is_empty() {
            trees.push(Tree::default());
        }
        let text: Arc<str> = text.into();
        let document = |Tree { root, mut lines }| {
            let mut root = lists::to_tables(root, "", &mut lines)?;
            if let Node::Table(fields) = &mut root
                && syntax != Syntax::Toml
            {
                // As in Docker Compose, such keys only hold anchors.
                fields.retain(|(name, _)| !name.starts_with("x-"));
            }
            Ok(Document {
                root,
                syntax,
                text: text.clone(),
                index: index.clone(),
                lines,
            })
        };
        trees.into_iter().map(document).collect()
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
            (Some(component), Syntax::Yaml | Syntax::Json) => format!("directly under `{component}`"),
            (None, Syntax::Toml) => "above the first table".to_owned(),
            (None, Syntax::Yaml) => "at the top level, without indentation".to_owned(),
            (None, Syntax::Json) => "at the top level".to_owned(),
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
                let actual = self.index.line(&self.text, *line);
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
        let line = paths.find_map(|path| self.lines.get(path)).unwrap_or(1);
        FieldError { line, ..error }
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

/// The path of the field `name` in the table at `path`.
pub fn child(path: &str, name: &str) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    format!("{path}{dot}{name}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use Syntax::{Json, Toml, Yaml};

    #[test]
    fn all_syntaxes_give_the_same_values_and_lines() {
        let toml = "name = \"web\"\ncommand = [\"a\",\n \"b\"]\n[ports]\nhttp = 10\nadmin = 0x10\n[restart]\nmax = 1\n";
        let yaml =
            "name: web\ncommand: [a,\n \"b\"]\nports:\n  http: 010\n  admin: 0x10\nrestart:\n  max: 1\n";
        let json = "{\"name\": \"web\",\n\"command\": [\"a\",\n \"b\"],\n\"ports\": {\n\"http\": 10,\n\"admin\": 16},\n\
                    \"restart\": {\n\"max\": 1\n}}";
        for (text, syntax) in [(toml, Toml), (yaml, Yaml), (json, Json)] {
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
            (Yaml, "a: 1\nb: &b [*b]", 2),
            (Yaml, "a: &a 1\n---\nb: *a", 3),
            (Json, "{\"a\": 1,\n\"a\": 2}", 2),
            (Json, "{\"a\": 1,\n}", 2),
            (Json, "{\"a\":\n1ü}", 2),
            (Json, "{}\n{}", 2),
        ] {
            assert_eq!(
                Document::parse(text, syntax).expect_err(text).line,
                line,
                "{text}"
            );
        }
    }
}
