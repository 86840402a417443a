//! Finds the line of a byte offset, and that of a field.

use crate::FieldError;
use crate::limits::FILE_KEY_BYTES;
use std::collections::BTreeMap;

/// The offset at which each line of a text starts.
#[derive(Debug)]
pub struct LineIndex(Vec<usize>);

impl LineIndex {
    pub fn new(text: &str) -> LineIndex {
        let later = text.match_indices('\n').map(|(at, _)| at + 1);
        LineIndex(std::iter::once(0).chain(later).collect())
    }

    /// The line that contains a byte offset, starting at 1.
    pub fn line_at(&self, offset: usize) -> usize {
        self.0.partition_point(|start| *start <= offset)
    }

    /// The line of this number in the text that was indexed.
    pub fn line<'t>(&self, text: &'t str, number: usize) -> Option<&'t str> {
        text[*self.0.get(number.checked_sub(1)?)?..].lines().next()
    }
}

/// The line of every field and list item of a document, by its path.
#[derive(Debug, Default)]
pub struct FieldLines(BTreeMap<String, usize>);

impl FieldLines {
    /// The first line of a path stands. Fails for a long path, which each field below it would repeat.
    pub fn record(&mut self, path: &str, line: usize) -> Result<(), FieldError> {
        if path.len() > FILE_KEY_BYTES {
            let message = format!("a key, with the keys above it, is longer than {FILE_KEY_BYTES} bytes");
            return Err(FieldError::at(line, message));
        }
        self.0.entry(path.to_owned()).or_insert(line);
        Ok(())
    }

    pub fn get(&self, path: &str) -> Option<usize> {
        self.0.get(path).copied()
    }

    /// Moves the paths that start with `old` to `new`.
    pub fn rename(&mut self, old: &str, new: &str) -> Result<(), FieldError> {
        let from_old = self.0.range(old.to_owned()..);
        let moved: Vec<String> = from_old
            .map_while(|(path, _)| Some(path.strip_prefix(old)?.to_owned()))
            .collect();
        for rest in moved {
            let line = self.0.remove(&format!("{old}{rest}")).unwrap_or(1);
            self.record(&format!("{new}{rest}"), line)?;
        }
        Ok(())
    }
}
