//! Stock etcd clients reach their own namespace, and only that, by its certificate or by its port.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::cluster::free_base_port;
use e2e::raw::RawClient;
use e2e::secure::{self, Identity};
use e2e::{Cluster, etcd, http, retry, until};
use etcd_client::proto::{PbRangeRequest, PbRangeResponse};
use holdfast_tls::TlsFiles;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The output of `namespace credentials`.
struct Tenant(Value);

impl Tenant {
    fn issue(cli: &Cli, namespace: &str, dir: &str) -> Result<Tenant> {
        cli.json(&format!("namespace credentials {namespace} --dir {dir}"))
            .map(Tenant)
    }

    fn text(&self, field: &str) -> &str {
        self.0[field].as_str().unwrap_or_default()
    }

    fn identity(&self) -> Identity {
        let [ca, cert, key] = ["ca", "cert", "key"].map(|field| Some(self.text(field).into()));
        Identity {
            tls: Some(TlsFiles { ca, cert, key }),
            token_file: None,
        }
    }

    /// Returns whether the command succeeds, and all that it prints.
    fn etcdctl(&self, line: &str) -> Result<(bool, String)> {
        let endpoint = self.0["endpoints"][0].as_str().context("no endpoint")?;
        let output = Command::new("etcdctl")
            .args([
                "--endpoints",
                &format!("https://{endpoint}"),
                "--command-timeout",
                "60s",
            ])
            .args([
                "--cacert",
                self.text("ca"),
                "--cert",
                self.text("cert"),
                "--key",
                self.text("key"),
            ])
            .args(line.split(' '))
            .output()?;
        let printed = [output.stdout, output.stderr].concat();
        Ok((output.status.success(), String::from_utf8(printed)?))
    }

