//! Runs every command for a service in sequence, and checks its output, effect and exit code.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, until};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A service with two instances that print a colour. A version counts as good once they have been ready for
/// `bake`.
fn file(colour: &str, bake: &str) -> String {
    format!(
        "name = \"web\"
command = [\"sh\", \"-c\", \"echo $COLOUR; exec sleep 600\"]
instances = 2

[environment]
COLOUR = \"{colour}\"

[update]
max_unavailable = 2
bake = \"{bake}\"

[traffic]
drain = \"0ms\"
"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn each_command_does_what_it_says() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let host = Daemon::agent(&cluster, "host-a", "a")?;
    let program = Cli::new(&cluster.nodes[0].client)?;
    assert_unknown_names_are_reported(&program)?;
    program.write("web.toml", &file("green", "100ms"))?;
    program.check(
        "service apply web.toml --wait",
        0,
        &["version 1 is running with 2 instances"],
    )?;
    let watch = Watch::start(&cluster, &program).await?;
    assert_versions(&program).await?;
    assert_instances(&program).await?;
    assert_operations(&program).await?;
    assert_jobs(&program)?;
    let _other = assert_hosts(&cluster, &program, host).await?;
    assert_scaling(&program).await?;
    program.check("service delete web --yes", 0, &["service web is being deleted"])?;
    watch.end().await
}

/// A `holdfast service watch` process that runs throughout the test.
struct Watch {
    child: Child,
    path: PathBuf,
}

impl Watch {
    async fn start(cluster: &Cluster, program: &Cli) -> Result<Watch> {
        let output_path = cluster.dir.path().join("watch.out");
        let mut command = Command::from(program.command("service watch web")?);
        command.stdout(File::create(&output_path)?).kill_on_drop(true);
        let child = command.spawn()?;
        until("the watch has started", TIMEOUT, || async {
            let printed = std::fs::read_to_string(&output_path)?;
            ensure!(
                printed == "version 1: running, ready, 2 of 2 ready\n",
                "{printed}"
            );
            Ok(Some(()))
        })
        .await?;
        Ok(Watch {
            child,
            path: output_path,
        })
    }

    /// Checks that the watch exits by itself and has printed all events in order.
    async fn end(mut self) -> Result<()> {
        let ended = timeout(TIMEOUT, self.child.wait()).await;
        let output = std::fs::read_to_string(&self.path)?;
        let ended = ended.with_context(|| format!("the watch did not exit; output:\n{output}"))??;
        ensure!(ended.success(), "{ended}: {output}");
        let mut rest = output.as_str();
        for part in [
            "service version 1 -> version 2: applied",
            "service version 2 -> version 1: rolled back",
            "service running -> paused: requested",
            "instance 1 same -> gone: requested",
            "service 0 instances -> as specified: scaled",
            "service web was deleted",
        ] {
            let found = rest.split_once(part);
            (_, rest) = found.with_context(|| format!("{part:?} is missing or out of order in\n{output}"))?;
        }
        Ok(())
    }
}

/// Every command on an unknown service reports that and prints a hint.
fn assert_unknown_names_are_reported(program: &Cli) -> Result<()> {
    let parts = [
        "service nobody not found",
        "hint: list them with: holdfast service list",
    ];
    for line in [
        "service get nobody",
        "service history nobody",
        "service diff nobody",
        "service watch nobody",
        "service logs nobody",
        "service pause nobody",
        "service resume nobody",
        "service scale nobody 2",
        "service rollback nobody --to 1",
        "service restart nobody",
        "service delete nobody",
        "instance list nobody",
        "instance describe nobody 1",
        "instance offline nobody 1",
        "operation list nobody",
        "operation show nobody 1",
        "operation cancel nobody 1",
        "job submit nobody seven",
        "job list nobody",
        "job show nobody 1",
        "job cancel nobody 1",
    ] {
        program.check(line, 1, &parts)?;
    }
    let parts = [
        "namespace nowhere not found",
        "hint: list them with: holdfast namespace",
    ];
    program.check("service list --namespace nowhere", 1, &parts)?;
    let nothing = program.json("service list --namespace default")?;
    ensure!(
        nothing == json!({ "services": [], "unavailable": [] }),
        "{nothing}"
    );
    Ok(())
}

/// Waits until the last lines of the instances' logs include `parts`. Without a probe, an instance is ready
/// before it has printed anything.
async fn wait_logged(program: &Cli, parts: &[&str]) -> Result<()> {
    until("both instances have logged", TIMEOUT, || async {
        program.check("service logs web --lines 1", 0, parts).map(Some)
    })
    .await
    .map(drop)
}

async fn assert_versions(program: &Cli) -> Result<()> {
    wait_logged(program, &["1 | green\n", "2 | green\n"]).await?;
    program.check(
        "service diff web",
        1,
        &[
            "version 1 is the oldest retained version",
            "hint: print it with: holdfast service get web",
        ],
    )?;
    let text = program.check("service get web", 0, &["COLOUR = \"green\""])?;
    program.write("again.toml", &text)?;
    program.check(
        "service apply again.toml",
        0,
        &["service web is unchanged at version 1"],
    )?;
    program.write("web.toml", &file("blue", "100ms"))?;
    program.check(
        "service apply web.toml --wait",
        0,
        &[
            "changes in 1 field; its instances are replaced",
            "version 2 is running with 2 instances",
        ],
    )?;
    wait_logged(program, &["1 | blue\n", "2 | blue\n"]).await?;
    program.check_output("service history web", &["desired, last good environment.COLOUR"])?;
    program.check_output("service diff web", &["environment.COLOUR \"green\" \"blue\""])?;
    let back = json!({ "field": "environment.COLOUR", "before": "blue", "after": "green" });
    let diff = program.json("service diff web 2 1")?;
    ensure!(diff == json!({ "from": 2, "to": 1, "changes": [back] }), "{diff}");
    program.check("service get web --version 1", 0, &["COLOUR = \"green\""])?;
    for line in ["service get web --version 7", "service diff web 7"] {
        let hint = "hint: list them with: holdfast service history web";
        program.check(line, 1, &["service web has no version 7", hint])?;
    }

    let none =
        "the desired version is the last good one, or none is good yet; specify the version to roll back to";
    program.check("service rollback web", 1, &[none])?;
    let hint = "hint: list versions with: holdfast service history web";
    program.check("service rollback web --to 7", 1, &["version 7 not found", hint])?;
    let runs = ["service web is running with 2 instances"];
    program.check("service rollback web --to 1 --wait", 0, &runs)?;
    let done = program.json("service restart web --wait")?;
    ensure!(done["name"] == "web" && done["done"] == "restarted", "{done}");
    program.check("service pause web --wait", 0, &["service web has stopped"])?;
    program.check("service resume web --wait", 0, &runs)?;
    program.check_output("service", &["web running running ready 2/2 1"])
}

async fn assert_instances(program: &Cli) -> Result<()> {
    let is = |parts: &'static [&'static str]| async move {
        let list = || async { program.check_output("instance list web", parts).map(Some) };
        until("the instance list matches", TIMEOUT, list).await
    };
    is(&["1 0 ready", "2 1 ready"]).await?;
    let parts = ["ordinal 0 state ready", "instance 1 pending -> provisioning"];
    program.check_output("instance describe web 1", &parts)?;
    program.check(
        "instance offline web 1",
        0,
        &["instance 1 is stopping; its ordinal, host and data are kept"],
    )?;
    is(&["1 0 offline", "1 host-a put offline 2 1 ready"]).await?;
    let done = program.json("instance online web 1")?;
    ensure!(done["instance"] == 1 && done["done"] == "online", "{done}");
    is(&["1 0 ready", "2 1 ready"]).await?;
    program.check("instance replace web 1", 0, &["instance 1 is being replaced"])?;
    // The first instance in the list is gone.
    is(&["NOTE 2 1 ready", "3 0 ready"]).await?;
    for (line, text) in [
        ("instance describe web 1", "service web has no instance 1"),
        ("instance online web 1", "instance 1 not found"),
        ("service logs web --instance 1", "service web has no instance 1"),
    ] {
        let hint = "hint: list them with: holdfast instance list web";
        program.check(line, 1, &[text, hint])?;
    }

    wait_logged(program, &["2 | green\n", "3 | green\n"]).await?;
    let logs = program.check("service logs web --instance 2 -o json", 0, &[])?;
    let first = logs.lines().next().context("no log output")?;
    let first: Value = serde_json::from_str(first)?;
    ensure!(first == json!({ "instance": 2, "text": "green" }), "{logs}");
    ensure!(
        logs.contains("blue"),
        "the log of the second start is missing: {logs}"
    );
    Ok(())
}

async fn assert_operations(program: &Cli) -> Result<()> {
    let parts = ["1 start version 1 done", "2 update version 2 done"];
    program.check_output("operation list web", &parts)?;
    let shown = program.json("operation show web 2")?;
    ensure!(shown["kind"] == "update" && shown["state"] == "done", "{shown}");
    program.check("operation cancel web 2", 1, &["cannot cancel operation 2"])?;
    for (line, text) in [
        ("operation show web 99", "service web has no operation 99"),
        ("operation cancel web 99", "operation 99 not found"),
    ] {
        let hint = "hint: list them with: holdfast operation list web";
        program.check(line, 1, &[text, hint])?;
    }

    // The bake time of one day keeps the update running.
    program.write("web.toml", &file("red", "1d"))?;
    program.check("service apply web.toml", 0, &["version 3 applied"])?;
    let update = until("the update is running", TIMEOUT, || async {
        let list = program.json("operation list web")?;
        let operations = list["operations"].as_array().context("no operations")?;
        let runs = operations
            .iter()
            .find(|operation| operation["state"] == "running");
        Ok(runs.and_then(|operation| operation["id"].as_u64()))
    })
    .await?;
    program.check(&format!("operation cancel web {update}"), 0, &["cancelled"])?;
    until("the update is rolled back", TIMEOUT, || async {
        let shown = program.json(&format!("operation show web {update}"))?;
        ensure!(shown["state"] == "cancelled", "{shown}");
        program
            .check_output("service", &["web running running ready 2/2 1"])
            .map(Some)
    })
    .await
}

fn assert_jobs(program: &Cli) -> Result<()> {
    for _ in 0..2 {
        program.check("job submit web seven --token a", 0, &["job 1 submitted"])?;
    }
    program.check_output("job list web", &["NOTE 1 waiting -"])?;
    program.check("job work web --once -- cat", 0, &[])?;
    program.check_output("job show web 1", &["1 done", "input: seven result: seven"])?;
    program.check("job cancel web 1", 1, &["cannot cancel job 1"])?;
    program.check("job submit web eight", 0, &["job 2 submitted"])?;
    program.check("job cancel web 2", 0, &["job 2 cancelled"])?;
    let shown = program.json("job show web 2")?;
    ensure!(
        shown["state"] == "cancelled" && shown["data"] == "eight",
        "{shown}"
    );
    for (line, text) in [
        ("job show web 99", "service web has no job 99"),
        ("job cancel web 99", "job 99 not found"),
    ] {
        let hint = "hint: list them with: holdfast job list web";
        program.check(line, 1, &[text, hint])?;
    }
    Ok(())
}

/// Drains the first host to a new one and removes it. Returns the new host.
async fn assert_hosts(cluster: &Cluster, program: &Cli, mut first: Daemon) -> Result<Daemon> {
    let is = |parts: &'static [&'static str]| async move {
        let list = || async { program.check_output("host list", parts).map(Some) };
        until("the host list matches", TIMEOUT, list).await
    };
    let other = Daemon::agent(cluster, "host-b", "b")?;
    is(&[
        "1 host-a ready 2 64 64.0 GiB zone=a",
        "2 host-b ready 0 64 64.0 GiB zone=b",
    ])
    .await?;
    program.check(
        "host drain host-a",
        0,
        &["host host-a is draining, with 2 instances to move"],
    )?;
    is(&["1 host-a draining 0", "2 host-b ready 2"]).await?;
    program.check("host undrain host-a", 0, &["host host-a accepts instances again"])?;
    // A removed host whose agent is still running registers again under a new id.
    program.check("host remove host-a --yes", 0, &["host host-a removed"])?;
    is(&["3 host-a ready 0"]).await?;
    first.kill()?;
    is(&["3 host-a unreachable 0"]).await?;
    program.check("host remove host-a", 0, &["host host-a removed"])?;
    let hint = "hint: list them with: holdfast host list";
    program.check("host drain host-a", 1, &["host host-a not found", hint])?;
    program.check(
        "host remove host-b",
        2,
        &[
            "host host-b has 2 instances, which will be considered terminated",
            "add --yes",
        ],
    )?;
    let left = program.json("host list")?;
    let left = left["hosts"].as_array().context("no hosts")?;
    ensure!(left.len() == 1 && left[0]["name"] == "host-b", "{left:?}");
    Ok(other)
}

