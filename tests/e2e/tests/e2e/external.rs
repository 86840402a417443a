//! External controllers, including the one in `examples/volumes.rs`, which is killed at each of its steps.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::binary;
use e2e::{Cluster, until};

const TIMEOUT: Duration = Duration::from_secs(60);

fn controller(cluster: &Cluster, name: &str, killed_at: &str) -> Result<Child> {
    let program = binary()?.with_file_name("example-volumes");
    let mut command = Command::new(program);
    command
        .arg(cluster.endpoints().join(","))
        .arg(cluster.dir.path().join("volumes"))
        .envs([("NAME", name), ("KILLED_AT", killed_at)])
        .stdin(Stdio::null());
    command.spawn().context("example-volumes")
}

/// Waits until a controller has exited.
async fn wait_exit(mut child: Child) -> Result<()> {
    until("the controller exits at its kill point", TIMEOUT, || {
        let ended = child.try_wait();
        async { Ok(ended?) }
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn external_controller_killed_at_each_step_acts_exactly_once() -> Result<()> {
    let cluster = Cluster::start(3, 4).await?;
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../examples/services/volumes.toml"
    );
    cluster.holdfast(0, &["service", "apply", file])?;
    // Creates one volume and then removes it.
    for count in ["1", "0"] {
        cluster.holdfast(0, &["service", "scale", "volumes", count])?;
        for point in ["begun", "done", "written"] {
            wait_exit(controller(&cluster, "one", point)?).await?;
        }
    }
    cluster.holdfast(0, &["service", "scale", "volumes", "4"])?;
    let mut last = controller(&cluster, "another one", "")?;
    let description = until(
        "four volumes exist and no operation is running",
        TIMEOUT,
        || async {
            let description = cluster.json(1, &["service", "describe", "volumes"])?;
            let instances = description["instances"].as_array().context("no instances")?.len();
            let open = cluster.holdfast(1, &["operation", "list", "volumes"])?;
            ensure!(
                instances == 4 && !open.contains("running"),
                "{description} {open}"
            );
            Ok(Some(description))
        },
    )
    .await;
    if description.is_err() {
        last.kill()?;
    }
    description?;
    let list = std::fs::read_to_string(cluster.dir.path().join("volumes/list"))?;
    let mut existing: Vec<&str> = Vec::new();
    for line in list.lines() {
        let (what, name) = line.split_once(' ').context("no name")?;
        let known = existing.iter().position(|known| *known == name);
        match (what, known) {
            ("made", None) => existing.push(name),
            ("removed", Some(index)) => drop(existing.remove(index)),
            _ => anyhow::bail!("{name} was {what} twice:\n{list}"),
        }
    }
    ensure!(existing.len() == 4, "{list}");
    // When its service is deleted, the controller removes all volumes and exits.
    cluster.holdfast(0, &["service", "delete", "volumes", "--yes", "--wait"])?;
    let ended = until("the controller exits", TIMEOUT, || {
        let ended = last.try_wait();
        async { Ok(ended?) }
    });
    ensure!(ended.await?.success());
    let left = std::fs::read_dir(cluster.dir.path().join("volumes"))?.count();
    ensure!(left == 1, "expected only the list file, found {left} files");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn builtin_service_cannot_be_claimed() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let file = cluster.dir.path().join("web.toml");
    std::fs::write(&file, "name = \"web\"\ncommand = [\"true\"]\ninstances = 1\n")?;
    cluster.holdfast(0, &["service", "apply", &file.display().to_string()])?;
    let client =
        holdfast_client::Client::new([&cluster.nodes[0].client], holdfast_client::Options::default())?;
    let service = holdfast_client::ServiceName::new("default", "web");
    let refused = client.claim_service(&service, "somebody", 1000).await;
    let refused = refused.err().context("the claim succeeded")?;
    ensure!(refused.to_string().contains("managed by Holdfast"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn operation_times_out_without_a_running_owner() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../examples/services/volumes.toml"
    );
    cluster.holdfast(0, &["service", "apply", file])?;
    let client =
        holdfast_client::Client::new([&cluster.nodes[0].client], holdfast_client::Options::default())?;
    let service = holdfast_client::ServiceName::new("default", "volumes");
    let epoch = client.claim_service(&service, "somebody", 1000).await?;
    let operation = holdfast_client::v1::BeginOperationRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        epoch,
        kind: "make".to_owned(),
        token: "once".to_owned(),
        timeout_ms: 2000,
        ..Default::default()
    };
    let operation = client.begin_operation(operation).await?;
    ensure!(operation.state() == holdfast_client::v1::OperationState::OperationRunning);
    // After a restart, the operation exists only in the stored records.
    cluster.kill(0)?;
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    until("the operation has failed", TIMEOUT, || async {
        let shown = cluster.json(0, &["operation", "show", "volumes", "1"])?;
        ensure!(shown["state"] == "failed", "{shown}");
        ensure!(shown["text"] == "timed out", "{shown}");
        Ok(Some(()))
    })
    .await?;
    let late = holdfast_client::v1::EndOperationRequest {
        namespace: service.namespace,
        name: service.name,
        epoch,
        operation: operation.id,
        ..Default::default()
    };
    let late = client.complete_operation(late).await;
    ensure!(late.is_err(), "a failed operation was completed: {late:?}");
    Ok(())
}
