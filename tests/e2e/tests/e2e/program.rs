//! The binary as users and scripts run it: `holdfast dev`, configuration precedence, output errors and shell
//! completions.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::cluster::{binary, free_base_port};
use e2e::{http, until};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::time::{Instant, timeout};

const TIMEOUT: Duration = Duration::from_secs(90);
/// How long `dev` waits for replicas that may still appear.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(60);

/// A running `holdfast dev`.
struct Dev {
    dir: PathBuf,
    base: u16,
    child: Child,
    /// The line of output that announces readiness.
    ready: String,
}

impl Dev {
    /// Starts `holdfast dev` and waits until it is ready. Sets environment variables that would break the
    /// nodes if they were inherited.
    async fn start(dir: &Path, base: u16, nodes: u16) -> Result<Dev> {
        let mut child = tokio::process::Command::new(binary()?)
            .args(["dev", "--partitions", "4", "--nodes", &nodes.to_string()])
            .args(["--base-port", &base.to_string(), "--data-dir"])
            .arg(dir)
            .env("HOLDFAST_LISTEN_CLIENT", "127.0.0.1:1")
            .env("HOLDFAST_RAFT_HEARTBEAT_MS", "seldom")
            .env("HOLDFAST_CONFIG", "/no/such/file")
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn()?;
        let stdout = child.stdout.take().context("no stdout")?;
        let mut lines = BufReader::new(stdout).lines();
        let ready = timeout(TIMEOUT, lines.next_line())
            .await
            .context("never ready")??;
        let ready = ready.context("dev exited before it was ready")?;
        ensure!(ready.starts_with("ready"), "first line: {ready}");
        Ok(Dev {
            dir: dir.to_owned(),
            base,
            child,
            ready,
        })
    }

    /// The address of a node, numbered from 1. The documented port offsets are 0 for clients, 1 for peers and
    /// 2 for HTTP.
    fn address(&self, node: u16, which: u16) -> String {
        format!("127.0.0.1:{}", self.base + 10 * (node - 1) + which)
    }

    fn pid_file(&self, node: u16) -> PathBuf {
        self.dir.join(format!("node-{node}/pid"))
    }

    fn pid(&self, node: u16) -> Result<u32> {
        let path = self.pid_file(node);
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        Ok(text.trim().parse()?)
    }

    /// Sends SIGTERM and checks that all processes and pid files are gone.
    async fn stop(mut self, nodes: u16) -> Result<()> {
        let pids = (1..=nodes)
            .filter(|node| self.pid_file(*node).exists())
            .map(|node| self.pid(node))
            .collect::<Result<Vec<u32>>>()?;
        let dev_pid = self.child.id().context("dev has already exited")?;
        signal(dev_pid, "-TERM")?;
        let status = timeout(TIMEOUT, self.child.wait())
            .await
            .context("dev did not stop")??;
        ensure!(status.success(), "{status} after SIGTERM");
        for pid in pids {
            ensure!(command_line(pid).is_empty(), "process {pid} is still running");
        }
        for node in 1..=nodes {
            ensure!(
                !self.pid_file(node).exists(),
                "the pid file of node {node} remains"
            );
        }
        Ok(())
    }
}

fn signal(pid: u32, signal: &str) -> Result<()> {
    let sent = Command::new("kill").args([signal, &pid.to_string()]).status()?;
    ensure!(sent.success(), "kill {signal} {pid}");
    Ok(())
}

/// The space-separated arguments of a process, or an empty string once it has exited.
fn command_line(pid: u32) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', " ")
}

