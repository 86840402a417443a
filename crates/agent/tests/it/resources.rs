//! Tests of fixed ports, devices, draining and driver options.

use std::sync::Arc;
use std::time::Duration;

use agent::Drivers;
use env::Env;
use proto::driver::driver_server::Driver;
use proto::driver::{LaunchRequest, ListRequest, ListResponse, Process, StopRequest, StopResponse};
use proto::v1::Order;
use proto::v1::ProcessState::{ProcessNotStarted, ProcessRefused, ProcessRunning, ProcessStopped};
use tonic::{Request, Response, Status};

use crate::host::{TestHost, order, with_launch};

#[tokio::test(flavor = "multi_thread")]
async fn fixed_port_is_given_to_one_instance() {
    let mut host = TestHost::start().await;
    // The port stays bound on one loopback address, so that the kernel does not hand it out again.
    let held = Env::production()
        .net
        .listen("127.0.0.1:0")
        .await
        .expect("a free port");
    let address = held.local_address();
    let port: u32 = address
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok())
        .expect("a port");
    let fixed = |id, incarnation| {
        with_launch(order(id, incarnation, "exec sleep 60"), |launch| {
            launch.ports[0].port = port
        })
    };
    host.assign(1, vec![fixed(1, 1)]);
    let status = host.wait(1, (1, ProcessRefused, false)).await;
    assert_eq!(
        status.text,
        format!("port {port} is in use on the host by another program")
    );

    host.stop_agent().await;
    host.config.address = "127.0.0.2".into();
    host.assign(3, vec![fixed(1, 2), fixed(2, 1)]);
    host.start_agent();
    host.wait(1, (2, ProcessRunning, true)).await;
    let status = host.wait(2, (1, ProcessRefused, false)).await;
    assert_eq!(
        status.text,
        format!("port {port} is in use on the host by instance 1 of default/web")
    );
    host.wait_for_report("the port is reported", |report| {
        (report.ports == [port]).then_some(())
    })
    .await;
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn devices_are_exclusive_while_their_instance_runs() {
    let mut host = TestHost::start().await;
    host.stop_agent().await;
    host.config.devices.insert("gpu".into(), 3);
    host.start_agent();
    let script = "echo \"${CUDA_VISIBLE_DEVICES-unset}/$HOLDFAST_DEVICES_GPU\" > seen; echo $CUDA_DEVICE_ORDER > order; exec sleep 60";
    let gpus = |id, incarnation, count| {
        with_launch(order(id, incarnation, script), |launch| {
            launch.devices = [("gpu".to_owned(), count)].into()
        })
    };
    host.assign(1, vec![gpus(1, 1, 2), order(2, 1, script)]);
    assert_eq!(host.read(1, "seen").await, "0,1/0,1\n");
    assert_eq!(host.read(2, "seen").await, "/\n");
    assert_eq!(host.read(1, "order").await, "PCI_BUS_ID\n");

    host.stop_agent().await;
    host.assign(2, vec![gpus(1, 1, 2), gpus(3, 1, 2), gpus(4, 1, 1)]);
    host.start_agent();
    let status = host.wait(3, (1, ProcessRefused, false)).await;
    assert!(
        status.text.contains("gpu") && status.text.contains("1 of 3 free"),
        "{}",
        status.text
    );
    assert_eq!(host.read(4, "seen").await, "2/2\n");
    host.wait_for_report("all are in use", |report| {
        (report.devices.get("gpu") == Some(&3)).then_some(())
    })
    .await;

    let stopped = Order {
        runs: false,
        ..gpus(1, 1, 2)
    };
    host.assign(3, vec![stopped.clone(), gpus(3, 1, 2), gpus(4, 1, 1)]);
    host.wait(1, (1, ProcessStopped, false)).await;
    host.assign(4, vec![stopped, gpus(3, 2, 2), gpus(4, 1, 1)]);
    assert_eq!(host.read(3, "seen").await, "0,1/0,1\n");
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_instance_is_idle_once_its_connections_are_closed() {
    let host = TestHost::start().await;
    let both = |drain_port: &str| {
        let draining = |id| Order {
            drain_port: drain_port.into(),
            ..order(id, 1, "exec sleep 60")
        };
        vec![draining(1), draining(2)]
    };
    host.assign(1, both(""));
    let address = &host.wait(1, (1, ProcessRunning, true)).await.addresses["http"];
    let net = Env::production().net;
    let mut listener = net.listen(address).await.expect("the instance does not listen");
    let client = net
        .connect(address, Duration::from_secs(20))
        .await
        .expect("connected");
    let server = listener.accept().await.expect("accepted");
    host.wait(2, (1, ProcessRunning, true)).await;
    host.assign(2, both("http"));
    host.wait_for(2, "the instance without connections is idle", |status| {
        status.idle
    })
    .await;
    assert!(!host.wait(1, (1, ProcessRunning, true)).await.idle);
    drop((client, server));
    host.wait_for(1, "it is idle", |status| status.idle).await;
    host.delete_service().await;
}

/// A driver that predates `supports_options`.
struct OldDriver;

#[tonic::async_trait]
impl Driver for OldDriver {
    async fn launch(&self, _: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        Err(Status::unavailable("nothing may be launched"))
    }

    async fn stop(&self, _: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        Ok(Response::new(StopResponse {}))
    }

    async fn list(&self, _: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        Ok(Response::new(ListResponse::default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn options_are_not_passed_to_a_driver_that_would_ignore_them() {
    let mut host = TestHost::start().await;
    host.stop_agent().await;
    let drivers = Drivers::from([("exec".to_owned(), Arc::new(OldDriver) as _)]);
    let agent = tokio::spawn(agent::run_with(
        host.config.clone(),
        Env::production(),
        drivers,
        std::future::pending(),
    ));
    host.assign(
        1,
        vec![with_launch(order(1, 1, "true"), |launch| {
            launch.user = "nobody".into()
        })],
    );
    let status = host.wait(1, (1, ProcessNotStarted, false)).await;
    assert_eq!(status.text, "driver \"exec\" does not support `user`");
    agent.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn utilization_follows_in_another_hello() {
    let host = TestHost::start().await;
    let reported = host.wait_for_state("the utilisation is reported", |state| {
        state.hello.as_ref()?.utilization
    });
    assert!((1..=100).contains(&reported.await.memory_percent));
}
