//! Tests the classification of errors from a mock S3 server.

use env::{Net, TcpNet};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::testing::{CLUSTER, env};

mod outage;

/// Starts a server that sends `response` to every request, or never responds if it is empty.
async fn server(response: &str) -> String {
    let response: Arc<str> = response.into();
    let mut listen = TcpNet.listen("127.0.0.1:0").await.expect("a free port");
    let address = listen.local_address();
    tokio::spawn(async move {
        loop {
            let mut connection = listen.accept().await.expect("accepted");
            let response = response.clone();
            tokio::spawn(async move {
                let mut request = [0; 4096];
                while connection.read(&mut request).await.is_ok_and(|read| read > 0) && !response.is_empty() {
                    if connection.write_all(response.as_bytes()).await.is_err() {
                        return;
                    }
                }
                // Keep the connection open until the test ends.
                std::future::pending::<()>().await;
            });
        }
    });
    address
}

/// Configures S3 with explicit credentials and a mock server, whose address `endpoint_key` sets.
async fn s3(endpoint_key: &str, response: &str) -> Config {
    let options = [
        (endpoint_key, format!("http://{}", server(response).await)),
        ("aws_region", "here".into()),
        ("aws_access_key_id", "test-key\n".into()),
        ("aws_secret_access_key", "secret".into()),
    ];
    Config {
        url: "s3://bucket/folder".into(),
        options: options.map(|(key, value)| (key.to_owned(), value)).into(),
        // Only a request to the silent server may time out.
        request_ms: if response.is_empty() { 2000 } else { 60_000 },
        retry_budget_ms: 0,
        ..Config::default()
    }
}

async fn connect_to(config: &Config) -> Repository {
    let connected = Repository::connect(config, false, CLUSTER, &env(1)).await;
    connected.expect("the settings are valid")
}

fn http(status: u16, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}")
}

async fn check(response: &str, expected: Cause) {
    let opened = Repository::open(&s3("aws_endpoint", response).await, CLUSTER, &env(1)).await;
    let error = opened.err().expect("the request fails");
    assert_eq!(error.cause, expected, "{response}: {error:?}");
    assert!(!format!("{error:?}").contains("secret"), "{error:?}");
}

/// The client wraps the errors of reads and of listings differently.
#[tokio::test]
async fn responses_are_classified_and_explained_for_reads_and_listings() {
    use Cause::{Credentials, Full, Rejected, Timeout, Unavailable};
    let no_bucket = Cause::Invalid("the bucket does not exist; create it".into());
    for (status, code, cause, advice) in [
        (
            400,
            "AuthorizationHeaderMalformed",
            Rejected,
            "is in eu-west-1, set AWS_REGION",
        ),
        (301, "PermanentRedirect", Rejected, "check AWS_REGION"),
        (403, "RequestTimeTooSkewed", Rejected, "clock"),
        (501, "NotImplemented", Rejected, "conditional writes"),
        (400, "InvalidArgument", Rejected, "InvalidArgument: Because"),
        (405, "MethodNotAllowed", Rejected, "405"),
        (403, "AccessDenied", Credentials, "AWS_ACCESS_KEY_ID"),
        (400, "ExpiredToken", Credentials, "ExpiredToken"),
        (404, "NoSuchBucket", no_bucket, "create it"),
        (400, "XMinioAdminBucketQuotaExceeded", Full, "Quota"),
        (400, "RequestTimeout", Timeout, "RequestTimeout"),
        (400, "IncompleteBody", Unavailable, "IncompleteBody"),
        (409, "ConditionalRequestConflict", Unavailable, "409"),
    ] {
        let body = format!("<Code>{code}</Code><Message>Because</Message><Region>eu-west-1</Region>");
        let repository = connect_to(&s3("aws_endpoint", &http(status, &body)).await).await;
        let read = repository.check_marker().await.expect_err(code);
        let listing = repository.clusters().await.expect_err(code);
        for error in [read, listing] {
            assert_eq!(error.cause, cause, "{code}: {error}");
            assert!(error.to_string().contains(advice), "{code}: {error}");
        }
    }
}

#[tokio::test]
async fn error_for_one_key_of_a_bulk_delete_is_classified() {
    for (code, cause) in [
        ("AccessDenied", Cause::Credentials),
        ("InvalidRequest", Cause::Rejected),
    ] {
        let error = format!("<Key>folder/x</Key><Code>{code}</Code><Message>Not you</Message>");
        let response = http(
            200,
            &format!("<DeleteResult><Error>{error}</Error></DeleteResult>"),
        );
        let repository = connect_to(&s3("aws_endpoint", &response).await).await;
        let error = repository.remove(&Path::from("x")).await.expect_err(code);
        assert_eq!(error.cause, cause, "{error}");
        assert!(error.to_string().contains(&format!("{code}: Not you")), "{error}");
    }
}

#[tokio::test]
async fn every_endpoint_setting_allows_plain_http() {
    for key in ["aws_endpoint", "aws_endpoint_url", "aws_endpoint_url_s3"] {
        let repository = connect_to(&s3(key, &http(404, "")).await).await;
        let error = repository.check_marker().await.expect_err("not found");
        assert_eq!(error.cause, Cause::Missing, "{key}: {error}");
    }
}

#[tokio::test]
async fn server_errors_are_classified() {
    check(
        "HTTP/1.1 503 Slow Down\r\ncontent-length: 0\r\n\r\n",
        Cause::Throttled,
    )
    .await;
    check(
        "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n",
        Cause::Credentials,
    )
    .await;
    check(
        "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
        Cause::Missing,
    )
    .await;
    check("HTTP/1.1 500 Oh\r\ncontent-length: 0\r\n\r\n", Cause::Unavailable).await;
    check("nonsense\r\n\r\n", Cause::Unavailable).await;
    check("", Cause::Timeout).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_setting_is_named_without_its_value() {
    let with = |url: &str, options: &[(&str, &str)]| Config {
        url: url.into(),
        options: options
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        ..Config::default()
    };
    for (config, named) in [
        (with("gopher://somewhere", &[]), "gopher"),
        (with("s3://bucket", &[("aws_colour", "blue")]), "aws_colour"),
        (
            with("s3://bucket", &[("aws_endpoint", "secret:9000")]),
            "aws_endpoint must be a URL",
        ),
        (with("s3://bucket", &[("aws_region", "secret 1")]), "aws_region"),
        (
            with("s3://bucket", &[("aws_session_token", "secret\nx")]),
            "aws_session_token",
        ),
        (
            with(
                "gs://bucket",
                &[("google_service_account", "{\"key\": \"secret\"}")],
            ),
            "service account",
        ),
        (
            with("az://container", &[("azure_storage_endpoint", "secret")]),
            "azure_storage_endpoint",
        ),
    ] {
        let error = Repository::connect(&config, false, CLUSTER, &env(1))
            .await
            .err()
            .expect("it is rejected");
        assert!(matches!(error.cause, Cause::Invalid(_)), "{error:?}");
        assert!(error.to_string().contains(named), "{error}");
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}
