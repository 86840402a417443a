//! Masks secrets in the output of instances, probes and hooks.
//!
//! A value is often a connection string or a file, most of which is ordinary words. What is masked is therefore:
//!
//! - the complete value, each of its lines, and each credential in it, such as the password of a URL;
//! - any run of [`WINDOW_BYTES`] from it, which is too long for a coincidence;
//! - at the start or the end of the output, the rest of a credential that truncation has cut.
//!
//! This guards against accidents only: a program can always encode a value.

use std::collections::{BTreeMap, BTreeSet};

/// Length from which any part of a value is masked.
const WINDOW_BYTES: usize = 32;
/// Length from which a line of a value, or what truncation has left of one, is masked.
const FRAGMENT_BYTES: usize = 8;
/// Length below which a complete value is not masked, because it would match ordinary text.
const MIN_BYTES: usize = 4;
/// The endings of the names whose values are credentials.
const CREDENTIAL_NAMES: [&str; 6] = ["password", "passwd", "pwd", "secret", "token", "key"];

/// The parts of the values to mask.
#[derive(Clone, Default)]
pub struct Redactor {
    windows: BTreeSet<[u8; WINDOW_BYTES]>,
    /// The parts that are shorter than a window, by their first bytes.
    short: BTreeMap<[u8; MIN_BYTES], BTreeSet<Vec<u8>>>,
    /// The parts that are masked even if they are cut.
    credentials: BTreeSet<Vec<u8>>,
}

/// The password in `USER:PASSWORD@`, and the values in `password=VALUE`, `"token": "VALUE"` and the like.
fn credentials(line: &str) -> Vec<&str> {
    let authority = line.split_once("://").map_or(line, |(_, rest)| rest);
    let user_info = authority
        .rsplit_once('@')
        .and_then(|(user_info, _)| user_info.split_once(':'));
    let mut found: Vec<&str> = user_info.map(|(_, password)| password).into_iter().collect();
    for (index, _) in line.match_indices(['=', ':']) {
        let name = line[..index].trim_end_matches(['"', '\'', ' ']).as_bytes();
        let is_ending = |ending: &&str| {
            name[name.len().saturating_sub(ending.len())..].eq_ignore_ascii_case(ending.as_bytes())
        };
        if CREDENTIAL_NAMES.iter().any(is_ending) {
            let value = line[index + 1..].trim_start();
            found.extend(match value.chars().next() {
                Some(quote @ ('"' | '\'')) => value[1..].split(quote).next(),
                _ => value.split([' ', '&', ';', ',']).next(),
            });
        }
    }
    found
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
        self.add_part(value);
        for line in value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
            let within = str::from_utf8(line).map(credentials).unwrap_or_default();
            if line.len() >= FRAGMENT_BYTES {
                self.add_part(line);
                self.credentials.extend(within.is_empty().then(|| line.to_vec()));
            }
            for credential in within {
                self.add_part(credential.as_bytes());
                self.credentials.insert(credential.into());
            }
        }
    }

    fn add_part(&mut self, part: &[u8]) {
        if let Some(start) = part.first_chunk().filter(|_| part.len() < WINDOW_BYTES) {
            self.short.entry(*start).or_default().insert(part.to_vec());
        }
    }

    /// The number of parts that it holds.
    pub fn size(&self) -> usize {
        self.windows.len() + self.short.len() + self.credentials.len()
    }

    /// Replaces each byte of a value by `*`, so offsets stay the same.
    pub fn bytes(&self, text: &[u8]) -> Vec<u8> {
        let mut masked = text.to_vec();
        for start in (0..text.len()).take_while(|_| self.size() > 0) {
            let rest = &text[start..];
            let window = rest
                .first_chunk::<WINDOW_BYTES>()
                .filter(|window| self.windows.contains(*window));
            let candidates = rest
                .first_chunk::<MIN_BYTES>()
                .and_then(|start| self.short.get(start));
            let short = candidates
                .into_iter()
                .flatten()
                .filter(|part| rest.starts_with(part))
                .map(Vec::len);
            let length = short.chain(window.map(|_| WINDOW_BYTES)).max().unwrap_or(0);
            masked[start..start + length].fill(b'*');
        }
        for length in FRAGMENT_BYTES..=text.len().min(WINDOW_BYTES) {
            let end = text.len() - length;
            if self
                .credentials
                .iter()
                .any(|part| part.ends_with(&text[..length]))
            {
                masked[..length].fill(b'*');
            }
            if self.credentials.iter().any(|part| part.starts_with(&text[end..])) {
                masked[end..].fill(b'*');
            }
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

    #[test]
    fn ordinary_words_of_a_connection_string_stay_readable() {
        let mut redactor = Redactor::default();
        let url = "postgresql://checkout:s3cr3t-pw@database.internal:5432/production";
        redactor.add(url.as_bytes());
        redactor.add(b"host=payments.internal user=checkout password=hunter22 sslmode=required");
        let ordinary = "production checkout is connecting to database.internal with postgresql";
        assert_eq!(redactor.text(ordinary), ordinary);
        assert_eq!(redactor.text(url), "*".repeat(url.len()));
        assert_eq!(
            redactor.text("tried s3cr3t-pw and hunter22."),
            "tried ********* and ********."
        );
    }
}
