//! Tests of how one agent carries out its assignments.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use env::Env;
use proto::v1::ProcessState::{
    ProcessEnded, ProcessNotStarted, ProcessRefused, ProcessRunning, ProcessStopped,
};
use proto::v1::probe::Ask as ProbeAction;
use proto::v1::to_host::What;
use proto::v1::{ExecAsk as ExecProbe, HostForget, HttpAsk as HttpProbe, Order, Probe};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::host::{SPACE, TestHost, order};

const SCRIPT: &str = "echo $HOLDFAST_SERVICE $HOLDFAST_ORDINAL $PORT >> said; exec sleep 60";

fn stopped(order: Order) -> Order {
    Order { runs: false, ..order }
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_starts_stops_restarts_and_is_removed() {
    let host = TestHost::start().await;
    host.assign(1, vec![order(1, 1, SCRIPT), order(2, 1, SCRIPT)]);
    let status = host.wait(1, (1, ProcessRunning, true)).await;
    host.wait(2, (1, ProcessRunning, true)).await;
    let hello = host
        .controller
        .state
        .lock()
        .expect("not poisoned")
        .hello
        .clone()
        .expect("the agent sends a hello");
    assert_eq!(
        (hello.name.as_str(), hello.labels["zone"].as_str()),
        ("here", "a")
    );
    assert!(
        hello.uid != 0 && hello.cpu_milli != 0 && hello.memory_bytes != 0,
        "{hello:?}"
    );
    assert_eq!((hello.protocol, hello.drivers), (5, vec!["exec".to_owned()]));
    host.wait_for_state("heartbeats arrive", |state| (state.heartbeats >= 2).then_some(()))
        .await;
    let port = status.addresses["http"]
        .strip_prefix("127.0.0.1:")
        .expect("this host")
        .to_owned();
    assert_eq!(host.read(1, "said").await, format!("web 1 {port}\n"));

    host.assign(2, vec![stopped(order(1, 1, SCRIPT)), order(2, 1, SCRIPT)]);
    host.wait(1, (1, ProcessStopped, false)).await;
    host.assign(3, vec![order(1, 2, SCRIPT), order(2, 1, SCRIPT)]);
    let status = host.wait(1, (2, ProcessRunning, true)).await;
    assert!(status.addresses["http"].ends_with(&port), "it keeps its port");
    assert_eq!(
        host.read_lines(1, "said", 2).await.lines().count(),
        2,
        "it keeps its data, and was started twice"
    );

    host.assign(4, vec![order(2, 1, SCRIPT)]);
    host.wait_until_removed(1).await;
    assert!(host.work_dir(1).join("said").exists(), "its data is retained");
    assert_eq!(
        host.read(2, "said").await.lines().count(),
        1,
        "the other instance is unaffected"
    );
    host.controller
        .send(SPACE, What::Forget(HostForget { spaces: vec![SPACE] }));
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_is_reported_without_waiting_for_a_poll() {
    let mut host = TestHost::start().await;
    // The background process is killed by one poll, and found gone by a later one.
    let script = "sleep 60 & until [ -e end ]; do sleep 0.05; done";
    host.assign(1, vec![order(1, 1, script)]);
    host.wait(1, (1, ProcessRunning, true)).await;
    host.stop_agent().await;
    host.config.poll_interval = std::time::Duration::from_secs(3600);
    host.start_agent();
    host.wait(1, (1, ProcessRunning, true)).await;
    std::fs::write(host.work_dir(1).join("end"), "").unwrap();
    host.wait(1, (1, ProcessEnded, false)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_is_reported_and_instance_is_not_restarted() {
    let host = TestHost::start().await;
    let missing = {
        let mut order = order(2, 1, "");
        order.launch.as_mut().expect("has a launch spec").command = vec!["/no/such/program".into()];
        order
    };
    let other = {
        let mut order = order(3, 1, SCRIPT);
        order.launch.as_mut().expect("has a launch spec").driver = "whales".into();
        order
    };
    host.assign(
        1,
        vec![
            order(1, 1, "echo >> said; echo the disk is full >&2; exit 3"),
            missing,
            other,
        ],
    );
    let status = host.wait(1, (1, ProcessEnded, false)).await;
    assert!(
        status.text.contains('3') && status.text.contains("the disk is full"),
        "{}",
        status.text
    );
    let status = host.wait(2, (1, ProcessNotStarted, false)).await;
    assert!(status.text.contains("/no/such/program"), "{}", status.text);
    let status = host.wait(3, (1, ProcessNotStarted, false)).await;
    assert!(status.text.contains("whales"), "{}", status.text);
    // Repeating the assignment must not relaunch it, even after the rest of the message has been carried out.
    host.assign(2, vec![order(1, 1, "echo >> said"), order(4, 1, SCRIPT)]);
    host.wait(4, (1, ProcessRunning, true)).await;
    host.wait(1, (1, ProcessEnded, false)).await;
    assert_eq!(host.read(1, "said").await, "\n", "it was started again");
    host.assign(3, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn launch_beyond_capacity_is_rejected() {
    let mut host = TestHost::start().await;
    host.stop_agent().await;
    host.config.cpu_milli = 1000;
    host.start_agent();
    let half = |instance, incarnation| {
        let mut order = order(instance, incarnation, SCRIPT);
        order.launch.as_mut().expect("has a launch spec").cpu_milli = 500;
        order
    };
    // Controllers that schedule independently may overcommit the host.
    host.assign(1, (1..=3).map(|instance| half(instance, 1)).collect());
    host.wait(1, (1, ProcessRunning, true)).await;
    host.wait(2, (1, ProcessRunning, true)).await;
    let status = host.wait(3, (1, ProcessRefused, false)).await;
    assert_eq!(status.text, "insufficient CPU or memory on the host");
    host.assign(2, vec![half(2, 1), half(3, 2)]);
    host.wait(3, (2, ProcessRunning, true)).await;
    host.assign(3, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_agent_keeps_its_instances_and_attaches_once_it_may() {
    let host = TestHost::start().await;
    host.assign(1, vec![order(1, 1, SCRIPT)]);
    host.wait(1, (1, ProcessRunning, true)).await;
    host.controller.refuse_hosts();
    host.wait_for_state("the agent keeps trying", |state| {
        (state.refusals >= 3).then_some(())
    })
    .await;
    host.controller.discard_reports();
    host.controller.state.lock().expect("not poisoned").refuses = false;
    host.wait(1, (1, ProcessRunning, true)).await;
    assert_eq!(
        host.read(1, "said").await.lines().count(),
        1,
        "it was started again"
    );
    host.assign(2, vec![]);
    host.wait_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_leader_is_fenced() {
    let mut host = TestHost::start().await;
    let older = crate::controller::Controller::start("127.0.0.1:0", 9).await;
    older.send(SPACE, crate::host::assignments(4, vec![]));
    host.stop_agent().await;
    host.config.controllers.push(older.address.clone());
    host.start_agent();
    host.assign(5, vec![order(1, 1, SCRIPT)]);
    host.wait(1, (1, ProcessRunning, true)).await;
    // Messages arrive in order, so once the last has taken effect, the stale ones have been received.
    for generation in 1..5 {
        older.send(
            SPACE,
            crate::host::assignments(generation, vec![stopped(order(1, 1, SCRIPT))]),
        );
    }
    older.send(
        SPACE,
        crate::host::assignments(6, vec![order(1, 1, SCRIPT), order(2, 1, SCRIPT)]),
    );
    host.wait(2, (1, ProcessRunning, true)).await;
    host.wait(1, (1, ProcessRunning, true)).await;
    assert_eq!(
        host.read(1, "said").await.lines().count(),
        1,
        "a stale assignment stopped the instance"
    );
    host.assign(7, vec![]);
    host.wait_empty().await;
}

fn probed(instance: u64, action: ProbeAction) -> Order {
    let mut order = order(instance, 1, "exec sleep 60");
    let launch = order.launch.as_mut().expect("has a launch spec");
    launch.probe = Some(Probe {
        ask: Some(action),
        initial_delay_ms: 50,
        period_ms: 20,
        timeout_ms: 5000,
        successes: 2,
        failures: 2,
        ..Probe::default()
    });
    order
}

#[tokio::test(flavor = "multi_thread")]
async fn readiness_follows_the_probe() {
    let host = TestHost::start().await;
    let exec = ProbeAction::Exec(ExecProbe {
        command: ["sh", "-c", "test -e ready-$PORT"].map(str::to_owned).into(),
    });
    let http = ProbeAction::Http(HttpProbe {
        port: "http".into(),
        path: "/health".into(),
    });
    host.assign(
        1,
        vec![
            probed(1, exec),
            probed(2, http),
            probed(3, ProbeAction::Tcp(String::new())),
        ],
    );
    let mut ports = Vec::new();
    for instance in 1..4 {
        let status = host.wait(instance, (1, ProcessRunning, false)).await;
        ports.push(status.addresses["http"].clone());
    }
    let file = host
        .work_dir(1)
        .join(format!("ready-{}", ports[0].rsplit(':').next().expect("a port")));
    std::fs::write(&file, "").expect("written");
    let healthy = Arc::new(AtomicBool::new(true));
    let serving = tokio::spawn(serve(ports[1].clone(), healthy.clone()));
    let listening = Env::production()
        .net
        .listen(&ports[2])
        .await
        .expect("the instance does not listen");
    for instance in 1..4 {
        host.wait(instance, (1, ProcessRunning, true)).await;
    }
    std::fs::remove_file(&file).expect("removed");
    healthy.store(false, Ordering::Relaxed);
    drop(listening);
    for instance in 1..4 {
        host.wait(instance, (1, ProcessRunning, false)).await;
    }
    serving.abort();
    host.assign(2, vec![]);
    host.wait_empty().await;
}

/// Serves HTTP on the instance's behalf, with success while `healthy` is set.
async fn serve(address: String, healthy: Arc<AtomicBool>) {
    let mut listen = Env::production()
        .net
        .listen(&address)
        .await
        .expect("the instance does not listen");
    loop {
        let mut connection = listen.accept().await.expect("a connection");
        let mut request = [0; 1024];
        let length = connection.read(&mut request).await.unwrap_or(0);
        let is_probe = String::from_utf8_lossy(&request[..length]).starts_with("GET /health HTTP/1.1\r\n");
        let status = if is_probe && healthy.load(Ordering::Relaxed) {
            "204 No Content"
        } else {
            "503 Service Unavailable"
        };
        let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
        let _ = connection.write_all(response.as_bytes()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_waits_for_the_grace_period_then_kills() {
    let host = TestHost::start().await;
    let graceful =
        "trap 'sleep 0.3; echo > bye; exit' TERM; echo > up; for n in $(seq 600); do sleep 0.1; done";
    let mut ignores_term = order(
        2,
        1,
        "trap '' TERM; echo > up; for n in $(seq 600); do sleep 0.1; done",
    );
    ignores_term
        .launch
        .as_mut()
        .expect("has a launch spec")
        .stop_grace_ms = 100;
    host.assign(1, vec![order(1, 1, graceful), ignores_term.clone()]);
    for instance in [1, 2] {
        host.read(instance, "up").await;
        // An instance whose launch is still in flight would be reported as stopped immediately.
        host.wait(instance, (1, ProcessRunning, true)).await;
    }
    host.assign(2, vec![stopped(order(1, 1, graceful)), stopped(ignores_term)]);
    for instance in [1, 2] {
        host.wait(instance, (1, ProcessStopped, false)).await;
    }
    assert!(
        host.work_dir(1).join("bye").exists(),
        "it was killed during its grace period"
    );
    host.assign(3, vec![]);
    host.wait_empty().await;
}
