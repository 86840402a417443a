//! Handshakes over in-memory pipes, with real files.

use std::fs;

use pki::{Authority, Kind, Validity};
use tokio::io::{AsyncWriteExt, duplex};

use super::*;

/// A CA and a directory for what it issues.
struct Site {
    dir: tempfile::TempDir,
    authority: Authority,
}

impl Site {
    fn new() -> Site {
        let authority = Authority::generate(Validity::from_now(pki::CA_LIFETIME)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        authority.write(dir.path()).unwrap();
        Site { dir, authority }
    }

    fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }

    fn files(&self, kind: Kind, name: &str, validity: Validity) -> TlsFiles {
        let issued = self
            .authority
            .issue(kind, name, &["a.test", "::1"], &[], validity);
        let (cert, key) = issued.unwrap().replace(self.dir.path(), name).unwrap();
        TlsFiles {
            ca: Some(self.ca()),
            cert: Some(cert),
            key: Some(key),
        }
    }

    fn tls(&self, kind: Kind, name: &str) -> Tls {
        Tls::load(self.files(kind, name, year())).unwrap()
    }
}

fn year() -> Validity {
    Validity::from_now(pki::LIFETIME)
}

#[test]
fn files_may_be_saved_as_utf16() {
    let site = Site::new();
    let files = site.files(Kind::Controller, "a", year());
    for path in [&files.ca, &files.cert, &files.key].into_iter().flatten() {
        let text = format!("\u{feff}{}", fs::read_to_string(path).unwrap()).replace('\n', "\r\n");
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(path, bytes).unwrap();
    }
    assert!(Tls::load(files).unwrap().certificate().is_some());
}

/// Connects as a peer if `peers` is set, and returns the rejection that the client and the server see.
async fn handshake(client: &Tls, host: &str, server: &Tls, peers: Option<&[String]>) -> [String; 2] {
    let (near, far) = duplex(64 * 1024);
    let connect = async {
        match peers {
            Some(names) => client.connect_controller(host, near, names).await,
            None => client.connect(host, near).await,
        }
    };
    let accept = async {
        let mut stream = match peers {
            Some(names) => server.accept_controller(far, names).await?,
            None => server.accept(far, ClientAuth::Required, &[HTTP2]).await?,
        };
        stream.write_all(b"settings").await?;
        Ok(stream)
    };
    let (connected, accepted) = tokio::join!(connect, accept);
    let reason = |error: Option<io::Error>| error.map(|error| rejection(&error).expect("a rejection"));
    [reason(connected.err()), reason(accepted.err())].map(Option::unwrap_or_default)
}

