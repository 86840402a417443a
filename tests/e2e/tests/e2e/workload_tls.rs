//! Certificates of instances, from their issue to their renewal. The suite `encryption` has the databases that use them.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{secure, until};
use holdfast_client::ServiceName;
use holdfast_tls::{Connector, Identity, SniAcceptor};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A service whose start and whose `reconfigure` hook copy the certificate to files in `dir`.
fn service(dir: &Path, tls: &str) -> String {
    let copy = |to: &str| {
        format!(
            "cp -f ${{HOLDFAST_TLS_IDENTITY:-/dev/null}} {}/{to}",
            dir.display()
        )
    };
    let (started, reloaded) = (copy("started"), copy("reloaded"));
    format!(
        "name = 'db'\n[components.db]\n{tls}\nports.db = 0\nupdate.bake = '100ms'\ntraffic.drain = '0s'\n\
         command = '{started}; exec sleep 600'\nhooks.reconfigure = '{reloaded}'\n"
    )
}

/// Whether a client that trusts `ca` accepts the certificate in a file for `name`.
async fn verifies(file: &Path, ca: &str, name: &str) -> Result<bool> {
    let identity = Identity::parse(&std::fs::read(file)?)?;
    let acceptor = SniAcceptor::new(move |_| Some(identity.clone()), &[]);
    let connector = Connector::new(ca, name)?;
    let (near, far) = tokio::io::duplex(1 << 16);
    Ok(tokio::join!(connector.connect(near), acceptor.accept(far))
        .0
        .is_ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_gets_a_certificate_that_renews_and_no_rollback_takes_away() -> Result<()> {
    let cluster = secure::start(1, &["tls.lifetime_ms=30000"]).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    let admin = cluster.admin().client(&cluster)?;
    let _agent = cluster.agent("host-1", "a")?;
    let (dir, name) = (cluster.dir.path(), ServiceName::new("default", "db"));
    for tls in ["", "tls = 'redis'"] {
        cli.write("db.toml", &service(dir, tls))?;
        cli.check("service ca db", 1, &[])?;
        cli.check("service apply db.toml --wait", 0, &[])?;
    }
    let before = admin.service(&name).await?;
    let change = admin
        .watch_endpoints(&name)
        .await?
        .next()
        .await?
        .context("no endpoints")?;
    let endpoint = change.endpoints.first().context("no endpoint")?;
    assert_eq!((&*endpoint.tls, &endpoint.tls_ca), ("redis", &before.tls_ca));
    cli.check_output("service ca db", &before.tls_ca.lines().collect::<Vec<_>>())?;

    let first = std::fs::read(dir.join("started"))?;
    let renewed = dir.join("reloaded");
    until("the certificate is renewed", TIMEOUT, || async {
        ensure!(std::fs::read(&renewed)? != first, "it is the first");
        Ok(verifies(&renewed, &endpoint.tls_ca, &endpoint.tls_name)
            .await?
            .then_some(()))
    })
    .await?;
    assert!(!verifies(&renewed, &endpoint.tls_ca, "other.default.holdfast").await?);
    let after = admin.service(&name).await?;
    assert_eq!(after.versions.len(), before.versions.len());
    assert_eq!(after.instances[0].incarnation, before.instances[0].incarnation);

    cli.check("service rollback db --to 1", 1, &["without TLS"])?;
    cli.write("db.toml", &service(dir, ""))?;
    cli.check("service apply db.toml", 1, &["runs with TLS"])?;

    // The CA's key is out of every request's reach.
    assert!(admin.secrets("default").await?.is_empty());
    assert!(admin.delete_secret("default", "tls:authority").await.is_err());
    let mut spec = after.spec.context("no spec")?;
    let launch = spec.components[0]
        .spec
        .as_mut()
        .and_then(|spec| spec.launch.as_mut());
    launch
        .context("no launch")?
        .secrets
        .push(holdfast_client::v1::SecretRef {
            variable: "KEY".to_owned(),
            name: "tls:authority".to_owned(),
            ..Default::default()
        });
    let request = holdfast_client::v1::ApplyServiceRequest {
        name: "db".to_owned(),
        spec: Some(spec),
        ..Default::default()
    };
    let refused = admin
        .apply_service(request)
        .await
        .err()
        .context("it was accepted")?;
    assert!(refused.message.contains("secrets.KEY"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_tenant_inherits_the_listen_address_of_another() -> Result<()> {
    let cluster = secure::start(1, &[]).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    let admin = cluster.admin().client(&cluster)?;
    cli.check("namespace create other", 0, &[])?;
    let tenant = cluster
        .user_with_role("tenant", "admin", "other")
        .await?
        .cli(&cluster, 0)?;
    let file = "name = 'db'\ncommand = 'true'\nports.db = 0\nlisteners = [{ tcp = '127.0.0.1:6379' }]";
    let contested = async |expected: &[&str]| {
        let has_routes = || async {
            let routes = admin.routes(0).await?.routes;
            let waiting = routes
                .iter()
                .filter(|route| !route.contested_addresses.is_empty());
            let waiting: Vec<&str> = waiting.map(|route| route.namespace.as_str()).collect();
            Ok((waiting == expected).then_some(()))
        };
        until("the address has its owner", TIMEOUT, has_routes).await
    };
    cli.write("db.toml", file)?;
    // A tenant may not list the hosts, against which an anti-affinity is checked.
    tenant.write("db.toml", &format!("{file}\nplacement.anti_affinity = 'host'"))?;
    cli.check("service apply db.toml", 0, &[])?;
    tenant.check("service apply db.toml -n other", 0, &[])?;
    contested(&["other"]).await?;
    cli.check("service delete db --yes --wait", 0, &[])?;
    tenant.check("service apply db.toml -n other --force", 0, &[])?;
    cli.check("service apply db.toml -n other", 0, &[])?;
    tenant.check_output(
        "service describe other/db",
        &["was an address of another namespace"],
    )?;
    contested(&["other"]).await?;
    cli.check("service apply db.toml -n other --force", 0, &[])?;
    contested(&[]).await
}
