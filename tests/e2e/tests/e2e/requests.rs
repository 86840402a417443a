//! The load balancer's request journal: a request with an idempotency key completes even if an instance, a
//! load balancer or a controller dies, and a retry gets the recorded response.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::daemon::Daemon;
use e2e::{Cluster, http, until};
use etcd_client::GetOptions;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

struct Fixture {
    cluster: Cluster,
    _host: Daemon,
    balancers: Vec<(Daemon, String)>,
}

impl Fixture {
    /// Starts one instance behind two load balancers.
    async fn start() -> Result<Fixture> {
        Fixture::start_with("").await
    }

    /// Like `start`, with additional lines for the `traffic.journal` table.
    async fn start_with(journal: &str) -> Result<Fixture> {
        let cluster = Cluster::start(3, 4).await?;
        let host = Daemon::agent(&cluster, "host", "a")?;
        let text = include_str!("../../../../examples/services/hello.toml")
            .replace("instances = 2", "instances = 1");
        let file = cluster.dir.path().join("hello.toml");
        std::fs::write(
            &file,
            format!("{text}\n[traffic.journal]\nkeep = \"5m\"\n{journal}\n"),
        )?;
        cluster.holdfast(0, &["service", "apply", &file.display().to_string(), "--wait"])?;
        let mut balancers = Vec::new();
        for _ in 0..2 {
            let listen = format!("127.0.0.1:{}", e2e::cluster::free_base_port()?);
            balancers.push((Daemon::balancer(&cluster, "hello", &listen)?, listen));
        }
        let fixture = Fixture {
            cluster,
            _host: host,
            balancers,
        };
        for balancer in 0..2 {
            until("the load balancer responds", TIMEOUT, || async {
                Ok(fixture.get(balancer).ok())
            })
            .await?;
        }
        Ok(fixture)
    }

    fn get(&self, balancer: usize) -> Result<Value> {
        let (status, body) = http::get(&self.balancers[balancer].1, "/")?;
        ensure!(status == 200, "{status}: {body}");
        Ok(serde_json::from_str(&body)?)
    }

    /// Sends a request that takes `ms` milliseconds, with `name` as its idempotency key.
    fn spawn_request(&self, balancer: usize, name: &str, ms: u32) -> tokio::task::JoinHandle<Result<Value>> {
        let address = self.balancers[balancer].1.clone();
        let target = format!("POST /slow/{ms}");
        let name = format!("Idempotency-Key: {name}\r\nContent-Length: 0\r\n");
        tokio::task::spawn_blocking(move || {
            let (status, body) = http::request(&address, &target, &name, TIMEOUT)?;
            ensure!(status == 200, "{status}: {body}");
            Ok(serde_json::from_str(&body)?)
        })
    }

    /// Posts with an idempotency key and further header lines, and returns the status and the body.
    fn post(&self, key: &str, headers: &str) -> Result<(u16, String)> {
        let headers = format!("Idempotency-Key: {key}\r\nContent-Length: 0\r\n{headers}");
        http::request(&self.balancers[0].1, "POST /slow/0", &headers, TIMEOUT)
    }

