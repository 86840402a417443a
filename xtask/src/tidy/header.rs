//! Checks that every Rust file starts with a module comment and that none is named `mod.rs`.

use super::finding::Finding;

/// Rejects `foo/mod.rs` in favour of `foo.rs` next to `foo/`.
pub fn check_path(path: &str) -> Option<Finding> {
    let name = path.rsplit('/').next().unwrap_or(path);
    (name == "mod.rs").then(|| Finding::new(path, 0, "file named mod.rs", "rename foo/mod.rs to foo.rs"))
}

/// Requires a module comment on the first line.
pub fn check_text(path: &str, text: &str) -> Vec<Finding> {
    let has_comment = text
        .lines()
        .next()
        .is_some_and(|line| line.starts_with("//! ") && line.len() > 8);
    if has_comment {
        Vec::new()
    } else {
        vec![Finding::new(
            path,
            1,
            "missing module comment",
            "start the file with `//! ` and a sentence on its purpose",
        )]
    }
}
