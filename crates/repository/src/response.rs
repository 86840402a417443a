//! Recovers an object store's response from the text of the client's error, which exposes it in no other way.

/// What the client writes before the status and body of a failed response.
pub(crate) const STATUS_PREFIX: &str = "Server returned non-2xx status code: ";
/// What the client writes before the body of a 200 response that contains an error.
const BODY_PREFIX: &str = "Server returned error response: ";
/// What the S3 and Azure clients write before `MESSAGE (code: CODE)` if a bulk delete fails within a
/// successful response. The first two are followed by the key.
const BULK_DELETE_PREFIXES: [&str; 3] = [
    "DeleteObjects request failed for key ",
    "Bulk delete request failed for key ",
    "Bulk delete request failed due to invalid input",
];

/// An error response. Its texts may contain credentials; see `redact`.
#[derive(Default)]
pub(crate) struct Response<'a> {
    /// Such as `403 Forbidden`. Empty if the error came within a successful response.
    pub status_line: &'a str,
    /// The store's error code, such as `AccessDenied`.
    pub code: &'a str,
    pub message: &'a str,
    pub body: &'a str,
}

impl<'a> Response<'a> {
    /// Returns `None` if the error is not about a response.
    pub fn parse(error: &'a str) -> Option<Response<'a>> {
        if let Some((_, rest)) = error.split_once(STATUS_PREFIX) {
            let (status_line, body) = rest.split_once(": ").unwrap_or((rest, ""));
            return Some(Response::with_body(status_line, body));
        }
        if let Some((_, body)) = error.split_once(BODY_PREFIX) {
            return Some(Response::with_body("", body));
        }
        let (_, rest) = BULK_DELETE_PREFIXES
            .iter()
            .find_map(|prefix| error.split_once(prefix))?;
        let (message, code) = rest.split_once(": ")?.1.rsplit_once(" (code: ")?;
        let code = code.split(')').next()?;
        // Azure reports an HTTP status for each key, and S3 an error code.
        let (status_line, code) = match code.parse::<u16>() {
            Ok(_) => (code, ""),
            Err(_) => ("", code),
        };
        Some(Response {
            status_line,
            code,
            message,
            body: "",
        })
    }

    fn with_body(status_line: &'a str, body: &'a str) -> Response<'a> {
        let response = Response {
            status_line,
            body,
            ..Response::default()
        };
        Response {
            code: response.element("Code"),
            message: response.element("Message"),
            ..response
        }
    }

    /// Returns the HTTP status, or 200 if the error came within a successful response.
    pub fn status(&self) -> u16 {
        let number = self.status_line.split(' ').next();
        number.and_then(|number| number.parse().ok()).unwrap_or(200)
    }

    /// Returns the first line of an XML element of the body, or nothing. Some servers quote the signed request
    /// on later lines.
    pub fn element(&self, name: &str) -> &'a str {
        let rest = self.body.split_once(format!("<{name}>").as_str());
        let content = rest.and_then(|(_, rest)| rest.split(['<', '\n']).next());
        content.unwrap_or_default().trim()
    }
}
