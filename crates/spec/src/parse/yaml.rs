//! Loads a YAML file: its documents, or the items of those that are lists.
//!
//! The library's loader copies a node for its anchor and for each alias, and recurses over the result. So each event is
//! measured before the loader gets it.

use super::lines::FieldLines;
use super::{Tree, child, syntax_error};
use crate::FieldError;
use crate::limits::{FILE_YAML_SPAN_BYTES, Size, check_depth};
use crate::node::Node;
use saphyr::{MarkedYaml, Scalar, YamlData, YamlLoader};
use saphyr_parser::{Event, Parser, SpannedEventReceiver, Tag};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

pub fn load(text: &str) -> Result<Vec<Tree>, FieldError> {
    let read_ahead = Cell::new(0);
    let roots = scan(text, &read_ahead)?
        .into_iter()
        .flat_map(|root| match root.data {
            YamlData::Sequence(services) => services,
            YamlData::BadValue => Vec::new(),
            _ => vec![root],
        });
    let tree = |root: MarkedYaml<'_>| {
        let mut lines = FieldLines::default();
        let root = convert(&mut lines, "", root.span.start.line(), &root)?;
        Ok(Tree { root, lines })
    };
    roots.map(tree).collect()
}

/// The parser queues all tokens of a collection in brackets before it reports the first, so its input must be limited too.
/// `read_ahead` counts the bytes that it has read since its last event.
fn scan<'a>(text: &'a str, read_ahead: &'a Cell<usize>) -> Result<Vec<MarkedYaml<'a>>, FieldError> {
    let input = text.chars().take_while(move |character| {
        read_ahead.set(read_ahead.get() + character.len_utf8());
        read_ahead.get() <= FILE_YAML_SPAN_BYTES
    });
    let mut loader = YamlLoader::<MarkedYaml>::default();
    loader.early_parse(false);
    let mut expansion = Expansion::default();
    let mut line = 1;
    for scanned in Parser::new_from_iter(input) {
        if read_ahead.take() > FILE_YAML_SPAN_BYTES {
            let limit = FILE_YAML_SPAN_BYTES >> 10;
            let message = format!("the next value, with its comments, is longer than {limit} KiB");
            return Err(FieldError::at(line, message));
        }
        let (event, span) =
            scanned.map_err(|error| syntax_error(text, error.marker().line(), error.info()))?;
        line = span.start.line();
        expansion
            .advance(&event)
            .map_err(|message| FieldError::at(line, message))?;
        loader.on_event(event, span);
        if let Some(error) = loader.error() {
            return Err(syntax_error(text, error.marker().line(), error.info()));
        }
    }
    Ok(loader.into_documents())
}

/// The extent of a node, with its aliases expanded.
#[derive(Clone, Copy, Default)]
struct Extent {
    size: Size,
    /// The levels of mappings and sequences in it.
    height: usize,
}

/// What the events so far make the loader build.
#[derive(Default)]
struct Expansion {
    total: Size,
    /// The anchor and the content so far of each open mapping and sequence. Anchor 0 is none.
    open: Vec<(usize, Extent)>,
    anchors: BTreeMap<usize, Extent>,
}

impl Expansion {
    fn advance(&mut self, event: &Event<'_>) -> Result<(), String> {
        let tag_bytes = |tag: Option<&Tag>| tag.map_or(0, |tag| tag.handle.len() + tag.suffix.len());
        let (anchor, finished) = match event {
            Event::Scalar(text, _, anchor, tag) => {
                let size = Size::one(text.len() + tag_bytes(tag.as_deref()));
                self.total.add(size)?;
                (*anchor, Extent { size, height: 0 })
            }
            Event::Alias(anchor) => {
                let extent = self.anchors.get(anchor);
                let extent = *extent
                    .ok_or("an alias must follow the whole of its anchor's value, in the same document")?;
                self.total.add(extent.size)?;
                check_depth(self.open.len() + extent.height)?;
                (0, extent)
            }
            Event::SequenceStart(anchor, tag) | Event::MappingStart(anchor, tag) => {
                let size = Size::one(tag_bytes(tag.as_deref()));
                self.total.add(size)?;
                self.open.push((*anchor, Extent { size, height: 1 }));
                return check_depth(self.open.len());
            }
            Event::SequenceEnd | Event::MappingEnd => self.open.pop().unwrap_or_default(),
            Event::DocumentEnd => {
                self.anchors.clear();
                return Ok(());
            }
            Event::DocumentStart(_) | Event::StreamStart | Event::StreamEnd | Event::Nothing => return Ok(()),
        };
        if anchor != 0 {
            self.total.add(finished.size)?;
            self.anchors.insert(anchor, finished);
        }
        if let Some((_, parent)) = self.open.last_mut() {
            parent.size.add(finished.size)?;
            parent.height = parent.height.max(1 + finished.height);
        }
        Ok(())
    }
}

fn convert(
    lines: &mut FieldLines,
    path: &str,
    line: usize,
    node: &MarkedYaml<'_>,
) -> Result<Node, FieldError> {
    lines.record(path, line)?;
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
                convert(lines, &format!("{path}[{index}]"), item.span.start.line(), item)
            });
            Node::List(items.collect::<Result<_, _>>()?)
        }
        YamlData::Mapping(fields) => convert_mapping(lines, path, fields.iter().collect())?,
        YamlData::Tagged(..) | YamlData::Alias(_) | YamlData::BadValue | YamlData::Value(_) => {
            return Err(unsupported());
        }
    })
}

/// Converts a mapping with its merge key, `<<`. Its own fields override merged ones, and earlier merged
/// mappings override later ones.
fn convert_mapping(
    lines: &mut FieldLines,
    path: &str,
    entries: Vec<(&MarkedYaml<'_>, &MarkedYaml<'_>)>,
) -> Result<Node, FieldError> {
    let mut fields: Vec<(String, Node)> = Vec::new();
    let mut names = BTreeSet::new();
    let mut merge = None;
    for (key, value) in entries {
        let line = key.span.start.line();
        let YamlData::Representation(name, ..) = &key.data else {
            return Err(FieldError::at(line, "a key must be a string; put it in quotes"));
        };
        if !names.insert(name.to_string()) {
            return Err(FieldError::at(line, format!("duplicate key `{name}`")));
        }
        match &value.data {
            YamlData::Mapping(_) if name == "<<" => merge = Some((fields.len(), std::slice::from_ref(value))),
            YamlData::Sequence(sources) if name == "<<" => merge = Some((fields.len(), sources)),
            _ => fields.push((name.to_string(), convert(lines, &child(path, name), line, value)?)),
        }
    }
    let (position, sources) = merge.unwrap_or_default();
    let after_merged = fields.split_off(position);
    for source in sources {
        let line = source.span.start.line();
        let Node::Table(merged) = convert(lines, path, line, source)? else {
            return Err(FieldError::at(line, "`<<` merges only mappings"));
        };
        fields.extend(merged.into_iter().filter(|(name, _)| names.insert(name.clone())));
    }
    fields.extend(after_merged);
    Ok(Node::Table(fields))
}