#[track_caller]
fn assert_reasons(found: [String; 2], expected: [&str; 2]) {
    let matches = |(found, expected): (&String, &str)| {
        found.contains(expected) && found.is_empty() == expected.is_empty()
    };
    assert!(
        found.iter().zip(expected).all(matches),
        "{found:?} is not {expected:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn both_sides_learn_why_a_certificate_is_rejected() {
    let site = Site::new();
    let foreign = Site::new();
    let server = site.tls(Kind::Controller, "node");
    let user = site.tls(Kind::User, "alice");
    assert_reasons(handshake(&user, "[::1]", &server, None).await, ["", ""]);
    let wrong_name = [
        "is not valid for b.test; its host names are [a.test, ",
        "not valid for this host name",
    ];
    assert_reasons(handshake(&user, "b.test", &server, None).await, wrong_name);

    let load = |files| {
        Tls::load(TlsFiles {
            ca: Some(site.ca()),
            ..files
        })
        .unwrap()
    };
    let now = year();
    let past = Validity {
        not_after_ms: now.not_before_ms + 1000,
        ..now
    };
    let expired = load(site.files(Kind::Controller, "expired", past));
    let stranger = load(foreign.files(Kind::Controller, "node", now));
    for (bad, cause) in [
        (&expired, "has expired"),
        (&stranger, "is not signed by a trusted CA"),
    ] {
        let rejected = format!("rejected our certificate: it {cause}");
        let [client, host] = ["client", "server"].map(|side| format!("the {side}'s certificate {cause}"));
        assert_reasons(
            handshake(bad, "a.test", &server, None).await,
            [&rejected, &client],
        );
        assert_reasons(handshake(&user, "a.test", bad, None).await, [&host, &rejected]);
    }
    let anonymous = load(TlsFiles::default());
    let missing = ["requires a client certificate", "presented no certificate"];
    assert_reasons(handshake(&anonymous, "a.test", &server, None).await, missing);
}

#[tokio::test(start_paused = true)]
async fn only_controllers_are_peers() {
    let site = Site::new();
    let node = site.tls(Kind::Controller, "node");
    let balancer = site.tls(Kind::Server, "lb");
    assert_reasons(handshake(&node, "a.test", &node, Some(&[])).await, ["", ""]);
    for other in [site.tls(Kind::Agent, "host"), site.tls(Kind::User, "alice")] {
        assert_reasons(
            handshake(&other, "a.test", &node, Some(&[])).await,
            ["not a controller's"; 2],
        );
        assert_reasons(
            handshake(&node, "a.test", &other, None).await,
            ["extended key usage"; 2],
        );
    }
    assert_reasons(
        handshake(&balancer, "a.test", &node, Some(&[])).await,
        ["extended key usage"; 2],
    );
    assert_reasons(
        handshake(&node, "a.test", &balancer, Some(&[])).await,
        ["not a controller's", ""],
    );
    assert_reasons(
        handshake(&node, "a.test", &balancer, Some(&["lb".to_owned()])).await,
        ["", ""],
    );
}

#[tokio::test(start_paused = true)]
async fn removed_ca_locks_out_a_client_that_was_connected_before() {
    let old = Site::new();
    let new = Site::new();
    let bundle = new.dir.path().join("bundle.crt");
    fs::write(&bundle, [old.authority.cert(), new.authority.cert()].concat()).unwrap();
    let load = |files| {
        Tls::load(TlsFiles {
            ca: Some(bundle.clone()),
            ..files
        })
        .unwrap()
    };
    let server = load(new.files(Kind::Controller, "node", year()));
    let user = load(old.files(Kind::User, "a", year()));
    assert_reasons(handshake(&user, "a.test", &server, None).await, ["", ""]);
    let chain = user.current().identity().unwrap().cert.clone();
    server.verify_client(&chain).unwrap();
    fs::write(&bundle, new.authority.cert()).unwrap();
    server.files.lock().reload();
    server.verify_client(&chain).unwrap_err();
    assert_reasons(
        handshake(&user, "a.test", &server, None).await,
        ["not signed by a trusted CA"; 2],
    );
}

#[test]
fn broken_replacement_keeps_the_last_good_files() {
    let site = Site::new();
    let files = site.files(Kind::Controller, "node", year());
    let tls = Tls::load(files.clone()).unwrap();
    let cert = files.cert.unwrap();
    let first = tls.certificate().unwrap();
    assert_eq!(
        (&*first.common_name, &first.organizations[..]),
        ("node", &[CONTROLLERS.to_owned()][..])
    );
    assert_eq!(first.hosts, ["a.test", "::1"]);
    assert_eq!(tls.issuer().unwrap().subject, first.issuer);
    let next = site
        .authority
        .issue(Kind::Controller, "next", &[], &[], year())
        .unwrap();
    for (text, cause) in [
        ("", "no certificate"),
        (&next.cert[..200], "truncated"),
        (&next.cert[..], "not the key of"),
    ] {
        fs::write(&cert, text).unwrap();
        tls.files.lock().reload();
        let error = tls.reload_error().unwrap().to_string();
        assert!(error.contains(cause) && error.contains("node.crt"), "{error}");
        assert_eq!((tls.certificate().as_ref(), tls.generation()), (Some(&first), 0));
    }
    fs::write(files.key.unwrap(), &next.key).unwrap();
    tls.files.lock().reload();
    assert_eq!((tls.reload_error(), tls.generation()), (None, 1));
    assert_eq!(tls.certificate().unwrap().common_name, "next");
}

#[tokio::test(start_paused = true)]
async fn clients_are_never_verified_against_the_systems_roots() {
    let site = Site::new();
    let server = Tls::load(TlsFiles {
        ca: None,
        ..site.files(Kind::Server, "lb", year())
    })
    .unwrap();
    let error = server
        .accept(duplex(1).0, ClientAuth::Optional, &[])
        .await
        .unwrap_err();
    assert!(error.to_string().contains("needs a CA certificate"), "{error}");
}

#[test]
fn replacement_that_would_not_work_is_not_loaded() {
    let site = Site::new();
    let tls = Tls::load(site.files(Kind::Controller, "node", year())).unwrap();
    tls.keep_serving(vec!["a.test".to_owned()], Vec::new());
    let first = tls.certificate();
    let expired = Validity {
        not_after_ms: year().not_before_ms + 1000,
        ..year()
    };
    let foreign = Site::new();
    for (authority, kind, host, validity, cause) in [
        (
            &foreign.authority,
            Kind::Controller,
            "a.test",
            year(),
            "not signed by a trusted CA",
        ),
        (
            &site.authority,
            Kind::Controller,
            "b.test",
            year(),
            "not valid for a.test",
        ),
        (
            &site.authority,
            Kind::Controller,
            "a.test",
            expired,
            "has expired",
        ),
        (
            &site.authority,
            Kind::Server,
            "a.test",
            year(),
            "extended key usage",
        ),
    ] {
        let issued = authority.issue(kind, "node", &[host], &[], validity).unwrap();
        issued.replace(site.dir.path(), "node").unwrap();
        tls.reload();
        let error = tls.reload_error().unwrap().to_string();
        assert!(error.contains(cause), "{error}");
        assert_eq!(tls.certificate(), first);
    }
    site.files(Kind::Controller, "node", year());
    tls.reload();
    assert_eq!((tls.reload_error(), tls.generation()), (None, 1));
    fs::write(site.ca(), foreign.authority.cert()).unwrap();
    tls.reload();
    assert_eq!(
        tls.generation(),
        1,
        "a bundle that does not trust the certificate"
    );
}

#[tokio::test]
async fn a_pinned_client_accepts_one_certificate_of_a_ca() {
    let site = Site::new();
    let [one, other] = ["one", "other"].map(|name| site.tls(Kind::Server, name));
    let identity = one.identity().unwrap();
    let client = Tls::pinned(&identity.fingerprint()).unwrap();
    for (identity, is_accepted) in [(identity, true), (other.identity().unwrap(), false)] {
        let (near, far) = duplex(64 * 1024);
        let connect = async { client.connect("elsewhere.test", near).await.map(drop) };
        let (connected, _) = tokio::join!(connect, one.accept_as(&identity, far, &[]));
        assert_eq!(connected.is_ok(), is_accepted);
    }
}
