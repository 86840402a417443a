//! One controller's wrong wall clock is reported, and leaves nothing behind once it is corrected.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{Cluster, native, secure, until};
use holdfast_client::{NodeId, PartitionId, v1};
use holdfast_tls::Certificate;
use pki::{Authority, Key, Kind, ProvenKey, Subject, Validity};

const TIMEOUT: Duration = Duration::from_secs(90);
const DAY_SECONDS: u64 = 86_400;
const LIFETIME: Duration = Duration::from_secs(30 * DAY_SECONDS);

/// Restarts a controller with a clock that is some days ahead.
fn restart(cluster: &mut Cluster, position: usize, days_ahead: u64) -> Result<()> {
    let library = cluster.dir.path().join("clock.so");
    if !library.exists() {
        let source = library.with_extension("c");
        fs::write(&source, include_str!("clocks/ahead.c"))?;
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source]);
        ensure!(compiler.status()?.success(), "cannot compile the clock");
    }
    cluster.kill(position)?;
    cluster.nodes[position].env_vars = vec![
        ("LD_PRELOAD", library.display().to_string()),
        ("SECONDS_AHEAD", (days_ahead * DAY_SECONDS).to_string()),
    ];
    cluster.start_node(position)
}

/// A controller's certificate for an existing key, as a controller whose clock is some days ahead issues it.
fn certify(cluster: &Cluster, days_ahead: u64) -> Result<v1::RenewCertificateRequest> {
    let key = Key::from_pem(&fs::read_to_string(cluster.tls_dir().join("controller.key"))?)?;
    let signing_request = key.request()?;
    let subject = Subject {
        kind: Kind::Controller,
        name: "controller",
        hosts: &["127.0.0.1"],
        groups: &[],
    };
    let mut validity = Validity::from_now(LIFETIME);
    validity.not_before_ms += days_ahead * DAY_SECONDS * 1000;
    validity.not_after_ms += days_ahead * DAY_SECONDS * 1000;
    let certificate = Authority::load(&cluster.tls_dir())?.certify(
        subject,
        &ProvenKey::from_request(&signing_request)?,
        holdfast_tls::serial_number(1, 1),
        validity,
    )?;
    Ok(v1::RenewCertificateRequest {
        certificate,
        signing_request,
    })
}

/// Starts controllers that have the issuing key, and share a certificate that lasts 30 days.
async fn start(nodes: u16) -> Result<Cluster> {
    let mut cluster = secure::prepare(Cluster::empty(None)?, &[])?;
    let dir = cluster.tls_dir();
    fs::write(dir.join("controller.crt"), certify(&cluster, 0)?.certificate)?;
    let setting = format!("tls.ca_key={}", dir.join("ca.key").display());
    cluster.settings.push(setting);
    cluster.bootstrap(nodes, 1).await
}

fn serial(cluster: &Cluster) -> Result<String> {
    let mut chain = Certificate::read_all(&cluster.tls_dir().join("controller.crt"))?;
    Ok(chain.swap_remove(0).serial)
}

