//! The server, over the in-memory network with real certificates.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use env::Net;
use holdfast_tls::tokio_rustls::TlsConnector;
use holdfast_tls::tokio_rustls::rustls::pki_types::pem::PemObject;
use holdfast_tls::tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use holdfast_tls::tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use pki::{Authority, Issued, Kind, Validity};
use serde_json::json;
use testkit::{MemoryNet, Wait, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use types::limits::WEBHOOK_REQUEST_BYTES;

use super::{Fake, deletion, pod};
use crate::webhook::server::Server;
use crate::webhook::{Config, Monitor};

const TIMEOUT: Duration = Duration::from_secs(120);

fn authority() -> Authority {
    Authority::generate(Validity::from_now(pki::CA_LIFETIME)).unwrap()
}

fn issue(authority: &Authority, kind: Kind, name: &str) -> Issued {
    let validity = Validity::from_now(pki::LIFETIME);
    authority.issue(kind, name, &[], &[], validity).unwrap()
}

fn review() -> String {
    json!({"request": deletion(pod())}).to_string()
}

struct Fixture {
    dir: tempfile::TempDir,
    authority: Authority,
    address: String,
    fake: Arc<Fake>,
    monitor: Monitor,
    stop: CancellationToken,
}

impl Fixture {
    /// Runs `test` beside a server that accepts only the client `api-server`, and waits until the server stops.
    async fn run(test: impl AsyncFnOnce(&Fixture)) {
        let dir = tempfile::tempdir().unwrap();
        let authority = authority();
        let (ca, _) = authority.write(dir.path()).unwrap();
        let issued = issue(&authority, Kind::Server, "webhook.test");
        let (cert, key) = issued.write(dir.path(), "webhook").unwrap();
        let config = Config {
            cert,
            key,
            client_ca: Some(ca),
            client_names: vec!["api-server".to_owned()],
            ..Config::default()
        };
        let listener = MemoryNet.listen("127.0.0.1:0").await.unwrap();
        let fixture = Fixture {
            dir,
            authority,
            address: listener.local_address(),
            fake: Arc::new(Fake::allowing()),
            monitor: Monitor::default(),
            stop: CancellationToken::new(),
        };
        let reviewer = Arc::new(crate::webhook::reviewer::Disruptions {
            backend: fixture.fake.clone(),
            agent_users: Vec::new(),
        });
        let server = Server::new(config, reviewer, fixture.monitor.clone()).unwrap();
        let testing = async {
            test(&fixture).await;
            fixture.stop.cancel();
        };
        let both = async { tokio::join!(server.serve(listener, fixture.stop.cancelled()), testing) };
        tokio::time::timeout(TIMEOUT, Box::pin(both)).await.unwrap();
    }

    async fn post(&self, path: &str, body: &str) -> String {
        let client = issue(&self.authority, Kind::User, "api-server");
        self.post_as(Some(&client), &self.authority, path, body)
            .await
            .unwrap()
    }

    #[expect(deprecated, reason = "ring is the provider of crate holdfast-tls too")]
    async fn post_as(
        &self,
        client: Option<&Issued>,
        trusted: &Authority,
        path: &str,
        body: &str,
    ) -> io::Result<String> {
        let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate(trusted.cert())).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let builder = builder.with_root_certificates(roots);
        let config = match client {
            Some(client) => {
                let key = PrivateKeyDer::from_pem_slice(client.key.as_bytes()).unwrap();
                builder
                    .with_client_auth_cert(vec![certificate(&client.cert)], key)
                    .unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        let connection = MemoryNet.connect(&self.address, TIMEOUT).await?;
        let connector = TlsConnector::from(Arc::new(config));
        let mut stream = connector
            .connect("webhook.test".try_into().unwrap(), connection)
            .await?;
        let head = format!(
            "POST {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {}",
            body.len()
        );
        stream
            .write_all(format!("{head}\r\n\r\n{body}").as_bytes())
            .await?;
        stream.flush().await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_api_server_reaches_the_guard() {
    Fixture::run(async |fixture| {
        let other_name = issue(&fixture.authority, Kind::User, "kubelet");
        let other_authority = issue(&authority(), Kind::User, "api-server");
        for client in [None, Some(&other_name), Some(&other_authority)] {
            let response = fixture
                .post_as(client, &fixture.authority, "/validate", &review())
                .await;
            assert_eq!(response.unwrap_or_default(), "");
        }
        assert!(fixture.fake.calls.lock().is_empty());
        let response = fixture.post("/validate?timeout=10s", &review()).await;
        assert!(response.contains(r#""allowed":true"#), "{response}");
        let metrics = fixture.monitor.metrics();
        assert!(
            metrics.contains(r#"holdfast_webhook_reviews_total{result="allowed"} 1"#),
            "{metrics}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn rejects_what_is_not_a_review() {
    Fixture::run(async |fixture| {
        for (path, body, status) in [
            ("/", String::new(), "404"),
            ("/validate", "{".to_owned(), "400"),
            ("/validate", r#"{"request": {}}"#.to_owned(), "400"),
            ("/validate", " ".repeat(WEBHOOK_REQUEST_BYTES + 1), "413"),
        ] {
            let response = fixture.post(path, &body).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        }
        assert_eq!(fixture.monitor.invalid_requests.get(), 4);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn reloads_its_certificate() {
    Fixture::run(async |fixture| {
        let next = authority();
        let client = issue(&fixture.authority, Kind::User, "api-server");
        let is_renewed = async || fixture.post_as(Some(&client), &next, "/", "").await.is_ok();
        assert!(!is_renewed().await);
        let renewed = issue(&next, Kind::Server, "webhook.test");
        renewed.replace(fixture.dir.path(), "webhook").unwrap();
        let wait = Wait::DEFAULT.every(Duration::from_millis(100));
        wait.until("the certificate is reloaded", is_renewed).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_finishes_a_review_in_flight() {
    Fixture::run(async |fixture| {
        let gate = fixture.fake.gate.write().await;
        let review = review();
        let stopping = async {
            fixture.fake.called.notified().await;
            assert!(fixture.monitor.not_ready_reasons().is_empty());
            fixture.stop.cancel();
            eventually("it is stopping", || {
                !fixture.monitor.not_ready_reasons().is_empty()
            })
            .await;
            drop(gate);
        };
        let (response, ()) = tokio::join!(fixture.post("/validate", &review), stopping);
        assert!(response.contains(r#""allowed":true"#), "{response}");
    })
    .await;
}
