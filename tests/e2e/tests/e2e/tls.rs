//! TLS on the ports of real controllers: the move from plaintext, CA rotation, rejections, and another CA.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::cli::Cli;
use e2e::raw::{RawClient, never_sent};
use e2e::secure::{self, Identity};
use e2e::{Cluster, http, until};
use etcd_client::proto::{PbPutRequest, PbPutResponse, PbRangeRequest, PbRangeResponse};
use holdfast_tls::{Certificate, ClientAuth, HTTP2, Tls, TlsFiles};
use pki::{Authority, Kind, Validity};
use tokio::io::AsyncWriteExt;
use tokio::task::JoinHandle;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The client preface of HTTP/2, with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The holder of `DIR/NAME.crt`, who trusts `DIR/ca.crt`.
fn identity(dir: &Path, name: &str) -> Identity {
    let file = |name: &str| Some(dir.join(name));
    let tls = TlsFiles {
        ca: file("ca.crt"),
        cert: file(&format!("{name}.crt")),
        key: file(&format!("{name}.key")),
    };
    Identity {
        tls: Some(tls),
        token_file: None,
    }
}

/// Runs `holdfast tls LINE --dir DIR`.
fn tls_command(dir: &Path, line: &str, status: i32, parts: &[&str]) -> Result<()> {
    let line = format!("tls {line} --dir {}", dir.display());
    Cli::new("127.0.0.1:1")?.check(&line, status, parts).map(drop)
}

/// One writer per node, which never repeats a request that may have been sent.
struct Writers {
    prefix: &'static str,
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    tasks: Vec<JoinHandle<Result<()>>>,
}

impl Writers {
    fn start(cluster: &Cluster, identity: &Identity, prefix: &'static str) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let written = Arc::new(AtomicU64::new(0));
        let write = |address: String| {
            let identity = identity.clone();
            let stop = stop.clone();
            let written = written.clone();
            tokio::spawn(async move {
                let mut raw = RawClient::new(identity.channel(&address).await?);
                let mut number = 0;
                let deadline = tokio::time::Instant::now() + Duration::from_secs(600);
                while !stop.load(Ordering::SeqCst) {
                    anyhow::ensure!(
                        tokio::time::Instant::now() < deadline,
                        "the writer was never stopped"
                    );
                    number += 1;
                    let key = format!("{prefix}/{address}/{number}").into_bytes();
                    let put = PbPutRequest {
                        key,
                        ..Default::default()
                    };
                    match raw.call::<_, PbPutResponse>("/etcdserverpb.KV/Put", put).await {
                        Ok(_) => drop(written.fetch_add(1, Ordering::SeqCst)),
                        Err(status) if never_sent(&status) || failed_to_connect(&status) => {
                            tokio::time::sleep(Duration::from_millis(20)).await;
                        }
                        Err(status) => bail!("a write through {address} failed: {status:?}"),
                    }
                }
                Ok(())
            })
        };
        let tasks = cluster.endpoints().into_iter().map(write).collect();
        Writers {
            prefix,
            stop,
            written,
            tasks,
        }
    }

    async fn progress(&self) -> Result<()> {
        let goal = self.written.load(Ordering::SeqCst) + 30;
        let has_failed = || self.tasks.iter().any(JoinHandle::is_finished);
        let is_done = || has_failed() || self.written.load(Ordering::SeqCst) >= goal;
        until("more writes are acknowledged", TIMEOUT, || async {
            Ok(is_done().then_some(()))
        })
        .await
    }

    /// Asserts that no write failed, and that exactly the acknowledged ones are stored.
    async fn finish(self, cluster: &Cluster, reader: &Identity) -> Result<()> {
        self.progress().await?;
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await??;
        }
        let range = PbRangeRequest {
            key: format!("{}/", self.prefix).into(),
            range_end: format!("{}0", self.prefix).into(),
            count_only: true,
            ..Default::default()
        };
        let mut raw = RawClient::new(reader.channel(&cluster.nodes[0].client).await?);
        let found: PbRangeResponse = raw.call("/etcdserverpb.KV/Range", range).await?;
        assert_eq!(found.count as u64, self.written.load(Ordering::SeqCst));
        Ok(())
    }
}

/// Whether the network, not a rejection, ended a connection attempt.
fn failed_to_connect(status: &tonic::Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    causes.any(|cause| cause.is::<tonic::ConnectError>()) && holdfast_tls::rejection(status).is_none()
}

