//! Derives names that Kubernetes accepts from Holdfast's. This module is pure.

use xxhash_rust::xxh3::xxh3_64;

/// Kubernetes' limits on the length of a DNS label and of a port's name.
const MAX_LABEL_BYTES: usize = 63;
const MAX_PORT_NAME_BYTES: usize = 15;
/// Number of bytes of a text that a name with a hash keeps.
const PREFIX_BYTES: usize = 32;

fn hash(text: &str) -> String {
    format!("{:010x}", xxh3_64(text.as_bytes()) >> 24)
}

fn is_label(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
}

/// Returns a DNS label that begins like `text`, and differs for each `identity`.
pub fn unique(text: &str, identity: &str) -> String {
    let characters = text
        .chars()
        .skip_while(|c| !c.is_ascii_alphabetic())
        .take(PREFIX_BYTES);
    let prefix: String = characters
        .map(|c| {
            if c.is_ascii_alphanumeric() {
                c.to_ascii_lowercase()
            } else {
                '-'
            }
        })
        .collect();
    let prefix = if prefix.is_empty() { "x" } else { &prefix };
    format!("{prefix}-{}", hash(identity))
}

/// Returns `text` if it is a DNS label, and otherwise one that stands for it.
pub fn label(text: &str) -> String {
    if is_label(text) && text.len() <= MAX_LABEL_BYTES {
        text.to_owned()
    } else {
        unique(text, text)
    }
}

/// Returns the name of a port in a Pod.
pub fn port(name: &str) -> String {
    let is_valid = name.len() <= MAX_PORT_NAME_BYTES
        && name.contains(|c: char| c.is_ascii_lowercase())
        && name
            .split('-')
            .all(|part| !part.is_empty() && part.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9')));
    if is_valid {
        name.to_owned()
    } else {
        format!("p-{}", hash(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_valid_and_stay_distinct() {
        assert_eq!(label("db-0"), "db-0");
        let long = "a".repeat(128);
        let texts = ["My.Db", "my_db", "9", "_", "db-", &long, &long[1..]];
        let labels: std::collections::BTreeSet<String> = texts.iter().map(|text| label(text)).collect();
        assert_eq!(labels.len(), texts.len());
        assert!(
            labels
                .iter()
                .all(|name| is_label(name) && name.len() <= MAX_LABEL_BYTES)
        );
        assert_eq!(port(&port("Admin_UI")), port("Admin_UI"));
    }
}
