//! Tests of what failing probes report and leave behind.

use env::Env;
use proto::v1::ProcessState::ProcessRunning;
use proto::v1::probe::Ask as ProbeAction;
use proto::v1::{ExecAsk as ExecProbe, HttpAsk as HttpProbe, HttpOptions, Order, Probe};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::host::{TestHost, order, with_launch};
use crate::processes::{DAEMONIZE, wait_for_exit};

/// An instance whose probe runs once during a test.
fn probed(instance: u64, timeout_ms: u64, action: ProbeAction) -> Order {
    let mut order = order(instance, 1, "exec sleep 60");
    order.launch.as_mut().expect("has a launch spec").probe = Some(Probe {
        ask: Some(action),
        period_ms: 60_000,
        timeout_ms,
        ..Probe::default()
    });
    order
}

fn script(script: &str) -> ProbeAction {
    ProbeAction::Exec(ExecProbe {
        command: ["sh", "-c", script].map(str::to_owned).into(),
    })
}

async fn reason(host: &TestHost, instance: u64) -> String {
    host.wait_until("the probe gives a reason", |all| {
        let status = all.iter().find(|status| status.instance == instance)?;
        (!status.text.is_empty()).then(|| status.text.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_probe_reports_its_output_and_leaves_no_process() {
    let host = TestHost::start().await;
    // The probe repeats, in case a run times out before it has started both processes.
    let hang =
        format!("[ -s child ] && exec sleep 60; rm -f daemon; {DAEMONIZE}; sleep 60 & echo $! > child; wait");
    let hanging = with_launch(probed(2, 2000, script(&hang)), |launch| {
        launch.probe.as_mut().expect("has a probe").period_ms = 5000
    });
    let orders = vec![
        probed(1, 20_000, script("echo no; echo database >&2; exit 3")),
        hanging,
        probed(3, 20_000, script("sleep 60 & echo $! > child")),
        probed(4, 20_000, ProbeAction::Tcp(String::new())),
    ];
    host.assign(1, orders);
    assert_eq!(reason(&host, 1).await, "exit status: 3: no database");
    assert_eq!(reason(&host, 2).await, "timed out after 2s");
    host.wait(3, (1, ProcessRunning, true)).await;
    assert!(reason(&host, 4).await.starts_with("cannot connect to 127.0.0.1:"));
    for (instance, file) in [(2, "child"), (2, "daemon"), (3, "child")] {
        wait_for_exit(&host.read(instance, file).await).await;
    }
    host.assign(2, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn http_probe_reads_the_body_and_reports_the_status() {
    let host = TestHost::start().await;
    let http = HttpProbe {
        port: String::new(),
        path: "/health".into(),
    };
    let mut order = probed(1, 20_000, ProbeAction::Http(http));
    let launch = order.launch.as_mut().expect("has a launch spec");
    launch.probe.as_mut().expect("has a probe").period_ms = 100;
    host.assign(1, vec![order]);
    let address = &host.wait(1, (1, ProcessRunning, false)).await.addresses["http"];
    let mut listener = Env::production()
        .net
        .listen(address)
        .await
        .expect("the port is free");
    for (status, body) in [
        ("200 OK", "x".repeat(1 << 20)),
        ("503 Service Unavailable", "loading\n".to_owned()),
    ] {
        let mut connection = listener.accept().await.expect("a probe");
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            request.push(connection.read_u8().await.expect("a request").into());
        }
        let response = format!(
            "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        connection
            .write_all(response.as_bytes())
            .await
            .expect("the probe reads the body");
        connection
            .read_to_end(&mut Vec::new())
            .await
            .expect("the connection is not reset");
        host.wait(1, (1, ProcessRunning, status == "200 OK")).await;
    }
    assert_eq!(
        reason(&host, 1).await,
        "GET /health: HTTP status 503 Service Unavailable: loading"
    );
    host.assign(2, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn http_probe_sends_its_headers_and_body() {
    let host = TestHost::start().await;
    let http = HttpProbe {
        port: String::new(),
        path: "/generate".into(),
    };
    let mut order = probed(1, 20_000, ProbeAction::Http(http));
    let launch = order.launch.as_mut().expect("has a launch spec");
    launch.environment.insert("TOKEN".into(), "a `b`".into());
    let probe = launch.probe.as_mut().expect("has a probe");
    probe.period_ms = 100;
    let headers = [("Authorization", "Bearer ${TOKEN}"), ("Host", "model")];
    probe.http_options = Some(HttpOptions {
        method: String::new(),
        headers: headers.map(|(name, value)| (name.into(), value.into())).into(),
        body: "{\"n\": \"$PORT\"}".into(),
    });
    host.assign(1, vec![order]);
    let address = &host.wait(1, (1, ProcessRunning, false)).await.addresses["http"];
    let mut listener = Env::production()
        .net
        .listen(address)
        .await
        .expect("the port is free");
    let mut connection = listener.accept().await.expect("a probe");
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n{\"n\": \"$PORT\"}") {
        request.push(connection.read_u8().await.expect("a request").into());
    }
    assert!(
        request.starts_with("POST /generate HTTP/1.1\r\nhost: model\r\n"),
        "{request}"
    );
    assert!(
        request.contains("\r\nauthorization: Bearer a `b`\r\n"),
        "{request}"
    );
    host.assign(2, vec![]);
    host.wait_empty().await;
}
