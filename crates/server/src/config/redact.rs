//! The configuration without its secrets, for `Diagnostics.DescribeNode`.
//!
//! Text is redacted unless its key is listed here, so a new setting cannot leak by omission. Numbers and booleans
//! are kept.

use toml::Value;

use super::Config;

/// What replaces text that may be secret.
const REDACTED: &str = "REDACTED";

/// The settings whose text is not secret: names, addresses, modes and the paths of files that exist. A URL among
/// them loses its credentials.
const PUBLIC_KEYS: &[&str] = &[
    "node.name",
    "node.data_dir",
    "listen.client",
    "listen.peer",
    "listen.http",
    "advertise.client",
    "advertise.peer",
    "advertise.http",
    "tls.ca",
    "tls.cert",
    "tls.key",
    "tls.ca_key",
    "tls.lifetime_ms",
    "tls.client",
    "tls.peer",
    "tls.http",
    "tls.peer_names",
    "cluster.join",
    "cluster.expect_id",
    "auth.keyring",
    "snapshots.repository",
    "log.level",
    "log.format",
];

impl Config {
    /// Serializes the configuration as TOML, without the text that may be secret.
    pub fn to_redacted_toml(&self) -> String {
        let text = Value::try_from(self).and_then(|mut value| {
            redact("", &mut value);
            toml::to_string_pretty(&value)
        });
        text.unwrap_or_else(|error| format!("# {error}\n"))
    }
}

fn redact(key: &str, value: &mut Value) {
    match value {
        Value::Table(table) => {
            for (name, value) in table.iter_mut() {
                redact(format!("{key}.{name}").trim_start_matches('.'), value);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| redact(key, item)),
        Value::String(text) if text.is_empty() || PUBLIC_KEYS.contains(&key) => *text = redact_url(text),
        Value::String(text) => REDACTED.clone_into(text),
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => {}
    }
}

/// Redacts the parts of a URL that can hold credentials, and returns other text unchanged. A URL with an `@` keeps
/// only its scheme, because an unescaped password can contain any delimiter.
pub fn redact_url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else {
        return text.to_owned();
    };
    match rest.split_once(['?', '#']) {
        _ if rest.contains('@') => format!("{scheme}://{REDACTED}"),
        Some((location, _)) => format!("{scheme}://{location}?{REDACTED}"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlisted_text_is_redacted() {
        let text = "node = { name = 'one', token = 'secret' }\n\
                    future = { limit = 3, unset = '', list = ['secret'], headers = { key = 'secret' } }";
        let mut value = Value::Table(toml::from_str(text).expect("parses"));
        redact("", &mut value);
        let expected = toml::from_str(&text.replace("secret", REDACTED)).expect("parses");
        assert_eq!(value, Value::Table(expected));
    }

    #[test]
    fn urls_lose_their_credentials() {
        for (url, expected) in [
            ("s3://bucket/prefix", "s3://bucket/prefix"),
            (
                "az://container/prefix?sig=secret",
                "az://container/prefix?REDACTED",
            ),
            ("file:///a b#secret", "file:///a b?REDACTED"),
            ("s3://key:se/cr?et@bucket", "s3://REDACTED"),
            ("az://container?sig=se@cret", "az://REDACTED"),
        ] {
            let mut config = Config::default();
            url.clone_into(&mut config.snapshots.repository);
            let redacted = Config::parse(&config.to_redacted_toml()).expect("parses");
            assert_eq!(redacted.snapshots.repository, expected);
            assert_eq!((redacted.listen, redacted.raft), (config.listen, config.raft));
        }
    }
}
