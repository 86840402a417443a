//! Reads the text of a service file, and recognizes its syntax.

use crate::{Error, Syntax};
use serde::de::IgnoredAny;
use std::path::{Path, PathBuf};

/// The text of a file, and its name for error messages.
pub struct Source {
    pub path: PathBuf,
    pub text: String,
}

impl Source {
    /// Reads a file, or standard input if `path` is `-`.
    pub fn read(path: &Path) -> Result<Source, Error> {
        let (path, text) = if path == Path::new("-") {
            (
                PathBuf::from("<stdin>"),
                holdfast_file::read_from(std::io::stdin()),
            )
        } else {
            (path.to_owned(), holdfast_file::read(path))
        };
        match text {
            Ok(text) => Ok(Source { path, text }),
            Err(cause) => Err(Error::Read { path, cause }),
        }
    }

    /// Recognizes the syntax by the first line that is not a comment, or else by the file's extension. JSON looks like
    /// YAML in brackets, so a text that is not valid JSON counts as such only if its name says so.
    pub fn syntax(&self) -> Syntax {
        let mut lines = self.text.lines().map(str::trim);
        let first = lines
            .find(|line| !line.is_empty() && !line.starts_with('#'))
            .unwrap_or_default();
        let extension = self.path.extension().unwrap_or_default().to_ascii_lowercase();
        let is_json_list = first
            .strip_prefix('[')
            .map(str::trim_start)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('{'));
        let has_brackets = is_json_list || first.starts_with('{');
        match first.chars().find(|c| matches!(c, ':' | '=')) {
            _ if has_brackets && (extension == "json" || is_json(&self.text)) => Syntax::Json,
            _ if has_brackets || first.starts_with(['-', '%', '?', '!', '&']) => Syntax::Yaml,
            _ if first.starts_with('[') => Syntax::Toml,
            Some(':') => Syntax::Yaml,
            None if ["yaml", "yml", "json"].iter().any(|known| extension == *known) => Syntax::Yaml,
            _ => Syntax::Toml,
        }
    }
}

pub fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_the_syntax_whatever_the_name() {
        for (name, text, syntax) in [
            ("a.json", "{\"name\": \"a=b\"}", Syntax::Json),
            ("a.json", "{\"name\": a}", Syntax::Json),
            ("a", "{\"name\": a}", Syntax::Yaml),
            ("a", "# a = b\n\nname: a=b", Syntax::Yaml),
            ("a.txt", "[\n {\"name\": \"a\"}]", Syntax::Json),
            ("a.YML", "name a", Syntax::Yaml),
            ("a.json", "name = \"a:b\"", Syntax::Toml),
            ("a", "[ports] # note: none", Syntax::Toml),
        ] {
            let source = Source {
                path: name.into(),
                text: text.into(),
            };
            assert_eq!(source.syntax(), syntax, "{text}");
        }
    }
}
