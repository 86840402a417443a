//! Tests of the agent's side of `Sandboxes`, with an external driver whose only sandbox is a local directory.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use agent::ResponseStream;
use agent::suite::Fixture;
use env::{Env, Incoming};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use proto::driver::driver_server::{Driver, DriverServer};
use proto::driver::sandboxes_server::{Sandboxes, SandboxesServer};
use proto::driver::*;
use proto::v1::ProcessState::{ProcessNotStarted, ProcessRunning};
use proto::v1::to_host::What;
use proto::v1::{FileTemplate, GroupAssignment, HostOrders, Probe, probe};
use tonic::{Request, Response, Status, async_trait};

use crate::drivers::InProcess;
use crate::host::{SPACE, TestHost, message, order, with_launch};

/// Nothing connects to it.
const ADDRESS: &str = "127.0.0.9";

type Reply<T> = Result<Response<T>, Status>;

#[derive(Default)]
struct Backend {
    prepared: Option<Start>,
    volume: Option<Volume>,
    is_ready: bool,
    /// Number of commands that have been requested. The backend is down for the first.
    commands: u32,
}

struct Directory {
    exec: Arc<dyn Driver>,
    root: PathBuf,
    backend: Mutex<Backend>,
}

impl Directory {
    fn with_sandbox(&self, process: Process, awaits_launch: bool) -> Process {
        let sandbox = Sandbox {
            address: ADDRESS.into(),
            node: "node-1".into(),
            zone: "zone-1".into(),
            root: self.root.to_string_lossy().into_owned(),
            ready: self.backend.lock().is_ready,
            awaits_launch,
            ..Sandbox::default()
        };
        Process {
            sandbox: Some(sandbox),
            ..process
        }
    }

    fn prepared(&self) -> Option<Process> {
        let start = Some(self.backend.lock().prepared?);
        Some(self.with_sandbox(
            Process {
                start,
                ..Process::default()
            },
            true,
        ))
    }
}

#[async_trait]
impl Driver for Directory {
    async fn launch(&self, request: Request<LaunchRequest>) -> Reply<Process> {
        let launched = self.exec.launch(request).await?;
        self.backend.lock().prepared = None;
        Ok(launched.map(|process| self.with_sandbox(process, false)))
    }

    async fn stop(&self, request: Request<StopRequest>) -> Reply<StopResponse> {
        self.exec.stop(request).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Reply<ListResponse> {
        let prepared = self.prepared();
        let launched = self.exec.list(request).await?.into_inner().processes.pop();
        let launched = launched.map(|process| self.with_sandbox(process, false));
        Ok(Response::new(ListResponse {
            processes: launched.or(prepared).into_iter().collect(),
            volumes: self.backend.lock().volume.into_iter().collect(),
            has_sandboxes: true,
            error: String::new(),
            supports_options: true,
        }))
    }
}

#[async_trait]
impl Sandboxes for Directory {
    type ExecStream = ResponseStream<ExecOutput>;
    type LogsStream = ResponseStream<LogChunk>;

    async fn prepare(&self, request: Request<PrepareRequest>) -> Reply<Process> {
        let request = request.into_inner();
        fs::create_dir_all(self.root.join("data"))?;
        self.backend.lock().prepared = request.launch.and_then(|launch| launch.start);
        self.backend.lock().volume = request.volume;
        Ok(Response::new(self.prepared().expect("it names a start")))
    }

    async fn abort(&self, request: Request<AbortRequest>) -> Reply<Process> {
        panic!("aborted: {}", request.into_inner().reason)
    }

    async fn write_file(&self, request: Request<WriteFileRequest>) -> Reply<SandboxResponse> {
        let WriteFileRequest { path, content, .. } = request.into_inner();
        fs::create_dir_all(path.rsplit_once('/').expect("it is absolute").0)?;
        fs::write(path, content)?;
        Ok(Response::new(SandboxResponse {}))
    }

    async fn exec(&self, _: Request<ExecRequest>) -> Reply<Self::ExecStream> {
        let mut backend = self.backend.lock();
        backend.commands += 1;
        match backend.commands {
            1 => Err(Status::unavailable("the backend is down")),
            _ => Ok(Response::new(stream::empty().boxed())),
        }
    }

    async fn kill(&self, _: Request<KillRequest>) -> Reply<SandboxResponse> {
        Ok(Response::new(SandboxResponse {}))
    }

