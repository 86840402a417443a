//! Loads a TOML file.

use super::lines::{FieldLines, LineIndex};
use super::{Tree, child, syntax_error};
use crate::node::Node;
use crate::{FieldError, limits};
use serde_json::Number;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

pub fn load(text: &str, index: &LineIndex) -> Result<Tree, FieldError> {
    limits::check_toml(text)?;
    let table = DeTable::parse(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        syntax_error(text, index.line_at(offset), error.message())
    })?;
    let mut lines = FieldLines::default();
    let root = Spanned::new(0..0, DeValue::Table(table.into_inner()));
    let root = convert(text, index, &mut lines, "", 1, &root)?;
    Ok(Tree { root, lines })
}

fn convert(
    text: &str,
    index: &LineIndex,
    lines: &mut FieldLines,
    path: &str,
    line: usize,
    value: &Spanned<DeValue<'_>>,
) -> Result<Node, FieldError> {
    lines.record(path, line)?;
    let typed = text.get(value.span()).unwrap_or_default();
    let out_of_range = || FieldError::at(line, format!("{typed} is out of range"));
    Ok(match value.get_ref() {
        DeValue::String(string) => Node::scalar(string, &**string),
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
            let items = items.iter().enumerate().map(|(position, item)| {
                let line = index.line_at(item.span().start);
                convert(text, index, lines, &format!("{path}[{position}]"), line, item)
            });
            Node::List(items.collect::<Result<_, _>>()?)
        }
        DeValue::Table(table) => {
            let mut fields: Vec<_> = table.iter().collect();
            fields.sort_by_key(|(key, _)| key.span().start);
            let fields = fields.into_iter().map(|(key, value)| {
                let name = key.get_ref().to_string();
                let line = index.line_at(key.span().start);
                let value = convert(text, index, lines, &child(path, &name), line, value)?;
                Ok((name, value))
            });
            Node::Table(fields.collect::<Result<_, FieldError>>()?)
        }
    })
}
