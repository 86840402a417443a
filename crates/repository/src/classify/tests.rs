//! Tests of the classification of errors that `repository/tests.rs` cannot provoke through a real client.

use super::*;

fn convert(url: &str, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Error {
    let store = "test";
    let source = source.into();
    store_error(url, "read", "x", &object_store::Error::Generic { store, source })
}

#[test]
fn file_system_errors_are_classified_by_kind() {
    for (kind, cause) in [
        (io::ErrorKind::StorageFull, Cause::Full),
        (io::ErrorKind::PermissionDenied, Cause::Credentials),
        (io::ErrorKind::ConnectionReset, Cause::Unavailable),
    ] {
        let error = convert("file:///x", io::Error::from(kind));
        assert_eq!(error.cause, cause);
        assert!(!error.to_string().contains("AWS"), "{error}");
    }
}

#[test]
fn missing_credentials_name_the_variables_of_the_store() {
    for (url, path, variable) in [
        ("s3://b", "latest/api/token", "AWS_ACCESS_KEY_ID"),
        (
            "gs://b",
            "computeMetadata/v1/token",
            "GOOGLE_APPLICATION_CREDENTIALS",
        ),
        (
            "az://b",
            "metadata/identity/oauth2/token",
            "AZURE_STORAGE_ACCOUNT_KEY",
        ),
    ] {
        let request = format!("Error performing GET http://metadata.test/{path} in 3s - ");
        let error = convert(url, format!("{request}HTTP error: timed out"));
        assert_eq!(error.cause, Cause::Credentials);
        assert!(error.to_string().contains(variable), "{error}");
        let overloaded = format!(
            "{request}{}503 Service Unavailable: ",
            crate::response::STATUS_PREFIX
        );
        assert_eq!(convert(url, overloaded).cause, Cause::Throttled);
    }
}

#[test]
fn azure_bulk_delete_errors_are_classified_by_status() {
    for (code, cause) in [(403, Cause::Credentials), (500, Cause::Unavailable)] {
        let text = format!("Bulk delete request failed for key a/b: Not today (code: {code})");
        let error = convert("az://b", text);
        assert_eq!(error.cause, cause);
        assert!(
            error.to_string().contains(&format!("{code}: Not today")),
            "{error}"
        );
    }
}

#[test]
fn untrusted_certificate_is_permanent() {
    let error = convert(
        "s3://b",
        "error sending request: invalid peer certificate: UnknownIssuer",
    );
    assert_eq!(error.cause, Cause::Rejected);
}

#[test]
fn summary_keeps_code_and_advice_within_the_limit() {
    let body = format!("<Code>AccessDenied</Code><Message>{}</Message>", "é ".repeat(200));
    let text = format!("{}403 Forbidden: {body}", crate::response::STATUS_PREFIX);
    let error = Error {
        object: "long/".repeat(60),
        ..convert("s3://b", text)
    };
    let summary = error.summary(256);
    assert!(summary.len() <= 256, "{summary}");
    for part in [
        "cannot read",
        "403 Forbidden: AccessDenied",
        "check AWS_ACCESS_KEY_ID",
    ] {
        assert!(summary.contains(part), "{summary}");
    }
}
