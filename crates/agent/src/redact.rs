//! Masks secrets in the output of instances, probes and hooks.
//!
//! Output is truncated, split into chunks and reflowed before it is reported, so a search for complete values would
//! miss most of them. Instead, every run of [`WINDOW_BYTES`] that occurs in a value is masked. This guards against
//! accidents only: a program can always encode a value.

use std::collections::BTreeSet;

/// Length from which a part of a value is masked.
const WINDOW_BYTES: usize = 8;
/// Length below which a complete value is not masked, because it would match ordinary text.
const MIN_BYTES: usize = 4;

/// The parts of the values to mask.
#[derive(Clone, Default)]
pub struct Redactor {
    windows: BTreeSet<[u8; WINDOW_BYTES]>,
    short: BTreeSet<Vec<u8>>,
}

impl Redactor {
    /// Adds a value to mask.
    pub fn add(&mut self, value: &[u8]) {
        let value = value.trim_ascii();
        self.windows.extend(
            value
                .windows(WINDOW_BYTES)
                .filter_map(<[u8]>::first_chunk::<WINDOW_BYTES>),
        );
        if (MIN_BYTES..WINDOW_BYTES).contains(&value.len()) {
            self.short.insert(value.to_vec());
        }
    }

    /// The number of parts that it holds.
    pub fn size(&self) -> usize {
        self.windows.len() + self.short.len()
    }

    /// Replaces each byte of a value by `*`, so offsets stay the same.
    pub fn bytes(&self, text: &[u8]) -> Vec<u8> {
        let mut masked = text.to_vec();
        for start in (0..text.len()).take_while(|_| self.size() > 0) {
            let rest = &text[start..];
            let window = rest
                .first_chunk::<WINDOW_BYTES>()
                .filter(|window| self.windows.contains(*window));
            let short = self
                .short
                .iter()
                .filter(|value| rest.starts_with(value))
                .map(Vec::len);
            let length = short.chain(window.map(|_| WINDOW_BYTES)).max().unwrap_or(0);
            masked[start..start + length].fill(b'*');
        }
        masked
    }

    /// Like [`Redactor::bytes`], for text.
    pub fn text(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.bytes(text.as_bytes())).into_owned()
    }
}

impl std::fmt::Debug for Redactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Redactor")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_masked_even_if_truncated_or_reflowed() {
        let mut redactor = Redactor::default();
        for value in ["correct-horse-battery", "first-line\nsecond-line\n", "pin42", "1"] {
            redactor.add(value.as_bytes());
        }
        for (text, expected) in [
            ("exit status: 1", "exit status: 1"),
            ("-a correct-horse-battery.", "-a *********************."),
            ("se-battery rejected, correct-h", "********** rejected, *********"),
            ("first-line second-line pin42", "********** *********** *****"),
        ] {
            assert_eq!(redactor.text(text), expected);
        }
    }
}