    async fn logs(&self, request: Request<LogsRequest>) -> Reply<Self::LogsStream> {
        let data = b"from the sandbox\n".to_vec();
        let chunk = (request.get_ref().cursor == 0).then_some(Ok(LogChunk { data, cursor: 1 }));
        Ok(Response::new(stream::iter(chunk).boxed()))
    }

    async fn publish(&self, request: Request<PublishRequest>) -> Reply<SandboxResponse> {
        self.backend.lock().is_ready = request.get_ref().ready;
        Ok(Response::new(SandboxResponse {}))
    }

    async fn erase_volume(&self, _: Request<EraseVolumeRequest>) -> Reply<SandboxResponse> {
        self.backend.lock().volume = None;
        Ok(Response::new(SandboxResponse {}))
    }
}

async fn serve(dir: &std::path::Path, host: &mut TestHost) -> Arc<Directory> {
    let driver = Arc::new(Directory {
        exec: InProcess::new(&dir.join("exec"), false).open().await,
        root: dir.join("root"),
        backend: Mutex::default(),
    });
    let listener = Env::production()
        .net
        .listen("127.0.0.1:0")
        .await
        .expect("a free port");
    host.config
        .drivers
        .insert("boxes".into(), listener.local_address());
    let server = tonic::transport::Server::builder()
        .add_service(DriverServer::from_arc(driver.clone()))
        .add_service(SandboxesServer::from_arc(driver.clone()));
    tokio::spawn(server.serve_with_incoming(Incoming::new(listener)));
    host.stop_agent().await;
    host.start_agent();
    driver
}

#[tokio::test(flavor = "multi_thread")]
async fn external_sandbox_gets_files_and_probes_and_keeps_its_volume() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut host = TestHost::start().await;
    let driver = serve(dir.path(), &mut host).await;
    let script = "/bin/cp $HOLDFAST_FILES/own copied; exec /bin/sleep 60";
    let mut assignment = with_launch(order(1, 1, script), |launch| {
        launch.driver = "boxes".into();
        launch.command[0] = "/bin/sh".into();
        // It would fail on the agent's host. Only a second attempt within the period can succeed.
        let command = vec!["/no/such/probe".to_owned()];
        launch.probe = Some(Probe {
            ask: Some(probe::Ask::Exec(proto::v1::ExecAsk { command })),
            period_ms: 3_600_000,
            ..Probe::default()
        });
    });
    let template = "{{ instance.host }}".to_owned();
    assignment.group = Some(GroupAssignment {
        files: [(
            "own".to_owned(),
            FileTemplate {
                template,
                restart: false,
            },
        )]
        .into(),
        ..GroupAssignment::default()
    });
    host.assign(1, vec![assignment]);
    let status = host.wait(1, (1, ProcessRunning, true)).await;
    assert_eq!([status.node, status.zone], ["node-1", "zone-1"]);
    assert!(status.addresses["http"].starts_with(ADDRESS));
    let has = |path: PathBuf, text: &str| fs::read_to_string(path).is_ok_and(|content| content == text);
    let is_complete = || {
        has(driver.root.join("data/copied"), ADDRESS)
            && has(host.work_dir(1).with_file_name("log"), "from the sandbox\n")
            && driver.backend.lock().is_ready
    };
    host.wait_for_state("file, log and readiness have arrived", |_| {
        is_complete().then_some(())
    })
    .await;

    host.assign(2, Vec::new());
    host.wait_empty().await;
    host.wait_for_report("the volume is retained", |report| {
        report.directories.first().cloned()
    })
    .await;
    assert!(driver.backend.lock().volume.is_some());
    host.controller.send(
        SPACE,
        What::Orders(HostOrders {
            erase: vec![1],
            ..message(3, Vec::new())
        }),
    );
    host.wait_for_report("it is erased", |report| (report.erased == [1]).then_some(()))
        .await;
    assert_eq!(driver.backend.lock().volume, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn sandbox_does_not_start_without_its_artifacts() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut host = TestHost::start().await;
    serve(dir.path(), &mut host).await;
    let assignment = with_launch(order(1, 1, "exec /bin/sleep 60"), |launch| {
        launch.driver = "boxes".into();
        launch.artifacts.push(proto::v1::Artifact::default());
    });
    host.assign(1, vec![assignment]);
    let status = host.wait(1, (1, ProcessNotStarted, false)).await;
    assert!(status.text.contains("does not support `artifacts`"), "{status:?}");
}
