//! Tests of TLS and tokens, against the fake behind a TLS-terminating proxy. Those of TLS use real sockets,
//! to cover the client's own connector.

use crate::cluster::{Fake, in_memory, serve};
use holdfast_client::{Client, Credentials, Dialer, Error, ErrorKind, NewNamespace, Options, TlsFiles, v1};
use holdfast_tls::{ClientAuth, HTTP2, Tls};
use pki::{Authority, Kind, Validity};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use testkit::{MemoryNet, Wait};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Status};

/// Far shorter than the clients' timeout, so that a call that keeps retrying fails the test.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

struct Ca {
    authority: Authority,
    dir: TempDir,
}

impl Ca {
    fn new() -> Ca {
        let authority = Authority::generate(Validity::from_now(pki::CA_LIFETIME)).expect("generated");
        let dir = tempfile::tempdir().expect("a directory");
        authority.write(dir.path()).expect("written");
        Ca { authority, dir }
    }

    fn path(&self) -> Option<PathBuf> {
        Some(self.dir.path().join("ca.crt"))
    }

    fn issue_for(&self, kind: Kind, name: &str, validity: Validity) -> TlsFiles {
        let issued = self
            .authority
            .issue(kind, name, &[], &[], validity)
            .expect("issued");
        let (cert, key) = issued.replace(self.dir.path(), name).expect("written");
        TlsFiles {
            ca: self.path(),
            cert: Some(cert),
            key: Some(key),
        }
    }

    fn issue(&self, kind: Kind, name: &str) -> TlsFiles {
        self.issue_for(kind, name, Validity::from_now(pki::LIFETIME))
    }
}

/// Serves `fake` to clients with a certificate. Without `files`, it only tells clients that it requires TLS.
#[expect(clippy::disallowed_methods, reason = "the proxy needs real sockets")]
async fn serve_tls(fake: &Fake, files: Option<TlsFiles>) -> String {
    let tls = files.map(|files| Tls::load(files).expect("valid files"));
    let backend = fake.serve().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            let backend = backend.clone();
            tokio::spawn(async move {
                let Some(tls) = tls else {
                    return holdfast_tls::refuse_plaintext(stream, true).await;
                };
                if let Ok(mut stream) = tls.accept(stream, ClientAuth::Required, &[HTTP2]).await {
                    let mut backend = MemoryNet::dial(&backend).expect("connected");
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut backend).await;
                }
            });
        }
    });
    address
}

/// Serves `fake` without TLS.
#[expect(clippy::disallowed_methods, reason = "the client dials a real socket")]
async fn serve_plaintext(fake: &Fake) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let router = Server::builder().add_service(v1::cluster_server::ClusterServer::new(fake.clone()));
    tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

/// Timeouts that do not expire on a busy machine.
fn patient() -> Options {
    Options {
        timeout: TEST_TIMEOUT * 10,
        connect_timeout: Duration::from_secs(30),
        attempt_timeout: Duration::from_secs(30),
        ..Options::default()
    }
}

fn tls_client(endpoints: &[&str], files: Option<TlsFiles>) -> Client {
    let mut credentials = Credentials::default();
    credentials.tls = files;
    Client::with_credentials(endpoints, patient(), credentials).expect("valid settings")
}

async fn denial(client: &Client) -> Error {
    let outcome = tokio::time::timeout(TEST_TIMEOUT, client.open_session()).await;
    let error = outcome
        .expect("no retries until the timeout")
        .expect_err("denied");
    assert_eq!(error.kind, ErrorKind::Denied, "{error}");
    error
}

#[tokio::test]
async fn rejections_give_their_reason() {
    let ca = Ca::new();
    let other = Ca::new();
    let fake = Fake::default();
    let good = serve_tls(&fake, Some(ca.issue(Kind::Server, "127.0.0.1"))).await;
    let misnamed = serve_tls(&fake, Some(ca.issue(Kind::Server, "elsewhere"))).await;
    let plaintext = serve_plaintext(&fake).await;
    let tls_only = serve_tls(&fake, None).await;
    let alice = ca.issue(Kind::User, "alice");
    let past = Validity {
        not_before_ms: 1_000_000,
        not_after_ms: 2_000_000,
    };
    let expired = ca.issue_for(Kind::User, "old", past);
    let [mut foreign, mut distrusting] = [other.issue(Kind::User, "eve"), alice.clone()];
    foreign.ca = ca.path();
    distrusting.ca = other.path();
    let anonymous = TlsFiles {
        ca: ca.path(),
        ..TlsFiles::default()
    };
    for (endpoint, files, reason) in [
        (&good, Some(expired), "our certificate: it has expired"),
        (&good, Some(foreign), "our certificate: it is not signed"),
        (&good, Some(anonymous), "requires a client certificate"),
        (&good, Some(distrusting), "server's certificate is not signed"),
        (&misnamed, Some(alice.clone()), "not valid for 127.0.0.1"),
        (&plaintext, Some(alice.clone()), "does not use TLS"),
        (&tls_only, None, "requires TLS"),
    ] {
        let error = denial(&tls_client(&[endpoint, endpoint], files)).await;
        assert!(error.message.contains(reason), "{error}");
    }
    assert!(fake.pinned_ids().is_empty(), "a request reached the server");

    // One endpoint that accepts is enough, and derived clients keep the certificate.
    let client = tls_client(&[&misnamed, &format!("https://{good}")], Some(alice));
    client.open_session().await.expect("failed over");
    for derived in [client.for_endpoint(&good), client.with_endpoints([&good])] {
        derived.expect("valid").open_session().await.expect("accepted");
    }
    let client = tls_client(&[&tls_only, &plaintext], None);
    client.open_session().await.expect("failed over");
}

