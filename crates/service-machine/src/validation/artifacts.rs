//! Validation of the artifacts of a launch. No message quotes a URL, because its query can be a credential.

use std::collections::BTreeSet;

use super::ValidationErrors;
use crate::spec::Launch;

/// Maximum number of artifacts of one launch.
const MAX_ARTIFACTS: usize = 16;
/// Maximum length of a URL. A presigned one with a session token has about 2,000 bytes.
const MAX_URL_BYTES: usize = 4096;
/// Maximum length of a file name on Linux.
const MAX_NAME_BYTES: usize = 255;
const SHA256_DIGITS: usize = 64;

pub(super) fn validate(launch: &Launch, errors: &mut ValidationErrors) {
    errors.at_most(launch.artifacts.len(), MAX_ARTIFACTS, "artifacts");
    errors.require(
        launch.artifacts.is_empty() || launch.kubernetes.is_none(),
        "artifacts",
        "cannot be combined with `kubernetes`; build the files into the image, or fetch them in `setup`",
    );
    let mut names = BTreeSet::new();
    for (n, artifact) in launch.artifacts.iter().enumerate() {
        let digest = &artifact.sha256;
        errors.require(
            digest.len() == SHA256_DIGITS && digest.bytes().all(|byte| byte.is_ascii_hexdigit()),
            &format!("artifacts[{n}].sha256"),
            "must be 64 hexadecimal digits, as `sha256sum FILE` prints them",
        );
        let field = format!("artifacts[{n}].url");
        match file_name(&artifact.url) {
            Err(text) => errors.require(false, &field, text),
            Ok(_) if artifact.unpack => {}
            Ok(name) => {
                let is_name = !matches!(name, "" | "." | "..") && name.len() <= MAX_NAME_BYTES;
                let text = "must end in a file name of at most 255 bytes, unless `unpack` is set";
                errors.require(is_name, &field, text);
                let text = format!("another artifact is also called {name:?}");
                errors.require(!is_name || names.insert(name), &field, text);
            }
        }
    }
}

/// Checks a URL, and returns the last segment of its path.
fn file_name(url: &str) -> Result<&str, &'static str> {
    if url.len() > MAX_URL_BYTES {
        return Err("must have at most 4096 bytes");
    }
    if url.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("must not contain spaces or control characters; write a space as %20");
    }
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let location = rest.split(['?', '#']).next().unwrap_or_default();
    let (host, path) = location.split_once('/').unwrap_or((location, ""));
    match scheme {
        "http" | "https" if host.is_empty() => Err("must name a host"),
        "s3" if host.is_empty() || path.is_empty() => Err("must be s3://BUCKET/KEY"),
        "file" if !host.is_empty() || path.is_empty() => Err("must be file:///PATH, with an absolute path"),
        "s3" | "file" if location != rest => Err("must not have a query; write ? as %3F and # as %23"),
        "http" | "https" | "s3" if host.contains('@') => {
            Err("must not contain a user or a password, because everyone who reads the service would see it")
        }
        "http" | "https" | "s3" | "file" => Ok(path.rsplit('/').next().unwrap_or_default()),
        _ => Err("must start with http://, https://, s3:// or file://"),
    }
}
