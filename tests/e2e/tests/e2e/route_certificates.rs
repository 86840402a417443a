//! The certificate of a service's host names is replaced only by one that clients would accept.

use std::time::Duration;

use anyhow::Result;
use e2e::{secure, until};
use pki::{Authority, Kind, Validity};

#[tokio::test(flavor = "multi_thread")]
async fn unusable_certificate_does_not_replace_a_working_one() -> Result<()> {
    let cluster = secure::start(1, &[]).await?;
    let cli = cluster.admin().cli(&cluster, 0)?;
    let authority = Authority::generate(Validity::from_time(0, 10 * pki::CA_LIFETIME))?;
    let now = Validity::from_now(pki::LIFETIME);
    let set = |host: &str, validity, has_key: bool, status, part: &str| {
        let issued = authority.issue(Kind::Server, "shop", &[host], &[], validity)?;
        cli.write(
            "shop.pem",
            &(issued.cert + if has_key { &issued.key } else { "" }),
        )?;
        cli.check("secret set shop-tls --file shop.pem", status, &[part])
    };
    set("shop.example.test", now, true, 0, "")?;
    let file = r#"name = "shop"
command = ["sleep", "60"]
ports.http = 0
traffic = { host_names = ["shop.example.test"], certificate = "shop-tls" }
"#;
    cli.check("namespace host-names default --allow shop.example.test", 0, &[])?;
    cli.write("shop.toml", file)?;
    cli.check("service apply shop.toml", 0, &[])?;
    let client = cluster.admin().client(&cluster)?;
    until("the service has its route", Duration::from_secs(60), || async {
        let routes = client.routes(0).await?.routes;
        Ok(routes
            .iter()
            .any(|route| route.certificate == "shop-tls")
            .then_some(()))
    })
    .await?;

    let past = Validity::from_time(now.not_before_ms - 7_200_000, Duration::from_secs(60));
    let future = Validity::from_time(now.not_after_ms, pki::LIFETIME);
    set("shop.example.test", past, true, 1, "has expired")?;
    set("shop.example.test", future, true, 1, "not valid yet")?;
    set("shop.example.test", now, false, 1, "keeps its value")?;
    set("shpo.example.test", now, true, 1, "is not for shop.example.test")?;
    set("*.example.test", now, true, 0, "version 2")?;
    Ok(())
}