#[tokio::test]
async fn replaced_certificate_is_used() {
    let ca = Ca::new();
    let other = Ca::new();
    let endpoint = serve_tls(&Fake::default(), Some(ca.issue(Kind::Server, "127.0.0.1"))).await;
    // The client loads only a certificate that its own bundle trusts.
    let bundle = ca.dir.path().join("both.crt");
    std::fs::write(&bundle, [ca.authority.cert(), other.authority.cert()].concat()).expect("written");
    let files = TlsFiles {
        ca: Some(bundle),
        ..ca.issue(Kind::User, "alice")
    };
    let client = tls_client(&[&endpoint], Some(files));
    client.open_session().await.expect("accepted");
    // The open connection would keep working, so a rejection shows that the client has reconnected.
    let validity = Validity::from_now(pki::LIFETIME);
    let foreign = other.authority.issue(Kind::User, "alice", &[], &[], validity);
    foreign
        .expect("issued")
        .replace(ca.dir.path(), "alice")
        .expect("written");
    let wait = Wait::up_to(TEST_TIMEOUT).every(Duration::from_millis(50));
    wait.until("the certificate is reloaded", async || {
        client.open_session().await.is_err()
    })
    .await;
    assert!(denial(&client).await.message.contains("not signed"));
}

#[tokio::test(start_paused = true)]
async fn rejected_token_is_replaced_from_its_file() {
    let accepted = Arc::new(Mutex::new("Bearer first"));
    let expected = accepted.clone();
    let check = move |request: Request<()>| match request.metadata().get("authorization") {
        Some(token) if token == *expected.lock().expect("lock") => Ok(request),
        _ => Err(Status::unauthenticated("the token is revoked")),
    };
    let service = v1::cluster_server::ClusterServer::with_interceptor(Fake::default(), check);
    let endpoint = serve(Server::builder().add_service(service)).await;
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "\u{feff}first\r\n").expect("written");
    let mut credentials = Credentials::default();
    credentials.token_file = Some(file.path().to_owned());
    let options = Options {
        timeout: patient().timeout,
        ..in_memory()
    };
    let client = Client::with_credentials([&endpoint], options, credentials).expect("valid settings");
    client.open_session().await.expect("accepted");

    *accepted.lock().expect("lock") = "Bearer second";
    std::fs::write(&file, "").expect("written");
    assert_eq!(denial(&client).await.message, "the token is revoked");
    let watched = client.watch_map().next().await;
    assert_eq!(watched.expect_err("not reopened").kind, ErrorKind::Denied);
    std::fs::write(&file, "second").expect("written");
    client.open_session().await.expect("accepted");
}

#[tokio::test(start_paused = true)]
async fn denial_after_an_ambiguous_write_is_unknown() {
    let denied = Status::permission_denied("lacks write");
    let fake = Fake::failing(vec![denied.clone(), Status::unavailable("lost"), denied]);
    let client = Client::new([fake.serve().await], in_memory()).expect("valid endpoints");
    for kind in [ErrorKind::Denied, ErrorKind::Unknown] {
        let error = client
            .put_namespace(NewNamespace::named("a"))
            .await
            .expect_err("denied");
        assert_eq!((error.kind, error.message.as_str()), (kind, "lacks write"));
    }
}

/// Creating a client opens no connection.
#[test]
fn token_is_not_exposed() {
    let mut credentials = Credentials::default();
    credentials.token = Some("hf_1_secret".to_owned());
    assert!(!format!("{credentials:?}").contains("secret"));
    let create = |endpoint: &str, credentials: &Credentials| {
        Client::with_credentials([endpoint], Options::default(), credentials.clone())
    };
    for endpoint in ["127.0.0.2:1", "[::1]:1", "localhost:1", "https://a.invalid:1"] {
        assert!(create(endpoint, &credentials).is_ok(), "{endpoint}");
    }
    let local = create("localhost:1", &credentials).expect("loopback");
    for refused in [
        create("a.invalid:1", &credentials),
        local.for_endpoint("a.invalid:1"),
    ] {
        assert!(refused.err().expect("refused").message.contains("without TLS"));
    }
    credentials.allow_plaintext_token = true;
    assert!(create("a.invalid:1", &credentials).is_ok());
    credentials.token = Some("two\nsecrets".to_owned());
    let error = create("localhost:1", &credentials).err().expect("invalid");
    assert!(error.kind == ErrorKind::Invalid && !error.message.contains("secrets"));
}

#[tokio::test(start_paused = true)]
async fn dialer_without_tls_support_is_not_bypassed() {
    #[derive(Debug)]
    struct Plaintext;

    #[tonic::async_trait]
    impl Dialer for Plaintext {
        async fn dial(&self, endpoint: &Endpoint, _: Duration) -> Result<Channel, tonic::transport::Error> {
            endpoint.connect().await
        }
    }

    let options = Options {
        env: Some(Arc::new(Plaintext)),
        timeout: Duration::from_millis(100),
        ..Options::default()
    };
    let endpoint = format!("https://{}", Fake::default().serve().await);
    let client = Client::new([endpoint], options).expect("valid endpoints");
    let error = client.open_session().await.expect_err("no transport");
    assert!(error.message.contains("Dialer::open"), "{error}");
}
