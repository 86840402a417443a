//! URLs within the console. Every part is percent-encoded, so users' text cannot change where a link leads.

use std::fmt;

use axum::http::Uri;
use url::form_urlencoded;

/// The path of the overview, and the prefix of all others.
pub(crate) const ROOT: &str = "/console";

/// A path below [`ROOT`] with query parameters. Templates render it through `Display`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    path: String,
    query: Vec<(String, String)>,
}

impl Link {
    /// A link with these path segments. Browsers resolve `.` and `..` even when they are encoded, so free text
    /// belongs in a parameter.
    pub(crate) fn new(segments: &[&str]) -> Link {
        let root = Link {
            path: ROOT.to_owned(),
            query: Vec::new(),
        };
        segments.iter().fold(root, Link::join)
    }

    /// The link of a request that was routed to the console.
    pub(crate) fn from_uri(uri: &Uri) -> Link {
        let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        Link {
            path: uri.path().to_owned(),
            query: query.into_owned().collect(),
        }
    }

    /// A page of a service. An empty `tab` is its main page.
    pub(crate) fn service(namespace: &str, name: &str, tab: &str) -> Link {
        let link = Link::new(&["services", auth::namespace_or_default(namespace), name]);
        if tab.is_empty() { link } else { link.join(tab) }
    }

    /// Appends a path segment.
    pub(crate) fn join(mut self, segment: impl fmt::Display) -> Link {
        let encoded: String = form_urlencoded::byte_serialize(segment.to_string().as_bytes()).collect();
        self.path = format!("{}/{}", self.path, encoded.replace('+', "%20"));
        self
    }

    /// Sets a query parameter. An empty value removes it.
    pub(crate) fn with(mut self, name: &str, value: impl fmt::Display) -> Link {
        self.query.retain(|(key, _)| key != name);
        let value = value.to_string();
        if !value.is_empty() {
            self.query.push((name.to_owned(), value));
        }
        self
    }

    /// A query parameter. Empty if it is absent.
    pub(crate) fn param(&self, name: &str) -> &str {
        let found = self.query.iter().find(|(key, _)| key == name);
        found.map_or("", |(_, value)| value)
    }

    /// The encoded path, without the query.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&self.query)
            .finish();
        let separator = if query.is_empty() { "" } else { "?" };
        write!(f, "{}{separator}{query}", self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::Link;

    #[test]
    fn text_cannot_leave_its_segment_or_parameter() {
        let text = "a/b?c#d&e=\" +%\r\n";
        let link = Link::new(&["hosts", text]).with("q", "old").with("q", text);
        let encoded = "a%2Fb%3Fc%23d%26e%3D%22+%2B%25%0D%0A";
        let expected = format!("/console/hosts/{}?q={encoded}", encoded.replace('+', "%20"));
        assert_eq!(link.to_string(), expected);
        assert_eq!(Link::from_uri(&expected.parse().unwrap()), link);
    }
}
