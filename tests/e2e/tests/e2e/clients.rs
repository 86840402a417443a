//! Unmodified third-party clients (`etcdctl`, Python's `etcd3`) and Holdfast's Python client.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::Cluster;
use e2e::native::on_stable_cluster;
use tokio::io::AsyncBufReadExt;

/// The defaults of 2 s and 5 s are too short for a busy machine.
const TIMEOUT_FLAGS: [&str; 2] = ["--dial-timeout=30s", "--command-timeout=30s"];

/// Runs Debian's etcdctl against one node.
fn etcdctl(cluster: &Cluster, position: usize, args: &[&str]) -> Result<String> {
    let out = Command::new("etcdctl")
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &cluster.nodes[position].client])
        .args(TIMEOUT_FLAGS)
        .args(args)
        .output()
        .context("cannot run etcdctl: install Debian's etcd-client (scripts/install-deps.sh does)")?;
    let text = String::from_utf8_lossy(&out.stdout).to_string();
    ensure!(
        out.status.success(),
        "etcdctl {args:?}: {text}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(text)
}

/// Runs an etcdctl command that may never exit, writes `input` to it, and returns its first `lines` lines.
fn etcdctl_lines(cluster: &Cluster, args: &[&str], input: &str, lines: usize) -> Result<Vec<String>> {
    let mut child = Command::new("timeout")
        .args(["30", "etcdctl", "--endpoints", &cluster.nodes[0].client])
        .args(TIMEOUT_FLAGS)
        .args(args)
        .env("ETCDCTL_API", "3")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut stdin = child.stdin.take().context("no input")?;
    stdin.write_all(input.as_bytes())?;
    drop(stdin);
    let stdout = BufReader::new(child.stdout.take().context("no output")?);
    let output = stdout
        .lines()
        .take(lines)
        .collect::<std::io::Result<Vec<String>>>()?;
    // `timeout` forwards SIGTERM. It cannot catch SIGKILL, which would leave etcdctl running.
    Command::new("kill").arg(child.id().to_string()).status()?;
    child.wait()?;
    Ok(output)
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_works_unchanged() -> Result<()> {
    on_stable_cluster(2, async |cluster| check_etcdctl(cluster)).await
}

fn check_etcdctl(cluster: &Cluster) -> Result<()> {
    ensure!(etcdctl(cluster, 0, &["put", "greeting", "hello"])?.trim() == "OK");
    ensure!(etcdctl(cluster, 1, &["get", "greeting", "--print-value-only"])?.trim() == "hello");
    ensure!(etcdctl(cluster, 2, &["get", "--prefix", "greet", "--keys-only"])?.contains("greeting"));
    ensure!(etcdctl(cluster, 2, &["del", "greeting"])?.trim() == "1");
    let granted = etcdctl(cluster, 0, &["lease", "grant", "60"])?;
    let id = granted
        .split_whitespace()
        .nth(1)
        .context("no lease id")?
        .to_string();
    etcdctl(cluster, 1, &["put", "leased", "v", "--lease", &id])?;
    ensure!(etcdctl(cluster, 2, &["lease", "timetolive", &id, "--keys"])?.contains("leased"));
    ensure!(etcdctl(cluster, 2, &["lease", "list"])?.contains(&id));
    ensure!(etcdctl(cluster, 0, &["lease", "keep-alive", "--once", &id])?.contains("keepalived"));
    etcdctl(cluster, 1, &["lease", "revoke", &id])?;
    ensure!(etcdctl(cluster, 0, &["get", "leased"])?.is_empty());
    let members = etcdctl(cluster, 0, &["member", "list"])?;
    ensure!(members.lines().count() == 3, "{members}");
    let status = etcdctl(cluster, 1, &["endpoint", "status"])?;
    ensure!(status.contains(&cluster.nodes[1].client), "{status}");
    etcdctl(cluster, 1, &["endpoint", "health"])?;
    etcdctl(cluster, 1, &["endpoint", "hashkv"])?;
    etcdctl(cluster, 1, &["alarm", "list"])?;
    etcdctl(cluster, 1, &["defrag"])?;
    let locked = etcdctl(cluster, 2, &["lock", "mutex", "echo", "inside"])?;
    ensure!(locked.contains("inside"), "{locked}");
    let script = "version(\"swapped\") = \"0\"\n\nput swapped first\nget swapped\n\nget swapped\n\n";
    let txn_output = etcdctl_lines(cluster, &["txn"], script, 6)?;
    ensure!(
        txn_output == ["SUCCESS", "", "OK", "", "swapped", "first"],
        "{txn_output:?}"
    );
    let events = etcdctl_lines(cluster, &["watch", "swapped", "--rev", "1"], "", 3)?;
    ensure!(events == ["PUT", "swapped", "first"], "{events:?}");
    let elected = etcdctl_lines(cluster, &["elect", "captain", "me"], "", 2)?;
    ensure!(
        elected.len() == 2 && elected[0].starts_with("captain/") && elected[1] == "me",
        "{elected:?}"
    );
    let revision = etcdctl(cluster, 0, &["get", "greeting", "-w", "json"])?;
    let revision: serde_json::Value = serde_json::from_str(&revision)?;
    etcdctl(
        cluster,
        0,
        &["compact", &revision["header"]["revision"].to_string()],
    )?;
    Ok(())
}

/// Returns the interpreter of a virtual environment with `packages`, which is cached in the target directory.
fn python(packages: &[&str], name: &str) -> Result<std::path::PathBuf> {
    let binary = e2e::cluster::binary()?;
    let dir = binary
        .parent()
        .and_then(Path::parent)
        .context("no target directory")?
        .join(format!("python-{name}"));
    let interpreter = dir.join("bin/python");
    if !dir.join("complete").exists() {
        ensure!(
            Command::new("python3")
                .args(["-m", "venv"])
                .arg(&dir)
                .status()?
                .success(),
            "python3 -m venv"
        );
        let out = Command::new(&interpreter)
            .args(["-m", "pip", "install", "-q"])
            .args(packages)
            .output()?;
        ensure!(
            out.status.success(),
            "pip install: {}",
            String::from_utf8_lossy(&out.stderr)
        );
        std::fs::write(dir.join("complete"), "")?;
    }
    Ok(interpreter)
}

fn run_python(interpreter: &Path, script: &str, cluster: &Cluster) -> Result<()> {
    let mut python = Command::new(interpreter);
    run_script(
        python
            .env("HOLDFAST_ENDPOINTS", cluster.endpoints().join(","))
            .env("HOLDFAST_BIN", e2e::cluster::binary()?),
        script,
    )
}

fn run_script(python: &mut Command, script: &str) -> Result<()> {
    let root = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("../..");
    let out = python
        .current_dir(&root)
        .arg(root.join(script))
        .env("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python")
        .output()?;
    let text = String::from_utf8_lossy(&out.stdout).to_string() + &String::from_utf8_lossy(&out.stderr);
    ensure!(out.status.success(), "{script}:\n{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn python_etcd3_works_unchanged() -> Result<()> {
    let interpreter = python(
        &[
            "etcd3==0.12.0",
            "protobuf<4",
            "grpcio",
            "tenacity<7",
            "setuptools<80",
        ],
        "etcd3",
    )?;
    let script = "clients/python/tests/etcd3_check.py";
    on_stable_cluster(2, async |cluster| run_python(&interpreter, script, cluster)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn python_client_works() -> Result<()> {
    // The build tools are in the cached environment, so that only the first run needs a package index.
    let interpreter = python(
        &["grpcio-tools", "msgspec", "pydantic>=2", "setuptools>=77"],
        "holdfast-sdk",
    )?;
    let root = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("../..");
    let out = Command::new(&interpreter)
        .args(["-m", "pip", "install", "-q", "--no-index", "--no-build-isolation"])
        .arg(root.join("clients/python"))
        .output()?;
    ensure!(
        out.status.success(),
        "pip install clients/python: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    let cluster = Cluster::start(3, 2).await?;
    for script in [
        "test_transport.py",
        "test_client.py",
        "test_api.py",
        "test_entity.py",
        "test_natural_code.py",
        "test_random_handlers.py",
        "test_results.py",
        "test_values.py",
        "test_workflows.py",
    ] {
        run_python(&interpreter, &format!("clients/python/tests/{script}"), &cluster)?;
    }
    drop(cluster);
    python_client_works_with_credentials(&interpreter).await
}

async fn python_client_works_with_credentials(interpreter: &Path) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let port = e2e::cluster::free_base_port()?;
    let binary = e2e::cluster::binary()?;
    let contexts = dir.path().join("contexts.toml");
    let mut dev = tokio::process::Command::new(&binary)
        .args(["dev", "--secure", "--nodes", "1", "--partitions", "1"])
        .args(["--base-port", &port.to_string(), "--data-dir", "dev"])
        .current_dir(dir.path())
        .env("HOLDFAST_CONTEXTS", &contexts)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = tokio::io::BufReader::new(dev.stdout.take().context("no output")?).lines();
    while !lines
        .next_line()
        .await?
        .context("dev exited before it was ready")?
        .starts_with("ready")
    {}
    let tls = dir.path().join("dev/tls");
    let bin = binary.parent().context("no directory")?;
    let mut python = Command::new(interpreter);
    python
        .env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH")?))
        .env("HOLDFAST_CONTEXTS", &contexts)
        .env("HOLDFAST_ENDPOINTS", format!("127.0.0.1:{port}"))
        .env("HOLDFAST_CACERT", tls.join("ca.crt"))
        .env("HOLDFAST_CERT", tls.join("admin.crt"))
        .env("HOLDFAST_KEY", tls.join("admin.key"));
    let outcome = run_script(&mut python, "clients/python/tests/test_security.py");
    Command::new("kill")
        .arg(dev.id().context("dev has exited")?.to_string())
        .status()?;
    dev.wait().await?;
    outcome
}