    /// Waits until the instance has started `begun` slow requests, and returns its process id.
    async fn wait_started(&self, begun: &str) -> Result<String> {
        until("the instance has started the request", TIMEOUT, || async {
            let response = self.get(1)?;
            ensure!(response["begun"] == begun, "{response}");
            Ok(response["process"].as_str().map(str::to_owned))
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_gets_the_recorded_response() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    let first = fixture.spawn_request(0, "one", 0).await??;
    ensure!(
        fixture.spawn_request(1, "one", 0).await?? == first,
        "the retry was executed"
    );
    ensure!(
        fixture.spawn_request(0, "two", 0).await?? != first,
        "a request with a new key was not executed"
    );
    let other = fixture.spawn_request(0, "one", 1).await?;
    ensure!(
        other
            .as_ref()
            .is_err_and(|error| error.to_string().starts_with("422")),
        "{other:?}"
    );
    // Concurrent requests with the same key share one execution.
    let both = [
        fixture.spawn_request(0, "three", 500),
        fixture.spawn_request(1, "three", 500),
    ];
    let [one, other] = both;
    ensure!(one.await?? == other.await??, "both duplicates were executed");
    // The recorded response survives the death of a controller.
    fixture.cluster.kill(0)?;
    // The load balancer rejects requests while it cannot reach the journal.
    let replayed = until("the journal is available", TIMEOUT, || async {
        fixture.spawn_request(1, "one", 0).await?.map(Some)
    })
    .await?;
    ensure!(replayed == first, "the response was lost");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn response_is_replayed_only_to_its_caller() -> Result<()> {
    let fixture = Fixture::start().await?;
    for (header, status_of_others) in [("Authorization", 200), ("Cookie", 200), ("X-Pass", 422)] {
        let ann = format!("{header}: u=ann\r\n");
        let own = fixture.post(header, &ann)?;
        assert_eq!(own.0, 200);
        for other in [format!("{header}: u=bob\r\n"), String::new()] {
            let (status, body) = fixture.post(header, &other)?;
            assert_eq!(status, status_of_others, "{header}: {body}");
            assert_ne!(body, own.1, "{header}");
        }
        assert_eq!(fixture.post(header, &format!("{ann}X-Request-Id: 2\r\n"))?, own);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_of_format_15_finishes_and_does_not_run_again() -> Result<()> {
    let fixture = Fixture::start().await?;
    assert_eq!(fixture.post("creates-the-namespace", "")?.0, 200);
    let options = holdfast_client::Options::default();
    let mut kv =
        holdfast_client::connect_kv(fixture.cluster.endpoints(), "requests.7.default.hello", options).await?;
    // `POST /slow/0` with the headers `host`, `idempotency-key` and `cookie`.
    let request = b"\x0a\x04POST\x12\x07/slow/0\x1a\x11\x0a\x04host\x12\x09127.0.0.1\
        \x1a\x16\x0a\x0fidempotency-key\x12\x03old\x1a\x0d\x0a\x06cookie\x12\x03ann";
    kv.put("open/old", request.to_vec(), None).await?;
    let mut done = until("the request is complete", TIMEOUT, || async {
        let found = kv.clone().get("done/old", None).await?;
        Ok(found.kvs().first().map(|done| done.value().to_vec()))
    })
    .await?;
    let (status, body) = fixture.post("old", "Cookie: ann\r\n")?;
    assert_eq!(status, 200, "{body}");
    assert!(
        String::from_utf8_lossy(&done).contains(&body),
        "the retry was executed"
    );
    assert_eq!(fixture.post("old", "Cookie: bob\r\n")?.0, 422);

    // A response of format 15 lacks the last field, a digest of 32 bytes.
    done.truncate(done.len() - 34);
    kv.put("done/old", done, None).await?;
    assert_eq!(fixture.post("old", "Cookie: bob\r\n")?.0, 410);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_completes_after_its_instance_dies() -> Result<()> {
    let fixture = Fixture::start().await?;
    let request = fixture.spawn_request(0, "one", 3000);
    let process = fixture.wait_started("1").await?;
    let killed = std::process::Command::new("kill")
        .args(["-9", &process])
        .status()?;
    ensure!(killed.success());
    let response = request.await??;
    ensure!(response["process"] != process.as_str(), "{response}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_completes_after_its_load_balancer_dies() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    let request = fixture.spawn_request(0, "one", 3000);
    fixture.wait_started("1").await?;
    fixture.balancers[0].0.kill()?;
    ensure!(request.await?.is_err(), "a dead load balancer responded");
    // The other load balancer completes the request although the client does not retry.
    let endpoints = fixture.cluster.endpoints();
    let options = holdfast_client::Options::default();
    let kv = holdfast_client::connect_kv(endpoints, "requests.7.default.hello", options).await?;
    until("the request is complete", TIMEOUT, || async {
        let found = kv
            .clone()
            .get("done/", Some(GetOptions::new().with_prefix()))
            .await?;
        Ok(found.kvs().first().map(drop))
    })
    .await?;
    let before = fixture.get(1)?["answer"].clone();
    let response = fixture.spawn_request(1, "one", 3000).await??;
    let count = |response: &Value| response.as_str().and_then(|count| count.parse::<u64>().ok());
    ensure!(
        count(&response["answer"]) < count(&before),
        "the retry was executed: {response}, after {before}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn full_journal_does_not_leave_a_completed_request_open() -> Result<()> {
    let fixture = Fixture::start_with("requests = 2\nbytes = \"1KiB\"").await?;
    let request = fixture.spawn_request(0, "slow", 3000);
    fixture.wait_started("1").await?;
    let refused = (0..100).any(|name| {
        let name = format!("Idempotency-Key: {name}\r\nContent-Length: 0\r\n");
        let response = http::request(&fixture.balancers[0].1, "POST /", &name, TIMEOUT);
        response.is_ok_and(|(status, _)| status == 503)
    });
    ensure!(refused, "the journal never filled up");
    request.await??;
    let endpoints = fixture.cluster.endpoints();
    let options = holdfast_client::Options::default();
    let mut kv = holdfast_client::connect_kv(endpoints, "requests.7.default.hello", options).await?;
    let open = kv.get("open/", Some(GetOptions::new().with_prefix())).await?;
    ensure!(
        open.kvs().is_empty(),
        "the request is still open and would run again"
    );

    let written = || {
        Ok::<bool, anyhow::Error>(
            fixture
                .cluster
                .holdfast(0, &["namespaces"])?
                .contains("requests.7"),
        )
    };
    ensure!(written()?, "the journal has no namespace");
    // The journal is deleted with the service even if the last version has none.
    let file = fixture.cluster.dir.path().join("hello.toml");
    let text = std::fs::read_to_string(&file)?;
    let (without, _) = text.split_once("[traffic.journal]").context("no journal table")?;
    std::fs::write(&file, without)?;
    let file = file.display().to_string();
    fixture
        .cluster
        .holdfast(0, &["service", "apply", &file, "--wait"])?;
    fixture
        .cluster
        .holdfast(0, &["service", "delete", "hello", "--yes", "--wait"])?;
    ensure!(!written()?, "the journal outlived its service");
    Ok(())
}
