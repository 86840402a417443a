//! Checks and renders the templates of service files, within limits.
//!
//! The command line checks a template and an agent renders it. Both apply the limits, because a client of the API can
//! store any text as a template. The nesting of values is known only while it runs, so only rendering checks that.

mod assignments;
mod nesting;

use std::io::{self, Write};

use minijinja::syntax::SyntaxConfig;
use minijinja::value::Serde;
use minijinja::{AutoEscape, Environment, UndefinedBehavior, Value};
use serde::Serialize;

pub use minijinja::Error;

/// Maximum number of operators, filters, attributes and opening brackets in one tag of a template.
pub const TEMPLATE_TAG_OPERATORS: usize = 200;
/// Maximum number of `elif` branches of a template's `if`, together with those that enclose it.
pub const TEMPLATE_BRANCHES: usize = 200;
/// Maximum nesting of the lists and maps in a value that a template assigns with `set`.
pub const TEMPLATE_VALUE_DEPTH: usize = 100;
/// Maximum work of rendering one template: its instructions, and the size of the values that it builds.
pub const TEMPLATE_FUEL: u64 = 2_000_000;
/// Maximum size of a rendered template, in bytes.
pub const TEMPLATE_OUTPUT_BYTES: usize = 4 * 1024 * 1024;

/// Why a template cannot be compiled.
#[derive(Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// Starts at 1.
    pub line: usize,
    pub detail: String,
}

/// Returns a template's first syntax error.
pub fn check(template: &str) -> Result<(), SyntaxError> {
    nesting::check(template)?;
    let environment = Environment::new();
    let compiled = environment.template_from_str(template);
    compiled.map(drop).map_err(|error| SyntaxError {
        line: error.line().unwrap_or(1),
        detail: error.detail().unwrap_or("invalid syntax").to_owned(),
    })
}

/// Renders a template. An undefined variable is an error, and nothing is escaped.
pub fn render(name: &str, template: &str, context: &impl Serialize) -> Result<Vec<u8>, Error> {
    let assigned = nesting::check(template).map_err(|SyntaxError { line, detail }| {
        Error::new(
            minijinja::ErrorKind::SyntaxError,
            format!("{detail} (in {name}:{line})"),
        )
    })?;
    let template = assignments::guard(template, &assigned);
    let mut environment = Environment::new();
    environment.add_filter(assignments::FILTER, assignments::check);
    environment.set_syntax(SyntaxConfig::builder().keep_trailing_newline(true).build()?);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_fuel(Some(TEMPLATE_FUEL));
    let mut output = BoundedOutput(Vec::new());
    let template = environment.template_from_named_str(name, &template)?;
    template.render_captured_to(Value::from(Serde(context)), &mut output)?;
    Ok(output.0)
}

struct BoundedOutput(Vec<u8>);

impl Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > TEMPLATE_OUTPUT_BYTES {
            return Err(io::Error::other(format!(
                "the output exceeds {TEMPLATE_OUTPUT_BYTES} bytes"
            )));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
