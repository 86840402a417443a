//! The security commands as a new user meets them: `dev --secure`, contexts, roles, tokens, the audit log, and the
//! way back from a lost administrator's credential.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::{binary, free_base_port};
use e2e::until;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(90);
const AS_ANN: &str = "--cert dev/tls/ann.crt --key dev/tls/ann.key";

/// A user's shell, with an empty home directory and environment.
struct Shell {
    home: tempfile::TempDir,
    base_port: u16,
}

impl Shell {
    fn new() -> Result<Shell> {
        Ok(Shell {
            // The name tests the quoting of paths.
            home: tempfile::Builder::new().prefix("it's $home").tempdir()?,
            base_port: free_base_port()?,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn command(&self, script: &str) -> Result<Command> {
        let mut command = Command::new("sh");
        let programs = self.path("bin");
        if !programs.exists() {
            std::fs::create_dir(&programs)?;
            std::os::unix::fs::symlink(binary()?.canonicalize()?, programs.join("holdfast"))?;
        }
        command
            .args(["-ec", script])
            .current_dir(self.home.path())
            .env_clear()
            .env("HOME", self.home.path())
            .env(
                "PATH",
                format!("{}:{}", programs.display(), std::env::var("PATH")?),
            )
            .env("ENDPOINT", format!("127.0.0.1:{}", self.base_port))
            .env(
                "DEV",
                format!(
                    "dev --nodes 1 --partitions 1 --data-dir dev --base-port {}",
                    self.base_port
                ),
            )
            .stdin(Stdio::null());
        Ok(command)
    }

    /// Checks a script's exit status, and that each of `parts` is in its output. Returns stdout and stderr, with
    /// runs of whitespace collapsed.
    fn check(&self, script: &str, status: i32, parts: &[&str]) -> Result<String> {
        let output = self.command(script)?.output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(
            output.status.code() == Some(status),
            "{script}: {}\n{text}",
            output.status
        );
        for part in parts {
            ensure!(words.contains(part), "{script}: no {part:?} in\n{text}");
        }
        Ok(words)
    }

    fn holdfast(&self, line: &str, status: i32, parts: &[&str]) -> Result<String> {
        self.check(&format!("holdfast --timeout 60s {line}"), status, parts)
    }

    fn json(&self, line: &str) -> Result<Value> {
        let text = self.holdfast(&format!("{line} -o json 2>/dev/null"), 0, &[])?;
        serde_json::from_str(&text).with_context(|| format!("{line}: {text}"))
    }

    fn spawn(&self, line: &str) -> Result<Background> {
        let mut command = tokio::process::Command::from(self.command(&format!("exec holdfast {line} 2>&1"))?);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("no stdout")?).lines();
        Ok(Background { child, lines })
    }
}

/// A command that keeps running.
struct Background {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Background {
    /// Returns the output up to the first line that contains `part`.
    async fn read_until(&mut self, part: &str) -> Result<String> {
        let mut text = String::new();
        while !text.contains(part) {
            let line = timeout(TIMEOUT, self.lines.next_line()).await;
            let line = line.with_context(|| format!("no {part:?} in\n{text}"))??;
            text += &line.with_context(|| format!("exited without {part:?}:\n{text}"))?;
            text.push('\n');
        }
        Ok(text)
    }

    async fn stop(mut self) -> Result<()> {
        let pid = self.child.id().context("it has exited")?.to_string();
        ensure!(Command::new("kill").arg(pid).status()?.success());
        timeout(TIMEOUT, self.child.wait()).await??;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_user_secures_and_administers_a_cluster() -> Result<()> {
    let shell = Shell::new()?;
    shell.holdfast("context set other --use --endpoints $ENDPOINT", 0, &[])?;
    let mut dev = shell.spawn("$DEV --secure")?;
    let banner = dev.read_until("ready: ").await?;
    ensure!(banner.contains("holdfast context use dev"), "{banner}");
    ensure!(shell.json("context show")?["name"] == "other");
    connect(&shell)?;
    roles(&shell)?;
    tokens(&shell)?;
    agent(&shell).await?;
    audit(&shell).await?;
    lose_the_admin_credential(&shell)?;
    dev.stop().await?;

    shell.holdfast("$DEV", 2, &["holds a secured cluster", "with --secure"])?;
    shell.check(
        "mv dev/keyring kept; holdfast $DEV --secure",
        2,
        &["keyring", "is missing"],
    )?;
    shell.check("mv kept dev/keyring", 0, &[])?;
    let mut dev = shell.spawn("$DEV --secure")?;
    dev.read_until("ready: ").await?;
    // The CA and the policy are the same, and the lost certificate has been issued again.
    shell.holdfast(&format!("auth whoami {AS_ANN}"), 0, &["deployer in team-a"])?;
    shell.holdfast("auth unrevoke user:admin --context rescue", 0, &["not revoked"])?;
    shell.holdfast("auth whoami --context dev", 0, &["user:admin"])?;
    dev.stop().await
}

fn connect(shell: &Shell) -> Result<()> {
    shell.holdfast("context use dev", 0, &[])?;
    shell.holdfast(
        "auth whoami",
        0,
        &["user:admin", "holdfast:admins", "authorization enforced"],
    )?;
    shell.holdfast("auth status", 0, &["auth.required"])?;
    shell.holdfast("nodes add", 0, &["holdfast tls issue controller"])?;
    shell.holdfast("namespaces create team-a", 0, &[])?;
    shell.holdfast("snapshot create --wait", 0, &[])?;
    let script = "eval \"$(holdfast context env)\"; etcdctl --dial-timeout 60s --command-timeout 60s put a b";
    shell.check(
        &format!("{script}; holdfast auth whoami --timeout 60s"),
        0,
        &["OK", "user:admin"],
    )?;
    // Explicit endpoints do not get the context's certificate.
    let anonymous = "nodes --endpoints $ENDPOINT --cacert dev/tls/ca.crt";
    shell.holdfast(
        anonymous,
        1,
        &[
            "authentication is required",
            "`read cluster`",
            "hint: pass --cert",
        ],
    )?;
    shell.holdfast(&format!("{anonymous} --context dev"), 0, &["node-1"])?;
    shell.holdfast("tls init --dir foreign", 0, &[])?;
    shell.holdfast(
        "status --cacert foreign/ca.crt",
        1,
        &["certificate", "hint: check --cacert"],
    )?;

    shell.holdfast("namespaces rate-limit team-a 500 --burst 900", 0, &[])?;
    shell.holdfast("namespaces rate-limit", 0, &["team-a 500 900"])?;
    shell.holdfast("namespaces rate-limit team-a 0", 0, &["no rate limit"])?;
    ensure!(shell.json("namespaces rate-limit")? == json!({ "rate_limits": [] }));
    Ok(())
}

fn roles(shell: &Shell) -> Result<()> {
    let as_ann =
        |line: &str, status, parts: &[&str]| shell.holdfast(&format!("{line} {AS_ANN}"), status, parts);
    shell.holdfast("tls issue user ann --group developers --dir dev/tls", 0, &[])?;
    as_ann(
        "nodes",
        1,
        &["user:ann lacks `read cluster`", "holdfast auth bind"],
    )?;
    shell.holdfast(
        "auth role apply a --verbs eat --resources keys",
        1,
        &["unknown verb `eat`"],
    )?;
    shell.holdfast(
        "auth role apply deployer --verbs read,apply --resources services --names 'web-*'",
        0,
        &[],
    )?;
    shell.holdfast("auth bind group:developers deployer -n team-a", 0, &[])?;
    shell.holdfast("auth bindings", 0, &["group:developers deployer team-a"])?;
    as_ann("auth can-i apply services web-1 -n team-a", 0, &["yes"])?;
    as_ann(
        "auth can-i apply services db -n team-a",
        1,
        &["no error: permission denied"],
    )?;
    as_ann(
        "auth can-i apply services web-1 -o json",
        1,
        &["\"allowed\":false"],
    )?;
    as_ann(
        "auth can-i apply services web-1 -n '*' -o json",
        1,
        &["\"namespaces\":[\"team-a\"]"],
    )?;

    let role = shell.json("auth role show deployer")?;
    std::fs::write(shell.path("role.json"), role.to_string())?;
    shell.holdfast("auth role apply copy --file role.json", 0, &[])?;
    ensure!(shell.json("auth role show copy")?["rules"] == role["rules"]);
    let rule = "name = 'copy'\n[[rules]]\nverbs = ['read']\nresources = ['keys']\n";
    std::fs::write(shell.path("role.toml"), format!("{rule}namespace = ['a']"))?;
    shell.holdfast("auth role apply -f role.toml", 2, &["unknown field `namespace`"])?;
    std::fs::write(shell.path("role.toml"), format!("{rule}namespaces = ['a']"))?;
    shell.holdfast("auth role apply -f role.toml", 0, &["role copy has 1 rule"])?;
    shell.holdfast("auth role list", 0, &["viewer", "copy read a * keys"])?;
    shell.holdfast("auth bind user:ann copy", 0, &[])?;
    shell.holdfast("auth role delete copy", 1, &["unbind it first"])?;
    shell.holdfast("auth unbind user:ann copy", 0, &[])?;
    shell.holdfast("auth role delete copy", 0, &[])?;

    let caller = shell.json(&format!("auth whoami {AS_ANN}"))?;
    let serial = caller["credential_id"].as_str().context("no serial number")?;
    shell.holdfast(&format!("auth revoke serial:{serial}"), 0, &[])?;
    as_ann("status", 1, &["has been revoked", "new certificate"])?;
    shell.holdfast(&format!("auth unrevoke serial:{serial}"), 0, &[])?;
    ensure!(shell.json("auth enable")? == json!({ "enabled": true, "enforced": true }));
    shell
        .holdfast("auth disable", 0, &["sets auth.required"])
        .map(drop)
}

fn tokens(shell: &Shell) -> Result<()> {
    shell.holdfast(
        "auth token create ci --role viewer --ttl 1h > ci.token",
        0,
        &["expires"],
    )?;
    let token = std::fs::read_to_string(shell.path("ci.token"))?;
    let set = "context set ci --endpoints $ENDPOINT --cacert dev/tls/ca.crt --token-stdin < ci.token";
    let mut shown = shell.holdfast(set, 0, &[])?;
    // The context's paths do not depend on the working directory.
    shell.check(
        "cd /; HOLDFAST_CONTEXT=ci holdfast auth whoami --timeout 60s",
        0,
        &["token:ci"],
    )?;
    shell.check(
        "HOLDFAST_TOKEN=$(cat ci.token) holdfast auth whoami --timeout 60s",
        0,
        &["token:ci"],
    )?;
    shell.holdfast(
        "namespaces create b --token-file ci.token",
        1,
        &["token:ci lacks"],
    )?;
    let switch = "eval \"$(holdfast context env ci)\"; eval \"$(holdfast context env dev)\"";
    shell.check(
        &format!("{switch}; holdfast auth whoami --timeout 60s"),
        0,
        &["user:admin"],
    )?;
    shown += &shell.holdfast("auth token list", 0, &["ci viewer"])?;
    shown += &shell.holdfast("auth token revoke $(cat ci.token)", 0, &[])?;
    shown += &shell.holdfast("status --context ci", 1, &["unknown, expired or revoked"])?;
    for line in ["context list", "context show ci", "audit"] {
        shown += &shell.holdfast(line, 0, &["ci"])?;
        shown += &shell.json(line)?.to_string();
    }
    ensure!(!shown.contains(token.trim()), "a command printed the token");
    Ok(())
}

async fn agent(shell: &Shell) -> Result<()> {
    shell.holdfast("tls issue agent host-1 --dir dev/tls", 0, &[])?;
    let files = "--cacert dev/tls/ca.crt --cert dev/tls/host-1.crt --key dev/tls/host-1.key";
    let agent = shell.spawn(&format!(
        "agent --name host-1 --no-cgroups --instance-user root --endpoints $ENDPOINT {files}"
    ))?;
    until("the agent has registered", TIMEOUT, || async {
        shell.holdfast("host list", 0, &["host-1"]).map(Some)
    })
    .await?;
    agent.stop().await
}

async fn audit(shell: &Shell) -> Result<()> {
    let table = shell.holdfast(
        "audit --denied --principal user:ann --since 1h",
        0,
        &["`read cluster`"],
    )?;
    ensure!(!table.contains("user:admin"), "{table}");
    shell.holdfast(
        "audit -n team-a",
        0,
        &["user:admin 127.0.0.1 ok Cluster/PutNamespace team-a"],
    )?;
    let mut follower = shell.spawn("audit --follow --limit 1 --timeout 60s")?;
    follower.read_until("PRINCIPAL").await?;

    // More entries than fit into one response.
    let mut credentials = holdfast_client::Credentials::default();
    let [ca, cert, key] =
        ["ca.crt", "admin.crt", "admin.key"].map(|name| Some(shell.path("dev/tls").join(name)));
    credentials.tls = Some(holdfast_client::TlsFiles { ca, cert, key });
    let options = holdfast_client::Options {
        timeout: TIMEOUT,
        ..Default::default()
    };
    let endpoint = format!("127.0.0.1:{}", shell.base_port);
    let client = holdfast_client::Client::with_credentials([endpoint], options, credentials)?;
    for _ in 0..21 {
        futures::future::try_join_all((0..50).map(|_| client.set_revoked("user:bob", false))).await?;
    }
    shell.holdfast("auth revoke user:last", 0, &[])?;
    follower.read_until("user:last").await?;

    shell.holdfast("audit --export > audit.jsonl", 0, &[])?;
    let exported = std::fs::read_to_string(shell.path("audit.jsonl"))?;
    let exported = exported
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<Vec<Value>, _>>()?;
    let ids = |entries: &[Value]| {
        entries
            .iter()
            .filter_map(|entry| entry["id"].as_u64())
            .collect::<Vec<_>>()
    };
    let all = ids(&exported);
    ensure!(all.len() > 1050 && all.is_sorted_by(|a, b| a < b), "{all:?}");
    let after = format!("--after {}", all[all.len() - 4]);
    for (options, count) in [("", 50), ("--limit 1020", 1020), (after.as_str(), 3)] {
        let shown = shell.json(&format!("audit {options}"))?;
        let shown = ids(shown["entries"].as_array().context("no entries")?);
        ensure!(shown == all[all.len() - count..], "{options}: {shown:?}");
    }
    Ok(())
}

fn lose_the_admin_credential(shell: &Shell) -> Result<()> {
    shell.check("rm dev/tls/admin.key", 0, &[])?;
    shell.holdfast("status", 2, &["admin.key"])?;
    // A controller's certificate is always an administrator.
    let as_controller = "--cert dev/tls/node-1.crt --key dev/tls/node-1.key";
    shell.holdfast(&format!("auth whoami {as_controller}"), 0, &["roles admin"])?;
    shell.holdfast(&format!("auth revoke user:admin {as_controller}"), 0, &[])?;
    shell.holdfast(
        &format!("auth token create rescue --role admin {as_controller} > rescue.token"),
        0,
        &[],
    )?;
    let with_token = "--endpoints $ENDPOINT --cacert dev/tls/ca.crt --token-file rescue.token";
    shell.holdfast(&format!("auth status {with_token}"), 0, &["user:admin"])?;
    // So is a new certificate from the CA.
    shell.holdfast("tls issue user rescue --admin --dir dev/tls", 0, &[])?;
    let files = "--cacert dev/tls/ca.crt --cert dev/tls/rescue.crt --key dev/tls/rescue.key";
    shell.holdfast(
        &format!("context set rescue --use --endpoints $ENDPOINT {files}"),
        0,
        &[],
    )?;
    shell.holdfast("auth can-i write access", 0, &["yes"]).map(drop)
}

#[test]
fn contexts_are_validated_and_read_only_when_needed() -> Result<()> {
    let shell = Shell::new()?;
    let file = shell.path(".config/holdfast/contexts.toml");
    shell.holdfast("context show", 2, &["no context is current"])?;
    shell.holdfast("context set a --endpoints nowhere", 2, &["host:port"])?;
    shell.holdfast("context set a --cacert missing.crt", 2, &["missing.crt"])?;
    shell.holdfast("context set a --token-stdin", 2, &["not a service token"])?;
    shell.holdfast("context use a", 2, &["does not exist"])?;
    ensure!(!file.exists());
    shell.check(
        "HOLDFAST_TOKEN=hf_1_2 holdfast context set a --use --endpoints $ENDPOINT",
        0,
        &["warning"],
    )?;
    ensure!(file.metadata()?.permissions().mode() & 0o777 == 0o600);
    ensure!(shell.json("context show")?["has_token"] == false);
    shell.holdfast("context use --none", 0, &["no context is current"])?;
    shell.holdfast("context use a", 0, &[])?;
    shell.holdfast("context delete a", 0, &[])?;
    shell.holdfast("context env", 2, &["no context is current"])?;

    std::fs::write(&file, "current = [")?;
    shell.holdfast("context list", 2, &["contexts.toml: line 1"])?;
    shell.check("holdfast status --timeout 100ms --endpoints $ENDPOINT", 3, &[])?;
    // Daemons check their credentials before they start.
    for daemon in ["agent", "lb --service web"] {
        shell.holdfast(
            &format!("{daemon} --endpoints $ENDPOINT --cacert missing.crt"),
            2,
            &["missing.crt"],
        )?;
    }
    shell.holdfast(
        "$DEV --cert a.crt --key a.key",
        2,
        &["configure clients, not controllers"],
    )?;
    Ok(())
}