/// Waits until every node reports a healthy cluster to `identity`.
async fn wait_healthy(cluster: &Cluster, identity: &Identity) -> Result<()> {
    for position in 0..cluster.nodes.len() {
        until("the cluster is healthy", TIMEOUT, || async {
            let problems = identity.client_at(cluster, position)?.status().await?.problems;
            ensure!(problems.is_empty(), "{problems:?}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

async fn wait_log(cluster: &Cluster, position: usize, parts: &[&str]) -> Result<()> {
    let has_parts = |line: &str| parts.iter().all(|part| line.contains(part));
    let check = || async { Ok(cluster.log(position)?.lines().any(has_parts).then_some(())) };
    until(&format!("node {} logs {parts:?}", position + 1), TIMEOUT, check).await
}

fn set(cluster: &mut Cluster, position: usize, settings: &[String]) {
    let flags = settings
        .iter()
        .flat_map(|setting| ["--set".to_owned(), setting.clone()]);
    cluster.nodes[position].extra_args.extend(flags);
}

fn file_settings(dir: &Path, name: &str) -> Vec<String> {
    let files = [("ca", "ca", "crt"), ("cert", name, "crt"), ("key", name, "key")];
    files
        .map(|(key, name, suffix)| format!("tls.{key}={}/{name}.{suffix}", dir.display()))
        .to_vec()
}

async fn restart_all(cluster: &mut Cluster, dir: &Path, mode: &str) -> Result<()> {
    let mut settings = file_settings(dir, "node");
    settings.extend([format!("tls.client={mode}"), format!("tls.peer={mode}")]);
    settings.push("listen.insecure=true".to_owned());
    let observer = if mode == "allow" {
        Identity::default()
    } else {
        identity(dir, "admin")
    };
    for position in 0..cluster.nodes.len() {
        cluster.stop(position).await?;
        set(cluster, position, &settings);
        cluster.start_node(position)?;
        wait_healthy(cluster, &observer).await?;
    }
    Ok(())
}

/// Opens an HTTP/2 connection that never responds. The task ends when the server closes it.
#[expect(clippy::disallowed_methods, reason = "the test is a client of the real port")]
async fn hold(identity: &Identity, address: &str) -> Result<JoinHandle<()>> {
    let tls = Tls::load(identity.tls.clone().context("no TLS")?)?;
    let mut stream = tls
        .connect("127.0.0.1", tokio::net::TcpStream::connect(address).await?)
        .await?;
    stream.write_all(PREFACE).await?;
    Ok(tokio::spawn(async move {
        drop(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await);
    }))
}

/// Asserts that both sides give the reason for which the port at `address` of the first node rejects `identity`.
async fn assert_rejected(cluster: &Cluster, identity: &Identity, address: &str, reason: &str) -> Result<()> {
    let error = hold(identity, address)
        .await
        .err()
        .context("the certificate was accepted")?;
    assert!(error.to_string().contains(reason), "{error}");
    wait_log(cluster, 0, &["TLS handshake rejected", reason]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_cluster_moves_to_tls_without_a_failed_write() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let dir = cluster.tls_dir();
    tls_command(&dir, "init", 0, &["ca.key"])?;
    tls_command(&dir, "init", 1, &["already exists"])?;
    tls_command(
        &dir,
        "issue controller node --host 127.0.0.1",
        0,
        &["O=holdfast:controllers"],
    )?;
    tls_command(&dir, "issue user admin --admin", 0, &["O=holdfast:admins"])?;
    tls_command(&dir, "issue user admin", 1, &["already exists", "--force"])?;
    tls_command(&dir, "issue user ca --force", 2, &["reserved"])?;
    let plaintext = Identity::default();
    let admin = identity(&dir, "admin");

    let before = Writers::start(&cluster, &plaintext, "before");
    before.progress().await?;
    restart_all(&mut cluster, &dir, "allow").await?;
    let after = Writers::start(&cluster, &admin, "after");
    after.progress().await?;
    restart_all(&mut cluster, &dir, "prefer").await?;
    before.finish(&cluster, &admin).await?;

    admin.client(&cluster)?.set_access_enabled(true).await?;
    let cli = admin.cli(&cluster, 0)?;
    cli.check("status --check", 1, &["its peer port accepts plaintext"])?;
    admin.client(&cluster)?.set_access_enabled(false).await?;
    restart_all(&mut cluster, &dir, "require").await?;
    after.finish(&cluster, &admin).await?;

    let members = admin.etcd(&cluster, 0, "default").await?.member_list().await?;
    let urls = members
        .members()
        .iter()
        .flat_map(|member| [member.client_urls(), member.peer_urls()]);
    assert_eq!(urls.filter(|urls| urls[0].starts_with("https://")).count(), 6);
    plaintext
        .cli(&cluster, 0)?
        .check("status --timeout 2s", 1, &["this port requires TLS"])?;
    let (status, body) = http::get(&cluster.nodes[0].client, "/health")?;
    assert!(status == 400 && body.contains("requires TLS"), "{status} {body}");
    let (_, metrics) = http::get(&cluster.nodes[0].http, "/metrics")?;
    let expiry = Certificate::read_all(&dir.join("node.crt"))?[0].not_after_ms / 1000;
    let gauge =
        format!("holdfast_tls_certificate_expiry_timestamp_seconds{{certificate=\"node\"}} {expiry}\n");
    assert!(metrics.contains(&gauge), "{metrics}");
    assert!(
        metrics.contains("holdfast_tls_rejections_total{port=\"peer\"} 0\n"),
        "{metrics}"
    );
    assert!(
        !metrics.contains("holdfast_tls_rejections_total{port=\"client\"} 0\n"),
        "{metrics}"
    );
    cli.check_output("status", &["first certificate expiry"])
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_rotates_under_load_and_bad_certificates_are_rejected() -> Result<()> {
    let mut cluster = secure::start(3, &["tls.http=mutual"]).await?;
    let dir = cluster.tls_dir();
    let next = cluster.dir.path().join("next");
    let node = &cluster.nodes[0];
    let ports = [node.client.clone(), node.peer.clone(), node.http.clone()];
    let brief = Validity::from_now(Duration::from_secs(8));
    Authority::load(&dir)?
        .issue(Kind::User, "brief", &[], &[], brief)?
        .write(&dir, "brief")?;
    let expiring = hold(&identity(&dir, "brief"), &ports[0]).await?;
    reject_on_peer_port(&mut cluster).await?;
    let former = cluster.issue(Kind::Controller, "former", &[])?;
    let writers = Writers::start(&cluster, cluster.admin(), "rotation");
    writers.progress().await?;

    tls_command(&next, "init", 0, &[])?;
    tls_command(
        &next,
        "issue controller controller --host 127.0.0.1 --valid-for 400d",
        0,
        &[],
    )?;
    tls_command(&next, "issue user admin --admin", 0, &[])?;
    let mut newcomer = identity(&next, "admin");
    newcomer.tls.as_mut().context("no TLS")?.ca = Some(dir.join("ca.crt"));
    assert_rejected(&cluster, &newcomer, &ports[0], "not signed by a trusted CA").await?;
    let replace = |name: &str, contents: Vec<u8>| {
        fs::write(dir.join("new"), contents).and_then(|()| fs::rename(dir.join("new"), dir.join(name)))
    };
    replace(
        "ca.crt",
        [fs::read(dir.join("ca.crt"))?, fs::read(next.join("ca.crt"))?].concat(),
    )?;
    wait_healthy(&cluster, &newcomer).await?;

    replace("controller.crt", fs::read(next.join("controller.crt"))?)?;
    wait_log(&cluster, 0, &["failed to reload", "is not the key of"]).await?;
    cluster
        .admin()
        .cli(&cluster, 0)?
        .check("status --check", 1, &["node 1: failed to reload"])?;
    for name in ["controller.key", "admin.key", "admin.crt"] {
        replace(name, fs::read(next.join(name))?)?;
    }
    let expiry = Certificate::read_all(&next.join("controller.crt"))?[0].not_after_ms;
    until("all nodes use the new certificate", TIMEOUT, || async {
        let status = cluster.json(0, &["status"])?;
        Ok((status["certificate_expires_wall_ms"] == expiry && status["nodes_reachable"] == 3).then_some(()))
    })
    .await?;
    // A connection that opened in the last seconds is closed only after the expiry.
    wait_log(&cluster, 0, &["closing a connection whose certificate", "brief"]).await?;
    let expired = identity(&dir, "brief");
    until("the certificate has expired", TIMEOUT, || async {
        Ok(hold(&expired, &ports[0]).await.err().map(drop))
    })
    .await?;
    assert_rejected(&cluster, &expired, &ports[0], "has expired").await?;

    let mut held = vec![expiring];
    for port in &ports {
        held.push(hold(&former, port).await?);
    }
    replace("ca.crt", fs::read(next.join("ca.crt"))?)?;
    // Less than the 30 s after which unanswered pings would close them.
    let closed = tokio::time::timeout(Duration::from_secs(25), futures::future::join_all(held)).await;
    closed.context("connections with the old CA are still open")?;
    for port in &ports {
        assert_rejected(&cluster, &former, port, "not signed by a trusted CA").await?;
    }
    writers.finish(&cluster, cluster.admin()).await?;

    let error = hold(&cluster.anonymous(), &ports[2])
        .await
        .err()
        .context("the HTTP port is open")?;
    assert!(
        error.to_string().contains("requires a client certificate"),
        "{error}"
    );
    let by_name = Cli::new(&ports[0].replace("127.0.0.1", "localhost"))?.with_flags(newcomer.flags());
    by_name.check("status --timeout 2s", 1, &["is not valid for localhost"])?;
    wait_log(
        &cluster,
        0,
        &["TLS handshake rejected", "not valid for this host name"],
    )
    .await
}

/// Checks that only controllers are peers, as clients and as servers.
#[expect(clippy::disallowed_methods, reason = "the test is a server on a real port")]
async fn reject_on_peer_port(cluster: &mut Cluster) -> Result<()> {
    let peer = cluster.nodes[0].peer.clone();
    let server = cluster.issue(Kind::Server, "balancer", &[])?;
    for (identity, reason) in [
        (&cluster.issue(Kind::Agent, "host-a", &[])?, "not a controller's"),
        (cluster.admin(), "not a controller's"),
        (&server, "extended key usage"),
    ] {
        assert_rejected(cluster, identity, &peer, reason).await?;
    }
    let impostor = Tls::load(server.tls.context("no TLS")?)?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let position = cluster.allocate_node();
    let join = format!("cluster.join=[\"{}\"]", listener.local_addr()?);
    set(cluster, position, &[join]);
    cluster.start_node(position)?;
    let serving = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(mut stream) = impostor.accept(stream, ClientAuth::Required, &[HTTP2]).await {
                drop(stream.write_all(&PREFACE[24..]).await);
            }
        }
    });
    wait_log(
        cluster,
        position,
        &["outbound", "the server's certificate is not a controller's"],
    )
    .await?;
    serving.abort();
    cluster.kill(position)?;
    cluster.nodes.pop();
    Ok(())
}

/// An RSA root, an EC intermediate, a controller with a PKCS#1 key and no organization, and a user with a SEC1 key.
const OPENSSL_CA: &str = r#"set -e
holdfast_ca=$(cat ca.crt)
openssl verify -x509_strict -CAfile ca.crt controller.crt admin.crt
openssl req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.crt -subj /CN=root -days 90
sign() {
  printf '%b' "$4" > extensions
  openssl req -new -key $1.key -subj "$3" |
    openssl x509 -req -CA $2.crt -CAkey $2.key -CAcreateserial -days 60 -extfile extensions -out $1.crt
}
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out middle.key
sign middle root /CN=middle 'basicConstraints=critical,CA:true'
openssl genrsa 2048 | openssl pkey -traditional -out controller.key
sign controller middle /CN=node 'subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth'
openssl ecparam -name prime256v1 -genkey -out admin.key
sign admin middle /O=staff/O=holdfast:admins/CN=admin extendedKeyUsage=clientAuth
cat middle.crt >> controller.crt
cat middle.crt >> admin.crt
{ echo "$holdfast_ca"; cat root.crt; } > ca.crt
"#;

#[tokio::test]
async fn certificates_from_openssl_work() -> Result<()> {
    if Command::new("openssl").arg("version").output().is_err() {
        return e2e::tool::skip_without_program("openssl is not installed");
    }
    let settings = ["tls.client=mutual", "tls.peer_names=[\"node\"]"];
    let cluster = secure::prepare(Cluster::empty(None)?, &settings)?;
    let dir = cluster.tls_dir();
    let shell = |script: &str| {
        let output = Command::new("sh")
            .args(["-c", script])
            .current_dir(&dir)
            .stdin(Stdio::null())
            .output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    };
    shell(OPENSSL_CA)?;
    let cluster = cluster.bootstrap(2, 1).await?;
    let anonymous = cluster.anonymous().cli(&cluster, 0)?;
    anonymous.check("status --timeout 2s", 1, &["requires a client certificate"])?;

    let request = "printf 'GET /version HTTP/1.1\\r\\nHost: a\\r\\nConnection: close\\r\\n\\r\\n'";
    let flags = "-quiet -tls1_2 -verify_return_error -CAfile root.crt -cert admin.crt -key admin.key";
    let address = &cluster.nodes[0].client;
    let response = shell(&format!(
        "{request} | openssl s_client {flags} -cert_chain middle.crt -connect {address}"
    ))?;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    let shown = anonymous.json(&format!("tls show {}", dir.join("admin.crt").display()))?;
    let serial = shown["certificates"][0]["serial"].as_str().context("no serial")?;
    assert_eq!(
        shell("openssl x509 -in admin.crt -noout -serial")?.to_lowercase(),
        format!("serial={serial}\n")
    );
    Ok(())
}
