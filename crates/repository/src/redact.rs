//! Turns an object store error into text that is safe to log and to show to users.
//!
//! The client's errors include the request URL and the whole response body. S3 echoes the access key id, the
//! session token and the signed request in some bodies, and a URL can carry a password. Only the HTTP status,
//! the error code and the message of a response are therefore kept, and only the scheme and host of a URL.
//!
//! Timings and request ids are left out too, so that repeated failures produce identical text.

use std::error::Error as StdError;

use crate::response::Response;

/// Maximum length of each element kept from a response.
const MAX_ELEMENT_CHARS: usize = 300;
/// Length of an AWS access key id. Secret keys, session tokens and signatures are longer.
const MIN_SECRET_CHARS: usize = 20;

/// Joins the messages of `error` and its sources. The result may contain credentials.
pub(crate) fn chain(error: &(dyn StdError + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(source) = next {
        let part = source.to_string();
        if !text.contains(&part) {
            text.push_str(": ");
            text.push_str(&part);
        }
        next = source.source();
    }
    text
}

/// Describes `error` and its sources on one line, without credentials.
pub(crate) fn describe(error: &(dyn StdError + 'static)) -> String {
    let text = chain(error);
    if let Some(response) = Response::parse(&text) {
        return describe_response(&response);
    }
    let words: Vec<String> = text.split_whitespace().map(strip_url_credentials).collect();
    strip_timing(&words.join(" "))
}

/// Describes why a client could not be built. The error quotes a key file's content if that was given in place
/// of its path.
pub(crate) fn describe_setting_error(error: &object_store::Error) -> String {
    let text = describe(error);
    match (text.find('{'), text.rfind('}')) {
        (Some(start), Some(end)) if start < end => {
            format!("{}[redacted]{}", &text[..start], &text[end + 1..])
        }
        _ if text.contains('"') => mask_secrets(&text),
        _ => text,
    }
}

fn describe_response(response: &Response<'_>) -> String {
    let message = mask_secrets(response.message.lines().next().unwrap_or_default());
    let parts = [response.status_line, response.code, &message];
    let parts = parts.iter().filter(|part| !part.is_empty());
    let parts: Vec<String> = parts.map(|part| format!("{part:.MAX_ELEMENT_CHARS$}")).collect();
    if parts.is_empty() {
        "error response".to_owned()
    } else {
        parts.join(": ")
    }
}

/// Masks every run of base64 characters that is long enough to be a key or a token.
fn mask_secrets(text: &str) -> String {
    let mut masked = String::new();
    for part in text.split_inclusive(is_separator) {
        let word = part.trim_end_matches(is_separator);
        let is_secret = word.len() >= MIN_SECRET_CHARS;
        masked.push_str(if is_secret { "[redacted]" } else { word });
        masked.push_str(&part[word.len()..]);
    }
    masked
}

fn is_separator(c: char) -> bool {
    !c.is_ascii_alphanumeric() && !matches!(c, '+' | '/' | '=')
}

/// Reduces `word` to its scheme and host, if it is a URL.
fn strip_url_credentials(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else {
        return word.to_owned();
    };
    let rest = rest.rsplit_once('@').map_or(rest, |(_, after)| after);
    let host = rest.split(['/', '?']).next().unwrap_or_default();
    format!("{scheme}://{host}")
}

/// Shortens `Error performing GET URL in 2s, after 2 retries - CAUSE` to `Error performing GET URL: CAUSE`.
fn strip_timing(text: &str) -> String {
    if let Some((head, cause)) = text.split_once(" - ")
        && head.contains("Error performing ")
        && let Some((request, _)) = head.rsplit_once(" in ")
    {
        return format!("{request}: {cause}");
    }
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::STATUS_PREFIX;

    fn describe_text(text: &str) -> String {
        let source = text.into();
        describe(&object_store::Error::Generic { store: "S3", source })
    }

    fn describe_failure(status: &str, body: &str) -> String {
        let request = "Error performing GET http://s3.test/bucket/key in 3ms";
        describe_text(&format!("{request} - {STATUS_PREFIX}{status}: {body}"))
    }

    #[test]
    fn credentials_in_response_are_removed() {
        let body = "<Error><Code>SignatureDoesNotMatch</Code>\
                    <Message>Bad key EXAMPLEEXAMPLEEXAMPLE.\ntoken:secret</Message>\
                    <AWSAccessKeyId>secret</AWSAccessKeyId>\
                    <CanonicalRequest>x-amz-security-token:secret</CanonicalRequest></Error>";
        assert_eq!(
            describe_failure("403 Forbidden", body),
            "403 Forbidden: SignatureDoesNotMatch: Bad key [redacted]."
        );
        let echo = "<html>authorization: secret</html>";
        assert_eq!(describe_failure("502 Bad Gateway", echo), "502 Bad Gateway");
    }

    #[test]
    fn transport_error_keeps_cause_without_url_credentials() {
        let text = "Error performing GET http://user:secret@s3.test/key?token=secret in 2s, \
                    after 2 retries  - HTTP error: connection refused";
        assert_eq!(
            describe_text(text),
            "Generic S3 error: Error performing GET http://s3.test: HTTP error: connection refused"
        );
    }
}