    fn check(&self, line: &str, succeeds: bool, part: &str) -> Result<()> {
        let (succeeded, printed) = self.etcdctl(line)?;
        ensure!(
            succeeded == succeeds && printed.contains(part),
            "{line}: {printed}"
        );
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_selects_its_namespace_and_allows_nothing_else() -> Result<()> {
    let mut cluster = secure::prepare(Cluster::empty(None)?, &[])?;
    let setting = format!("tls.ca_key={}", cluster.tls_dir().join("ca.key").display());
    cluster.settings.push(setting);
    let cluster = cluster.bootstrap(1, 1).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    cli.check("namespace credentials a --dir a", 1, &["does not exist"])?;
    cli.check("namespace create a", 0, &[])?;
    cli.check("namespace create b", 0, &[])?;
    let (a, b) = (Tenant::issue(&cli, "a", "a")?, Tenant::issue(&cli, "b", "b")?);
    cli.check("namespace credentials b --dir a", 1, &["another --dir"])?;
    a.check("put owner ann", true, "OK")?;
    b.check("put owner bob", true, "OK")?;
    a.check("get owner", true, "ann")?;
    a.check("compact 2", true, "compacted")?;
    a.check("endpoint health", true, "is healthy")?;
    a.check("user add root:secret", false, "permission denied")?;

    for other in ["b", "default", "missing"] {
        let mut client = a.identity().etcd(&cluster, 0, other).await?;
        let denied = client.get("owner", None).await.err().context(other)?;
        ensure!(denied.to_string().contains("permission denied"), "{denied}");
    }
    let own = a.identity().cli(&cluster, 0)?;
    for line in ["status", "secret list -n a", "namespace credentials a --dir more"] {
        own.check(line, 1, &["permission denied"])?;
    }
    let metrics = |identity: &Identity| {
        let TlsFiles { ca, cert, key } = identity.tls.clone().unwrap_or_default();
        let mut curl = Command::new("curl");
        curl.args([
            "--noproxy",
            "*",
            "-fs",
            &format!("https://{}/metrics", cluster.nodes[0].client),
        ]);
        for (flag, path) in [("--cacert", ca), ("--cert", cert), ("--key", key)] {
            curl.arg(flag).args(path);
        }
        anyhow::Ok(curl.output()?.status.success())
    };
    ensure!(metrics(cluster.admin())? && !metrics(&a.identity())?);

    let mut root = cluster.admin().etcd(&cluster, 0, "a").await?;
    root.user_add("hidden-user", "secret", None).await?;
    let file = cluster.tls_dir().join("a.db");
    a.check(&format!("snapshot save {}", file.display()), true, "saved")?;
    ensure!(!String::from_utf8_lossy(&std::fs::read(&file)?).contains("hidden-user"));
    cli.check(&format!("restore --from {} --as copy", file.display()), 0, &[])?;
    Tenant::issue(&cli, "copy", "copy")?.check("get owner", true, "ann")?;

    let second = Tenant::issue(&cli, "a", "second")?;
    let running = second.identity().etcd(&cluster, 0, "a").await?;
    cli.check(&format!("auth revoke serial:{}", a.text("serial")), 0, &[])?;
    ensure!(!a.etcdctl("get owner")?.0);
    second.check("get owner", true, "ann")?;
    Tenant::issue(&cli, "a", "second")?.check("get owner", true, "ann")?;
    cli.check(&format!("auth revoke serial:{}", second.text("serial")), 0, &[])?;
    until(
        "a running client has reconnected with its renewed files",
        TIMEOUT,
        || async { Ok(Some(running.clone().get("owner", None).await?)) },
    )
    .await?;

    cli.check("namespace delete b --yes", 0, &[])?;
    b.check("put owner bob", false, "namespace 'b' does not exist")?;
    cli.check("namespace create b", 0, &[])?;
    b.check("put owner bob", false, "has been deleted")?;
    let mut default = cluster.admin().etcd(&cluster, 0, "default").await?;
    ensure!(default.get("owner", None).await?.kvs().is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn port_selects_its_namespace_and_members_lead_back_to_it() -> Result<()> {
    let cluster = Cluster::start(3, 1).await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.check("namespace create a", 0, &[])?;
    cli.check("namespace create b", 0, &[])?;
    cli.check("namespace credentials a --dir a", 1, &["--client-port"])?;
    let port = free_base_port()?;
    let addresses = [0, 10, 20].map(|shift| format!("127.0.0.1:{}", port + shift));
    let occupied = std::net::TcpListener::bind(&addresses[2])?;
    cli.check(
        &format!("namespace set a --client-port {port}"),
        0,
        &[&addresses[2]],
    )?;
    cli.check(
        &format!("namespace set b --client-port {}", port + 10),
        1,
        &["namespace a already uses"],
    )?;
    until("status names the port that is taken", TIMEOUT, || async {
        let status = String::from_utf8(cli.command("status")?.output()?.stdout)?;
        Ok(status
            .contains(&format!("cannot listen on {}", addresses[2]))
            .then_some(()))
    })
    .await?;
    drop(occupied);
    for address in &addresses {
        until("the port is open", TIMEOUT, || async {
            Ok((http::get(address, "/health")?.0 == 200).then_some(()))
        })
        .await?;
    }

    let mut tenant = etcd::connect(&addresses[0]).await?;
    retry(async || tenant.put("owner", "ann", None).await).await?;
    let members = tenant.member_list().await?;
    ensure!(members.members().len() == 3);
    for url in members.members().iter().flat_map(|member| member.client_urls()) {
        let mut client = etcd::connect(url.trim_start_matches("http://")).await?;
        ensure!(
            retry(async || client.get("owner", None).await).await?.count() == 1,
            "{url}"
        );
    }
    Cli::new(&addresses[0])?.check("namespace list", 1, &[])?;
    let mut raw = RawClient::connect(&addresses[0]).await?;
    let request = PbRangeRequest {
        key: "owner".into(),
        ..Default::default()
    };
    let other: Result<PbRangeResponse, _> = raw.call_in(Some("b"), "/etcdserverpb.KV/Range", request).await;
    ensure!(other.is_err_and(|status| status.code() == tonic::Code::PermissionDenied));
    let mut default = cluster.retrying_client(0).await?;
    ensure!(default.get("owner", None).await?.count() == 0);

    cli.check("namespace set a --quota 1KiB", 0, &[&addresses[0]])?;
    ensure!(
        retry(async || tenant.put("large", [0; 2000], None).await)
            .await
            .is_err()
    );
    let page = |node: usize| http::get(&cluster.nodes[node].http, "/metrics").map(|(_, text)| text);
    let first = page(0)?;
    ensure!(first.contains("\nholdfast_namespace_request_duration_seconds_count{name=\"a\"} "));
    ensure!(first.contains("\nholdfast_namespace_rejections_total{name=\"default\"} 0\n"));
    ensure!(!first.contains("\nholdfast_namespace_rejections_total{name=\"a\"} 0\n"));
    until("its leader reports its size", TIMEOUT, || async {
        let pages = [page(0)?, page(1)?, page(2)?].concat();
        Ok(pages
            .contains("\nholdfast_namespace_size_bytes{name=\"a\"} ")
            .then_some(()))
    })
    .await?;
    cli.check("namespace delete a --yes", 0, &[])?;
    until("the port is closed", TIMEOUT, || async {
        Ok(http::get(&addresses[0], "/health").is_err().then_some(()))
    })
    .await?;
    ensure!(tenant.put("owner", "ann", None).await.is_err());
    Ok(())
}