fn text_of(out: &Output) -> String {
    let stdout = String::from_utf8_lossy(&out.stdout);
    let stderr = String::from_utf8_lossy(&out.stderr);
    format!("{}\n{stdout}\n{stderr}", out.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_runs_three_nodes_and_restarts_them_with_their_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let base = free_base_port()?;
    let dir = dir.path().canonicalize()?;
    let dev = Dev::start(&dir, base, 3).await?;
    ensure!(dev.ready.contains(&dev.address(3, 0)), "{}", dev.ready);
    for node in 1..=3 {
        let line = command_line(dev.pid(node)?);
        ensure!(line.contains(" serve "), "process of node {node}: {line}");
        // A node is briefly not ready while the balancer moves a leader.
        until("the node is ready", TIMEOUT, || async {
            let (status, text) = http::get(&dev.address(node, 2), "/readyz")?;
            ensure!(status == 200, "node {node}: {status} {text}");
            Ok(Some(()))
        })
        .await?;
    }
    let mut first = e2e::etcd::connect(&dev.address(1, 0)).await?;
    first.put("kept", "yes", None).await?;
    signal(dev.pid(3)?, "-KILL")?;
    let mut second = e2e::etcd::connect(&dev.address(2, 0)).await?;
    until("the other nodes accept writes", TIMEOUT, || {
        let mut client = second.clone();
        async move { Ok(client.put("more", "yes", None).await.is_ok().then_some(())) }
    })
    .await?;
    until("the pid file is removed", TIMEOUT, || async {
        Ok((!dev.pid_file(3).exists()).then_some(()))
    })
    .await?;
    dev.stop(3).await?;
    ensure!(second.get("kept", None).await.is_err(), "a node is still serving");

    let dev = Dev::start(&dir, base, 3).await?;
    for node in 1..=3 {
        let mut client = e2e::etcd::connect(&dev.address(node, 0)).await?;
        for key in ["kept", "more"] {
            let got = client.get(key, None).await?;
            assert!(got.kvs().len() == 1, "node {node} has lost {key}");
        }
    }
    dev.stop(3).await?;

    // `dev` does not wait for the replicas of a node that fails to start.
    for name in ["identity", "identity-copy"] {
        std::fs::write(dir.join("node-3/data").join(name), "damaged")?;
    }
    let started = Instant::now();
    let dev = Dev::start(&dir, base, 3).await?;
    ensure!(dev.ready.starts_with("ready: 2 controllers"), "{}", dev.ready);
    ensure!(
        started.elapsed() < REPLICAS_TIMEOUT,
        "after {:?}",
        started.elapsed()
    );
    dev.stop(3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_runs_one_node_and_refuses_to_run_twice() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let base = free_base_port()?;
    let dir = dir.path().canonicalize()?;
    let dev = Dev::start(&dir, base, 1).await?;
    ensure!(
        dev.ready.starts_with("ready: 1 controller, 4 partitions"),
        "{}",
        dev.ready
    );
    let mut client = e2e::etcd::connect(&dev.address(1, 0)).await?;
    client.put("kept", "yes", None).await?;
    let again = Command::new(binary()?)
        .args(["dev", "--nodes", "1", "--partitions", "4"])
        .args(["--base-port", &base.to_string(), "--data-dir"])
        .arg(&dir)
        .output()?;
    let text = text_of(&again);
    ensure!(
        again.status.code() == Some(1) && text.contains("is already running"),
        "{text}"
    );
    dev.stop(1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_schedules_snapshots_by_default() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let base = free_base_port()?;
    let dir = dir.path().canonicalize()?;
    let dev = Dev::start(&dir, base, 1).await?;
    let snapshot = |args: &[&str]| -> Result<Value> {
        let out = Command::new(binary()?)
            .args(["--endpoints", &dev.address(1, 0), "-o", "json", "snapshot"])
            .args(args)
            .output()?;
        ensure!(out.status.success(), "{}", text_of(&out));
        Ok(serde_json::from_slice(&out.stdout)?)
    };
    let initial = snapshot(&["schedule"])?;
    ensure!(initial["schedules"][0]["interval_ms"] == 3_600_000, "{initial}");
    let often = snapshot(&["schedule", "--interval", "10s"])?;
    ensure!(
        often["interval_ms"] == 10_000 && often["keep_last"] == 24,
        "{often}"
    );
    // The first set is taken immediately, regardless of the interval.
    let listed = until("a second set exists", TIMEOUT, || async {
        let listed = snapshot(&["list"])?;
        let sets = listed["sets"].as_array().map_or(0, Vec::len);
        Ok((sets > 1).then_some(listed))
    })
    .await?;
    let repository = format!("file://{}", dir.join("snapshots").display());
    ensure!(listed["repository"] == repository, "{listed}");
    let jobs = snapshot(&["jobs"])?;
    let all = jobs["jobs"].as_array().context("no jobs")?;
    ensure!(all.iter().all(|job| job["cause"] == "interval"), "{jobs}");
    dev.stop(1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_override_environment_which_overrides_the_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let base = free_base_port()?;
    let data = dir.path().join("data");
    let file = dir.path().join("holdfast.toml");
    let at = |port: u16| format!("127.0.0.1:{}", base + port);
    std::fs::write(
        &file,
        format!(
            "[node]\nname = 'of-the-file'\ndata_dir = '{}'\n[listen]\nclient = '{}'\npeer = '{}'\nhttp = '{}'\n",
            data.display(),
            at(0),
            at(1),
            at(2)
        ),
    )?;
    let init = Command::new(binary()?)
        .args(["init", "--partitions", "1", "--data-dir"])
        .arg(&data)
        .output()?;
    ensure!(init.status.success(), "{}", text_of(&init));
    let mut child = tokio::process::Command::new(binary()?)
        .args(["serve", "--config"])
        .arg(&file)
        .args(["--listen-peer", &at(21)])
        .env("HOLDFAST_NODE_NAME", "of-a-variable")
        .env("HOLDFAST_LISTEN_PEER", at(11))
        .env("HOLDFAST_LISTEN_HTTP", at(12))
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let node = until("the node lists itself", TIMEOUT, || async {
        let out = Command::new(binary()?)
            .args([
                "--endpoints",
                &at(0),
                "--timeout",
                "2s",
                "-o",
                "json",
                "nodes",
                "list",
            ])
            .output()?;
        ensure!(out.status.success(), "{}", text_of(&out));
        let list: Value = serde_json::from_slice(&out.stdout)?;
        Ok(list["nodes"].get(0).cloned())
    })
    .await?;
    for (key, expected) in [
        ("name", "of-a-variable"),
        ("client_address", &at(0)),
        ("peer_address", &at(21)),
        ("http_address", &at(12)),
    ] {
        ensure!(node[key] == *expected, "{key}: {node}");
    }
    signal(child.id().context("the node has exited")?, "-TERM")?;
    let status = timeout(TIMEOUT, child.wait())
        .await
        .context("the node did not stop")??;
    ensure!(status.success(), "{status}");
    Ok(())
}

#[test]
fn config_check_and_serve_reject_the_same_errors() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("holdfast.toml");
    std::fs::write(
        &file,
        "[raft]\nhartbeat_ms = 3\n[log]\nlevel = 'inof'\n[listen]\nclient = 'nowhere'\n",
    )?;
    for verb in [&["config", "check"][..], &["serve"]] {
        let out = Command::new(binary()?)
            .args(verb)
            .arg("--config")
            .arg(&file)
            .output()?;
        let text = text_of(&out);
        ensure!(out.status.code() == Some(2), "{verb:?}: {text}");
        for setting in ["raft.hartbeat_ms", "log.level", "listen.client"] {
            ensure!(text.contains(setting), "{verb:?} does not name {setting}: {text}");
        }
    }
    Ok(())
}

#[test]
fn output_error_fails_but_a_closed_pipe_does_not() -> Result<()> {
    for line in [&["config", "default"][..], &["completions", "bash"]] {
        let full = Command::new(binary()?)
            .args(line)
            .stdout(std::fs::File::create("/dev/full")?)
            .output()?;
        ensure!(full.status.code() == Some(1), "{line:?}: {}", text_of(&full));
        // The reader has closed the pipe, as `head` does.
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let closed = Command::new(binary()?).args(line).stdout(writer).output()?;
        ensure!(closed.status.success(), "{line:?}: {}", text_of(&closed));
    }
    Ok(())
}

#[test]
fn cli_reports_the_endpoint_it_waits_for() -> Result<()> {
    let out = Command::new(binary()?)
        .args(["--endpoints", "127.0.0.1:1", "--timeout", "2s", "status"])
        .output()?;
    let text = text_of(&out);
    ensure!(
        out.status.code() == Some(3) && text.contains("waiting for a response from 127.0.0.1:1"),
        "{text}"
    );
    Ok(())
}

#[test]
fn bash_completions_work() -> Result<()> {
    let script = Command::new(binary()?).args(["completions", "bash"]).output()?;
    ensure!(script.status.success(), "{}", text_of(&script));
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("holdfast.bash");
    std::fs::write(&file, &script.stdout)?;
    let read = Command::new("bash").arg("-n").arg(&file).output()?;
    ensure!(read.status.success(), "bash -n: {}", text_of(&read));
    // Completes `holdfast par<TAB>`.
    let completed = Command::new("bash")
        .arg("-c")
        .arg(format!(
            "source {}; COMP_WORDS=(holdfast par); COMP_CWORD=1; _holdfast holdfast par holdfast; echo \"${{COMPREPLY[@]}}\"",
            file.display()
        ))
        .output()?;
    if completed.stdout != b"partition\n" {
        bail!("{}", text_of(&completed));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_starts_from_a_restored_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let base = free_base_port()?;
    let dir = dir.path().canonicalize()?;
    let old = dir.join("old");
    let new = dir.join("new");
    let dev = Dev::start(&old, base, 1).await?;
    let mut client = e2e::etcd::connect(&dev.address(1, 0)).await?;
    client.put("kept", "yes", None).await?;
    let taken = Command::new(binary()?)
        .args(["--endpoints", &dev.address(1, 0), "snapshot", "create", "--wait"])
        .output()?;
    ensure!(taken.status.success(), "{}", text_of(&taken));
    dev.stop(1).await?;
    let restored = Command::new(binary()?)
        .args(["restore", "--from"])
        .arg(old.join("snapshots"))
        .arg("--data-dir")
        .arg(new.join("node-1/data"))
        .output()?;
    let text = text_of(&restored);
    ensure!(
        restored.status.success() && text.contains("holdfast dev --nodes 3 --partitions 4"),
        "{text}"
    );
    let dev = Dev::start(&new, base, 3).await?;
    ensure!(dev.ready.starts_with("ready: 3 controllers"), "{}", dev.ready);
    for node in 1..=3 {
        let mut client = e2e::etcd::connect(&dev.address(node, 0)).await?;
        let got = client.get("kept", None).await?;
        ensure!(got.kvs().len() == 1, "node {node} lacks the restored key");
    }
    dev.stop(3).await
}
