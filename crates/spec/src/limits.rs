//! Limits on the shape of the TOML, YAML and JSON files that users write.
//!
//! Each syntax is measured while it is scanned, before a tree is built, so a file past a limit is refused at a cost that
//! the limit bounds. `holdfast_file::FILE_BYTES` limits the size.

use crate::FieldError;
use crate::parse::LineIndex;
use holdfast_file::FILE_BYTES;
use toml_parser::lexer::TokenKind;

/// Maximum nesting of tables and lists in a TOML, YAML or JSON file.
pub const FILE_DEPTH: usize = 32;
/// Maximum number of keys and values in a TOML, YAML or JSON file. A YAML anchor and each of its aliases count as a copy
/// of its content, here and for `FILE_BYTES`.
pub const FILE_VALUES: usize = 50_000;
/// Maximum number of lines of a TOML file.
pub const FILE_TOML_LINES: usize = 100_000;
/// Maximum length of a key in a service file, a recipe or a policy, with the keys above it, in bytes.
pub const FILE_KEY_BYTES: usize = 1024;
/// Maximum length of one YAML value, run of comments, or collection in brackets, in bytes.
pub const FILE_YAML_SPAN_BYTES: usize = 512 * 1024;
/// Maximum number of a recipe's components, of its parameters and of the files that it includes, and of a component's secrets
/// from parameters.
pub const RECIPE_ENTRIES: usize = 256;
/// Maximum size of a recipe's files together, in bytes. A file counts once for each component that includes it.
pub const RECIPE_BYTES: usize = 2 * 1024 * 1024;
/// Maximum size of what the recipes of one service file expand to, in bytes. Each use counts the recipe's files, and its
/// manifest and the user's fields once for each of its components. A key or a value counts 100 bytes more than its text.
pub const RECIPE_EXPANSION_BYTES: usize = 32 * 1024 * 1024;

/// A number of keys and values, and the length of their text.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub values: usize,
    pub bytes: usize,
}

impl Size {
    /// The size of one key or value with this much text.
    pub fn one(bytes: usize) -> Size {
        Size { values: 1, bytes }
    }

    /// Adds to a file's total, and fails if that exceeds a limit.
    pub fn add(&mut self, other: Size) -> Result<(), String> {
        self.values += other.values;
        self.bytes += other.bytes;
        if self.values > FILE_VALUES {
            Err(format!("the file has more than {FILE_VALUES} keys and values"))
        } else if self.bytes > FILE_BYTES {
            Err(format!("the file expands to more than {} MiB", FILE_BYTES >> 20))
        } else {
            Ok(())
        }
    }
}

/// Fails if a table or a list is nested too deeply. The outermost one has depth 1.
pub(crate) fn check_depth(depth: usize) -> Result<(), String> {
    if depth > FILE_DEPTH {
        return Err(format!("tables and lists are nested more than {FILE_DEPTH} deep"));
    }
    Ok(())
}

/// Fails if a TOML text exceeds a limit. Call it before `toml` parses the text: that crate allows a depth of thousands, which
/// overflows the stack. It leaves syntax errors to the parser.
pub fn check_toml(text: &str) -> Result<(), FieldError> {
    let mut shape = TomlShape::default();
    for token in toml_parser::Source::new(text).lex() {
        let line = || LineIndex::new(text).line_at(token.span().start());
        shape
            .advance(token.kind())
            .map_err(|message| FieldError::at(line(), message))?;
    }
    Ok(())
}

/// What the tokens of a TOML file have shown so far. Depths do not count the root table.
#[derive(Default)]
struct TomlShape {
    size: Size,
    lines: usize,
    depth: usize,
    /// The depth of the table that the last header named.
    table_depth: usize,
    /// The depth outside each open bracket.
    open: Vec<usize>,
    /// Whether the statement has passed its `=`.
    is_in_value: bool,
}

impl TomlShape {
    fn advance(&mut self, token: TokenKind) -> Result<(), String> {
        match token {
            TokenKind::Whitespace | TokenKind::Comment | TokenKind::Eof => return Ok(()),
            TokenKind::Newline => {
                self.lines += 1;
                if self.lines > FILE_TOML_LINES {
                    return Err(format!("the file has more than {FILE_TOML_LINES} lines"));
                }
                if self.open.is_empty() {
                    self.depth = self.table_depth;
                    self.is_in_value = false;
                }
            }
            TokenKind::Equals => self.is_in_value = true,
            TokenKind::Dot => self.depth += 1,
            TokenKind::Comma => self.depth = self.open.last().map_or(self.depth, |outside| outside + 1),
            TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => {
                if !self.is_in_value && self.open.is_empty() {
                    self.depth = 0;
                }
                self.open.push(self.depth);
                self.depth += 1;
                self.size.add(Size::one(0))?;
            }
            TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => {
                let outside = self.open.pop();
                if self.is_in_value {
                    self.depth = outside.unwrap_or(self.depth);
                } else {
                    self.table_depth = self.depth;
                }
            }
            TokenKind::Atom
            | TokenKind::BasicString
            | TokenKind::LiteralString
            | TokenKind::MlBasicString
            | TokenKind::MlLiteralString => self.size.add(Size::one(0))?,
        }
        check_depth(1 + self.depth)
    }
}
