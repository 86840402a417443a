//! The result type of all checks.

use std::fmt;

/// One violation, with its location and a suggested fix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    file: String,
    line: usize,
    problem: String,
    fix: String,
}

impl Finding {
    /// `line` counts from 1; 0 means the whole file.
    pub fn new(file: &str, line: usize, problem: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            file: file.to_string(),
            line,
            problem: problem.into(),
            fix: fix.into(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}: {}; fix: {}",
            self.file,
            self.line.max(1),
            self.problem,
            self.fix
        )
    }
}