async fn assert_scaling(program: &Cli) -> Result<()> {
    program.check(
        "service scale web 0 --wait",
        0,
        &["service web is running with 0 instances"],
    )?;
    // The instances take a moment to stop.
    let none = "service web has no instances";
    until("no instance is left", TIMEOUT, || async {
        program.check("service logs web", 1, &[none]).map(Some)
    })
    .await?;
    program.check_output(
        "service describe web",
        &["health idle instances 0 (manual) version 1"],
    )?;
    program.check(
        "service scale web auto --wait",
        0,
        &["service web is running with 2 instances"],
    )?;
    Ok(())
}

#[test]
fn invalid_arguments_are_rejected_before_connecting() -> Result<()> {
    let program = Cli::new("127.0.0.1:1")?;
    for (line, text) in [
        ("service describe team-a/", "expected NAME or NAMESPACE/NAME"),
        ("service scale web many", "expected a number or `auto`"),
        ("service scale web 5000", "the maximum is 4096"),
        ("service restart web --now", "'--now'"),
        ("instance offline web first", "'first' for '<INSTANCE>'"),
        ("operation cancel web", "<OPERATION>"),
        ("job show web", "<JOB>"),
        ("host drain", "<HOST>"),
    ] {
        program.check(line, 2, &[text])?;
    }
    Ok(())
}