async fn wait_status(cluster: &Cluster, position: usize, holds: impl Fn(&[String]) -> bool) -> Result<()> {
    until("the status is as expected", TIMEOUT, || async {
        let status = cluster.admin().client_at(cluster, position)?.status().await?;
        ensure!(holds(&status.problems), "{:?}", status.problems);
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_clock_is_reported_and_changes_no_credential() -> Result<()> {
    let mut cluster = start(3).await?;
    let before = serial(&cluster)?;
    let admin = cluster.admin().client_at(&cluster, 0)?;
    let token = |name: &str| v1::CreateTokenRequest {
        name: name.to_owned(),
        role: "admin".to_owned(),
        ttl_ms: DAY_SECONDS * 1000,
        ..Default::default()
    };
    admin.create_token(token("old")).await?;

    restart(&mut cluster, 2, 25)?;
    let expected = ["node 3: its clock is 25 days ahead of the majority's; synchronize it"];
    for position in [0, 2] {
        wait_status(&cluster, position, |problems| problems == expected).await?;
    }
    let wrong = cluster.admin().client_at(&cluster, 2)?;
    let issued = wrong.renew_certificate(certify(&cluster, 0)?).await?;
    assert_eq!(issued.certificate, "");
    wrong.create_token(token("new")).await?;
    let tokens = wrong.access_policy().await?.tokens;
    assert!(tokens.iter().any(|token| token.name == "old"));
    let expiries = tokens.iter().map(|token| token.expires_wall_ms);
    assert!(expiries.clone().max() < expiries.min().map(|ms| ms + DAY_SECONDS * 1000));
    // A certificate that is not valid yet can be exchanged.
    let issued = wrong.renew_certificate(certify(&cluster, 25)?).await?;
    assert_ne!(issued.certificate, "");

    restart(&mut cluster, 2, 0)?;
    wait_status(&cluster, 2, <[String]>::is_empty).await?;
    assert_eq!(serial(&cluster)?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_controller_serves_once_its_clock_is_corrected() -> Result<()> {
    let mut cluster = start(1).await?;
    let before = serial(&cluster)?;
    restart(&mut cluster, 0, 25)?;
    wait_status(&cluster, 0, |_| true).await?;
    assert_eq!(serial(&cluster)?, before);

    // It cannot tell this from an outage that has outlasted its certificate.
    restart(&mut cluster, 0, 100)?;
    wait_status(&cluster, 0, |_| true).await?;
    restart(&mut cluster, 0, 0)?;
    wait_status(&cluster, 0, <[String]>::is_empty).await?;

    cluster.kill(0)?;
    let future = certify(&cluster, 25)?.certificate;
    fs::write(cluster.tls_dir().join("controller.crt"), future)?;
    cluster.start_node(0)?;
    wait_status(&cluster, 0, <[String]>::is_empty).await
}

/// The controller takes its clock for an outage that has outlasted the certificate, so it must renew.
#[tokio::test(flavor = "multi_thread")]
async fn clock_past_the_expiry_leaves_an_ordinary_certificate_once_it_is_corrected() -> Result<()> {
    let mut cluster = start(3).await?;
    let before = serial(&cluster)?;
    restart(&mut cluster, 2, 400)?;
    until("the certificate is renewed", TIMEOUT, || async {
        Ok((serial(&cluster)? != before).then_some(()))
    })
    .await?;
    restart(&mut cluster, 2, 0)?;
    wait_status(&cluster, 2, <[String]>::is_empty).await?;
    until("the certificate has the usual lifetime", TIMEOUT, || async {
        let current = Certificate::read_all(&cluster.tls_dir().join("controller.crt"))?.swap_remove(0);
        Ok((u128::from(current.lifetime_ms()) < 2 * LIFETIME.as_millis()).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn meta_leader_with_a_wrong_clock_keeps_to_the_snapshot_schedule() -> Result<()> {
    // The coordinator looks at the schedule every 10 s.
    const WATCHED_MS: u64 = 22_000;
    let mut cluster = Cluster::start(3, 1).await?;
    restart(&mut cluster, 2, 25)?;
    wait_status(&cluster, 2, |problems| {
        problems.iter().all(|problem| problem.contains("its clock"))
    })
    .await?;
    let api = native::client(&cluster)?;
    cluster.holdfast(0, &["snapshot", "schedule", "--interval", "1h"])?;
    cluster.holdfast(0, &["snapshot", "create", "--wait"])?;
    let before = api.snapshot_jobs(true).await?.len();
    let end_ms = api.status().await?.time_ms + WATCHED_MS;
    until("the schedule has been evaluated twice", TIMEOUT, || async {
        // The balancer may move the leadership away again.
        native::transfer_leader(&api, PartitionId::META, NodeId(3)).await?;
        Ok((api.status().await?.time_ms > end_ms).then_some(()))
    })
    .await?;
    assert!(api.snapshot_jobs(true).await?.len() <= before + 1);
    Ok(())
}
