//! Tests of the `docker` driver against the local engine, with an image made of this machine's programs.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use agent::suite::{self, Fixture};
use agent::{Config, DockerDriver};
use env::Env;
use proto::driver::driver_server::Driver;
use proto::driver::{LaunchRequest, ListRequest, ListResponse, Process, State, StopRequest, StopResponse};
use testkit::{Missing, skip};
use tonic::{Request, Response, Status, async_trait};

use crate::drivers::unique_owner;
use crate::options::{AWAIT_GO, TestStart, WAIT, check_out_of_memory, check_stop_signal};

const SOCKET: &str = "/var/run/docker.sock";
/// Imports the image `$1` from the directory `$0`.
const BUILD_IMAGE: &str = r#"set -e; mkdir -p "$0/bin" "$0/etc"; cd "$0"
    echo 'app:x:70:71::/:/bin/sh' > etc/passwd
    for name in sh sleep flock head tail id seq; do cp -L "$(PATH=/usr/bin:/bin which $name)" bin/; done
    cp -L /usr/bin/perl bin/
    mkdir -p var/store; ln -s /var/store var/link; echo seeded > var/store/rows; chown -R 70:71 var/store
    cp -L --parents $(ldd bin/* | grep -o '[[:space:]]/[^ ]*' | sort -u) .
    chmod -R a+rX .; tar -c . | docker -H "unix://$2" import ${3:+--change "VOLUME $3"} - "$1""#;

/// An image and a driver's directory. Removes the image and its containers on drop.
struct Engine {
    dir: tempfile::TempDir,
    image: String,
    owner: u64,
}

fn docker(arguments: &[&str]) -> Option<String> {
    let output = Command::new("docker")
        .args(["-H", &format!("unix://{SOCKET}")])
        .args(arguments)
        .output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Engine {
    fn new() -> Option<Engine> {
        Engine::with_volume("")
    }

    /// The image declares the paths in `volume`, which spaces separate.
    fn with_volume(volume: &str) -> Option<Engine> {
        if !rustix::process::geteuid().is_root() || docker(&["version"]).is_none() {
            skip(Missing::Machine, "needs root and a Docker daemon");
            return None;
        }
        let dir = tempfile::tempdir().expect("temp dir");
        let owner = unique_owner();
        let image = format!("holdfast-driver-test:{owner}");
        let mut build = Command::new("sh");
        build
            .args(["-c", BUILD_IMAGE])
            .arg(dir.path().join("image"))
            .args([&image, SOCKET, volume]);
        let built = build.output().expect("it runs");
        assert!(built.status.success(), "{built:?}");
        Some(Engine { dir, image, owner })
    }

    fn instances(&self) -> PathBuf {
        self.dir.path().join("instances")
    }

    fn containers(&self) -> String {
        let filter = format!("ancestor={}", self.image);
        docker(&["ps", "--all", "--quiet", "--filter", &filter]).unwrap_or_default()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        for container in self.containers().lines() {
            docker(&["rm", "--force", container]);
        }
        docker(&["rmi", &self.image]);
    }
}

fn open(dir: &Path, socket: &str, owner: u64) -> DockerDriver {
    let config = Config {
        log_bytes: 2000,
        rotated_logs: 50,
        ..Config::default()
    };
    DockerDriver::open(&dir.join("driver"), socket, owner, &config, &Env::production()).expect("it opens")
}

#[async_trait]
impl Fixture for Engine {
    async fn open(&mut self) -> Arc<dyn Driver> {
        Arc::new(WithImage(
            open(self.dir.path(), SOCKET, self.owner),
            self.image.clone(),
        ))
    }
}

/// Adds the image to every launch that names none.
struct WithImage(DockerDriver, String);

#[async_trait]
impl Driver for WithImage {
    async fn launch(&self, mut request: Request<LaunchRequest>) -> Result<Response<Process>, Status> {
        let settings = &mut request.get_mut().settings;
        settings.entry("image".into()).or_insert(self.1.clone());
        self.0.launch(request).await
    }

    async fn stop(&self, request: Request<StopRequest>) -> Result<Response<StopResponse>, Status> {
        self.0.stop(request).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        self.0.list(request).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_driver_conforms() {
    let Some(mut engine) = Engine::new() else { return };
    let dir = engine.instances();
    suite::check(&mut engine, &dir).await;
    assert_eq!(engine.containers(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn container_honours_its_options() {
    let Some(mut engine) = Engine::new() else { return };
    let dir = engine.instances();
    check_stop_signal(&mut engine, &dir).await;
    check_out_of_memory(&mut engine, &dir).await;
    check_ports_mounts_and_user(&mut engine, &dir).await;
    check_output_is_copied_once(&mut engine, &dir).await;
    assert_eq!(engine.containers(), "");
}

async fn check_ports_mounts_and_user(engine: &mut Engine, dir: &Path) {
    // Holds each connection until the client closes it.
    let script = r#"read word < "$SHARED/word"; exec perl -e '
        socket(S, 2, 1, 0); bind(S, pack("Snx12", 2, $ENV{PORT})) and listen(S, 9) or die $!;
        open(F, ">", "$ENV{HOLDFAST_DATA}/seen") or die $!; print F "@ARGV\n"; close F;
        while (accept(C, S)) { <C>; close C }' $word $PORT $HOLDFAST_DATA $(id -u)"#;
    let mut start = TestStart::new(engine.open().await, dir, 3, script);
    let shared = dir.join("shared").to_string_lossy().into_owned();
    std::fs::create_dir(&shared).expect("created");
    std::fs::write(format!("{shared}/word"), "mounted\n").expect("written");
    let net = Env::production().net;
    // The engine can bind the port too, because this socket does not listen. No other test is assigned it.
    let reserved = net.bind("127.0.0.1:0").await.expect("a free port");
    let address = reserved.local_address();
    let port: u32 = address
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok())
        .expect("a port");
    let request = &mut start.request;
    request.user = "app".into();
    request.ports.insert("http".into(), port);
    request.settings.extend([
        ("port.http".into(), "8080".into()),
        ("data".into(), "/var/data".into()),
    ]);
    request.environment.extend([
        ("PORT".into(), port.to_string()),
        ("SHARED".into(), shared.clone()),
    ]);
    let secret = Path::new(&shared).join("secret");
    std::fs::write(&secret, "value").expect("written");
    request.secret_files.push(secret.to_string_lossy().into_owned());
    request.mounts.push(shared);
    assert_eq!(start.launch().await.text, "");
    assert_eq!(start.read("seen").await, "mounted 8080 /var/data 70\n");
    assert_eq!(secret.metadata().expect("it exists").uid(), 70);
    let wait = async |idle| {
        let matches = async || start.status(port).await.idle == Some(idle);
        WAIT.until(&format!("the port's idleness is {idle}"), matches)
            .await;
    };
    let client = net
        .connect(&address, Duration::from_secs(60))
        .await
        .expect("the port is published");
    wait(false).await;
    drop(client);
    wait(true).await;
    start.forget().await;
}

async fn check_output_is_copied_once(engine: &mut Engine, dir: &Path) {
    let script = format!("seq 1 1000; {AWAIT_GO}; seq 1001 2000; printf end; echo > done; exit 3");
    let mut start = TestStart::new(engine.open().await, dir, 4, &script);
    assert_eq!(start.launch().await.text, "");
    let home = PathBuf::from(&start.request.home);
    let log = || {
        let files = (1..=50)
            .rev()
            .map(|n| format!("log.{n}"))
            .chain(["log".to_owned()]);
        files
            .filter_map(|file| std::fs::read_to_string(home.join(file)).ok())
            .collect::<String>()
    };
    // The first half exceeds the size limit, and a batch is complete once it has been rotated.
    let is_copied = async || {
        let lock = std::fs::File::open(&home).and_then(|home| home.lock_shared().map(|()| home));
        let is_settled = std::fs::metadata(home.join("log")).is_ok_and(|log| log.len() < 2000);
        lock.is_ok() && log().ends_with("\n1000\n") && is_settled
    };
    WAIT.until("the first half is copied", is_copied).await;
    // The second half is written while no driver is running.
    start.driver = Arc::new(open(&dir.join("unused"), SOCKET, 0));
    std::fs::write(start.path("go"), "").expect("written");
    start.read("done").await;
    start.driver = engine.open().await;
    assert_eq!(start.exit().await, "exit status: 3; last log line: end");
    assert_eq!(
        log(),
        (1..=2000).map(|n| format!("{n}\n")).collect::<String>() + "end"
    );
    assert!(home.join("log.1").exists());
    start.forget().await;
}

#[tokio::test]
async fn start_fails_with_the_reason_without_an_engine() {
    let dir = tempfile::tempdir().expect("temp dir");
    let driver = open(dir.path(), &dir.path().join("no.sock").to_string_lossy(), 1);
    let start = TestStart::new(Arc::new(WithImage(driver, "image".into())), dir.path(), 1, "true");
    let process = start.launch().await;
    assert_eq!(process.state(), State::NotStarted);
    assert!(process.text.contains("no.sock"), "{}", process.text);
    start.forget().await;
}

/// Appends a row in the image's volume as the image's user, and exits with all rows as its last line.
const ADD_ROW: &str = "echo row >> /var/store/rows && echo $(head /var/store/rows)";

/// Runs the next start of `start`'s instance to its end.
async fn run_again(start: &mut TestStart) -> String {
    start.request.start.as_mut().expect("set").number += 1;
    assert_eq!(start.launch().await.text, "");
    start.exit().await
}

#[tokio::test(flavor = "multi_thread")]
async fn image_volume_survives_a_restart() {
    let Some(mut engine) = Engine::with_volume("/var/store") else {
        return;
    };
    let dir = engine.instances();
    for (instance, data) in [(1, None), (2, Some("/var"))] {
        let mut start = TestStart::new(engine.open().await, &dir, instance, ADD_ROW);
        start.request.user = "app".into();
        start
            .request
            .settings
            .extend(data.map(|data| ("data".into(), data.into())));
        assert_eq!(
            run_again(&mut start).await,
            "exit status: 0; last log line: seeded row"
        );
        assert_eq!(
            run_again(&mut start).await,
            "exit status: 0; last log line: seeded row row"
        );
        start.forget().await;
    }
    assert_eq!(engine.containers(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn image_volume_is_kept_outside_the_data_directory() {
    let Some(mut engine) = Engine::with_volume("/var/store") else {
        return;
    };
    let dir = engine.instances();
    for (instance, data) in [(1, "/var/store/15/main"), (2, "/data")] {
        let script = format!("{ADD_ROW} {data}/.[!.]*");
        let mut start = TestStart::new(engine.open().await, &dir, instance, &script);
        start.request.settings.insert("data".into(), data.into());
        run_again(&mut start).await;
        assert_eq!(
            run_again(&mut start).await,
            format!("exit status: 0; last log line: seeded row row {data}/.[!.]*")
        );
        start.forget().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn image_with_other_volumes_hides_no_files() {
    // `/var/link` leads to `/var/store`.
    let cases = [
        ("/var", None, "/var /var/store"),
        ("/var/store", None, "/var"),
        ("/var/store", None, "/var/link"),
        ("/var/link", None, "/var/store"),
        ("/var/store", None, ""),
        ("", Some("/var/link"), "/var/store"),
        ("", Some("/var/link"), "/var"),
    ];
    for (before, data, after) in cases {
        let Some((mut engine, next)) = Engine::with_volume(before).zip(Engine::with_volume(after)) else {
            return;
        };
        let dir = engine.instances();
        let mut start = TestStart::new(engine.open().await, &dir, 1, ADD_ROW);
        let data = data.map(|data| ("data".into(), data.into()));
        start.request.settings.extend(data);
        let mut rows = run_again(&mut start).await;
        start.request.settings.insert("image".into(), next.image.clone());
        for _ in 0..2 {
            rows += " row";
            assert_eq!(run_again(&mut start).await, rows, "from {before:?} to {after:?}");
        }
        start.forget().await;
    }
}

fn set_data(start: &mut TestStart, path: Option<&str>) {
    let settings = &mut start.request.settings;
    settings.remove("data");
    settings.extend(path.map(|path| ("data".into(), path.into())));
}

#[tokio::test(flavor = "multi_thread")]
async fn other_data_path_hides_no_files() {
    let store = Some("/var/store");
    let cases = [
        ("/var/store", None, store),
        ("/var", None, store),
        ("/var/store", store, None),
        ("/var/store", store, Some("/data")),
        ("", store, Some("/data")),
    ];
    for (volume, before, after) in cases {
        let Some(mut engine) = Engine::with_volume(volume) else {
            return;
        };
        let dir = engine.instances();
        let mut start = TestStart::new(engine.open().await, &dir, 1, ADD_ROW);
        set_data(&mut start, before);
        let mut rows = run_again(&mut start).await;
        for data in [after, after, before] {
            set_data(&mut start, data);
            rows += " row";
            assert_eq!(
                run_again(&mut start).await,
                rows,
                "{volume}: {before:?}, {data:?}"
            );
        }
        start.forget().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_path_is_refused_if_both_directories_have_files() {
    let Some(mut engine) = Engine::with_volume("/var/store") else {
        return;
    };
    let dir = engine.instances();
    let mut start = TestStart::new(engine.open().await, &dir, 1, ADD_ROW);
    let rows = run_again(&mut start).await;
    std::fs::write(start.path("own"), "").expect("written");
    set_data(&mut start, Some("/var/store"));
    start.request.start.as_mut().expect("set").number += 1;
    let process = start.launch().await;
    assert_eq!(process.state(), State::NotStarted);
    assert!(process.text.contains("would hide"), "{}", process.text);
    set_data(&mut start, None);
    assert_eq!(run_again(&mut start).await, rows + " row");
    start.forget().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn image_volume_is_not_mounted_through_a_link() {
    let Some(mut engine) = Engine::with_volume("/var/store") else {
        return;
    };
    let dir = engine.instances();
    let mut start = TestStart::new(engine.open().await, &dir, 1, ADD_ROW);
    start.request.settings.insert("data".into(), "/var".into());
    std::os::unix::fs::symlink(engine.dir.path(), start.path("store")).expect("linked");
    let process = start.launch().await;
    assert_eq!(process.state(), State::NotStarted);
    assert!(process.text.contains("is not a directory"), "{}", process.text);
    start.forget().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_volume_of_an_earlier_agents_container_is_kept() {
    let Some(mut engine) = Engine::with_volume("/var/store") else {
        return;
    };
    let dir = engine.instances();
    let mut start = TestStart::new(engine.open().await, &dir, 1, "exec sleep 600");
    assert_eq!(start.launch().await.text, "");
    // While no driver is running, the container is replaced by one as release a3f745fc creates it.
    start.driver = Arc::new(open(&dir.join("unused"), SOCKET, 0));
    let id = engine.containers();
    let name = docker(&["inspect", "--format={{.Name}}", id.trim()]).expect("it exists");
    docker(&["rm", "--force", id.trim()]).expect("removed");
    std::fs::remove_dir_all(start.path("../image-volumes")).expect("removed");
    let name = format!("--name={}", name.trim());
    let data = format!("--volume={0}:{0}", start.request.data);
    docker(&[
        "run",
        &name,
        &data,
        "--user=app",
        &engine.image,
        "/bin/sh",
        "-c",
        ADD_ROW,
    ])
    .expect("it runs");

    start.driver = engine.open().await;
    start.exit().await;
    start.request.user = "app".into();
    *start.request.command.last_mut().expect("a script") = ADD_ROW.into();
    assert_eq!(
        run_again(&mut start).await,
        "exit status: 0; last log line: seeded row row"
    );
    start.forget().await;
    assert_eq!(engine.containers(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn image_volume_may_be_a_link_or_contain_the_data_directory() {
    let temporary = std::env::temp_dir().to_string_lossy().into_owned();
    let in_temporary = format!("echo row >> {temporary}/rows && echo $(head {temporary}/rows)");
    for (volume, script, rows) in [
        ("/var/link", ADD_ROW, "seeded row row"),
        (temporary.as_str(), in_temporary.as_str(), "row row"),
    ] {
        let Some(mut engine) = Engine::with_volume(volume) else {
            return;
        };
        let dir = engine.instances();
        let mut start = TestStart::new(engine.open().await, &dir, 1, script);
        run_again(&mut start).await;
        assert_eq!(
            run_again(&mut start).await,
            format!("exit status: 0; last log line: {rows}")
        );
        start.forget().await;
    }
}
