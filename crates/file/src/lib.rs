//! The one way to read a file that a user writes, and the one way to replace a file atomically.
//!
//! Errors do not name the file. The caller does, along with what the file is for.

#[cfg(unix)]
mod replace;
mod text;

#[cfg(unix)]
pub use replace::{WriteOptions, is_temporary, remove_temporaries, replace};
pub use text::{FILE_BYTES, read, read_from};
