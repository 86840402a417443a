//! Reads and writes histories in Jepsen's EDN format, so that external checkers can verify them too.
//!
//! A file has one map per line, one for each call and each return, in time order. The request's variant name
//! becomes `:f` and its payload `:value`. If a response has a payload, that becomes `:value`; the request's
//! payload stays in `:ask`. A keyed request is `[key value]`, like Jepsen's independent keys. A transaction
//! has `:f :txn`, and its steps are `[:name key value]`.
//!
//! External checkers need nothing more. Two extra keys make the round trip lossless: `:answer` holds the full
//! response and `:place` the operation's history index. The last map is a trailer (`:process :nemesis`) with
//! the metadata that the checker needs. Its presence proves that the file is not truncated.

mod history;
mod reader;
mod writer;

pub use history::{Event, Kind, ParseError, events, read, workload};
pub use reader::parse;
pub use writer::{edn, write};

/// The `:f` of the trailer.
const TRAILER_F: &str = "beside";
/// The `:f` of a transaction.
const TXN: &str = "txn";

/// Whether a name can be written as a keyword and read back unambiguously.
fn is_keyword_safe(name: &str) -> bool {
    let mut bytes = name.bytes();
    let first = bytes.next().is_some_and(|byte| byte.is_ascii_lowercase());
    first && bytes.all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
}

#[cfg(test)]
mod tests;
