//! The calls that change a start, its Pod or its claim. Each can be interrupted at any point and repeated.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use proto::driver::{
    LaunchRequest, PrepareRequest, Process, PublishRequest, Start, State, StopRequest, Volume,
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::api::{CONFLICT, FORBIDDEN, except, from_manifest, request};
use super::manifest::{Holder, Manifests, grace_seconds, restrict};
use super::record::{self, Phase, Record};
use super::store::{CONFLICT_ATTEMPTS, Change, Store};
use super::view::View;
use super::{exec, script};
use crate::labels;

/// How long a call waits for the watches to notice progress, before it returns.
const WAIT: Duration = Duration::from_secs(3);
/// Time after which a start whose Pod has no node is refused, so that another site can take the instance.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// Time after which a start fails whose Pod has a node but does not run. It includes pulling the image.
const CREATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// How the scheduler says that nodes are cordoned, and the taint of those.
const CORDONED_NODES: &str = "node(s) were unschedulable";
const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

/// Records a start, creates its Pod, and waits briefly for it to run.
pub async fn prepare(
    store: &Store,
    epoch: u64,
    start: Start,
    spec: &PrepareRequest,
) -> Result<Process, Status> {
    let holder = Holder::of(spec, start);
    let host = &store.host;
    let manifests = Manifests {
        request: spec,
        start,
        host,
        epoch,
    };
    // The record moves if the instance now has another volume, or if its claim is being deleted.
    let last = store.find(start.space, start.instance);
    if let Some(last) = last.filter(|last| last.holder != holder || last.is_deleted) {
        if follows(&last.record, start)? {
            forget(store, epoch, last.holder).await?;
        } else if last.holder != holder {
            return process(Some(last));
        }
    }
    let view = match begin(store, epoch, &manifests).await {
        Err(status) if status.code() == Code::InvalidArgument => {
            return Ok(Process {
                start: Some(start),
                state: State::NotStarted.into(),
                text: status.message().to_owned(),
                ..Process::default()
            });
        }
        other => other?,
    };
    let is_pending = |view: &View| view.record.is_live() && view.record.binding.is_none();
    let Some(view) = view.clone().filter(is_pending) else {
        return process(view);
    };
    let problem = view.problem.clone();
    if view.pod.is_none() {
        grow_claim(store, &view, spec.volume.map_or(0, |volume| volume.bytes)).await?;
        match create_pod(store, manifests.pod(store.config.host_network)).await? {
            Creation::Done => {}
            Creation::Forbidden(reason) => return finish(store, epoch, &view, Phase::Refused, &reason).await,
            Creation::Invalid(reason) => {
                return finish(store, epoch, &view, Phase::NotStarted, &reason).await;
            }
        }
    }
    if view.record.follows_exit && holder.is_claim && problem.contains(CORDONED_NODES) {
        tolerate_cordon(store, &view.record.pod).await?;
    }
    let slot = store.slot(holder);
    let waited = {
        let mut preparing = slot.preparing.lock();
        preparing.take_if(|(number, _)| *number != start.number);
        preparing
            .get_or_insert((start.number, Instant::now()))
            .1
            .elapsed()
    };
    match view.pod.as_ref().is_some_and(|pod| pod.is_scheduled) {
        false if waited > SCHEDULING_TIMEOUT => finish(store, epoch, &view, Phase::Refused, &problem).await,
        true if waited > CREATION_TIMEOUT => finish(store, epoch, &view, Phase::NotStarted, &problem).await,
        _ => process(wait(store, holder, |view| !view.is_some_and(is_pending)).await),
    }
}

/// Returns whether `start` is newer than a record that has ended, and false if it is the record's own.
fn follows(record: &Record, start: Start) -> Result<bool, Status> {
    let is_own = record.instance == start.instance;
    match record.phase {
        Phase::Forgotten => Ok(true),
        _ if is_own && record.number == start.number => Ok(false),
        _ if is_own && record.number > start.number => {
            Err(Status::failed_precondition("a newer start has been made"))
        }
        _ if record.is_live() => Err(Status::failed_precondition(format!(
            "Pod {} may still be running",
            record.pod
        ))),
        _ if !is_own => Err(Status::failed_precondition(format!(
            "instance {} has the volume",
            record.instance
        ))),
        _ => Ok(true),
    }
}

/// Writes a start's record unless it exists.
async fn begin(store: &Store, epoch: u64, manifests: &Manifests<'_>) -> Result<Option<View>, Status> {
    let start = manifests.start;
    let holder = Holder::of(manifests.request, manifests.start);
    let known = store.slot(holder).view.borrow().clone();
    if known.is_some_and(|view| view.is_deleted && view.record.phase == Phase::Forgotten)
        && store.sync(holder).await?.is_some()
    {
        return Err(Status::unavailable(format!(
            "{} is still being deleted",
            holder.name(&store.host)
        )));
    }
    let apply = |record: &mut Option<Record>| {
        if record
            .as_ref()
            .map_or(Ok(true), |record| follows(record, start))?
        {
            *record = Some(Record {
                instance: start.instance,
                number: start.number,
                pod: manifests.pod_name(),
                follows_exit: record.as_ref().is_some_and(Record::has_exited_by_itself),
                ..Record::default()
            });
        }
        Ok(())
    };
    store
        .update(
            holder,
            Some(Change {
                epoch,
                manifests: Some(manifests),
                apply: &apply,
            }),
        )
        .await
}

enum Creation {
    Done,
    /// A quota or a policy forbids the Pod for now.
    Forbidden(String),
    Invalid(String),
}

async fn create_pod(store: &Store, manifest: Result<Value, String>) -> Result<Creation, Status> {
    let mut manifest = match manifest {
        Ok(manifest) => manifest,
        Err(reason) => return Ok(Creation::Invalid(reason)),
    };
    let create = async |manifest: Value| {
        let pod: Pod = from_manifest(manifest)?;
        let options = PostParams::default();
        request("create the Pod", || store.pods.create(&options, &pod)).await
    };
    let mut created = create(manifest.clone()).await;
    if created
        .as_ref()
        .is_err_and(|error| error.code == FORBIDDEN && error.message.contains("violates PodSecurity"))
    {
        restrict(&mut manifest);
        created = create(manifest).await;
    }
    match created {
        Err(error) if error.is_invalid() => Ok(Creation::Invalid(error.message)),
        Err(error) if error.code == FORBIDDEN => Ok(Creation::Forbidden(error.message)),
        other => Ok(except(CONFLICT, other).map(|_| Creation::Done)?),
    }
}

/// Raises a claim's request to `bytes`. If its storage class does not allow that, the instance starts with the size that it has.
async fn grow_claim(store: &Store, view: &View, bytes: u64) -> Result<(), Status> {
    if !view.holder.is_claim || bytes <= view.bytes {
        return Ok(());
    }
    let api = store.holders(true);
    let name = view.holder.name(&store.host);
    let patch = Patch::Merge(json!({"spec": {"resources": {"requests": {"storage": bytes.to_string()}}}}));
    let options = PatchParams::default();
    match request(&format!("grow claim {name}"), || {
        api.patch(&name, &options, &patch)
    })
    .await
    {
        Err(error) if error.is_invalid() || error.code == FORBIDDEN => {
            tracing::warn!(error = error.message, "a claim keeps its size");
            Ok(())
        }
        other => Ok(other.map(drop)?),
    }
}

/// Lets a Pod that has found no other node run on a cordoned one, as Kubernetes would restart a container there.
async fn tolerate_cordon(store: &Store, name: &str) -> Result<(), Status> {
    let spec = store.read_pod(name).await?.and_then(|pod| pod.spec);
    let mut tolerations = spec.and_then(|spec| spec.tolerations).unwrap_or_default();
    if tolerations
        .iter()
        .all(|toleration| toleration.key.as_deref() != Some(CORDON_TAINT))
    {
        tolerations.push(from_manifest(
            json!({"key": CORDON_TAINT, "operator": "Exists", "effect": "NoSchedule"}),
        )?);
        let patch = Patch::Merge(json!({"spec": {"tolerations": tolerations}}));
        let options = PatchParams::default();
        request(&format!("update Pod {name}"), || {
            store.pods.patch(name, &options, &patch)
        })
        .await?;
    }
    Ok(())
}

/// Writes the start script to a prepared Pod. Its gate opens only once, so a repetition has no effect.
pub async fn launch(store: &Store, epoch: u64, launch: LaunchRequest) -> Result<Process, Status> {
    let unprepared = || Status::failed_precondition("the start has not been prepared, or a newer one has");
    let view = store.find_start(launch.start).map_err(|_| unprepared())?;
    // This stores the fencing token before the effect.
    let view = edit(store, epoch, &view, &|_| {}).await?.ok_or_else(unprepared)?;
    match (view.record.phase, &view.record.binding) {
        (Phase::Prepared, Some(_)) if view.problem.is_empty() => {}
        (Phase::Prepared, _) => return Err(Status::unavailable(view.problem)),
        _ => return process(Some(view)),
    }
    if launch.command.is_empty() {
        return finish(store, epoch, &view, Phase::NotStarted, "a Pod needs `command`").await;
    }
    let (line, start) = script::launch(&launch);
    let output = exec::run(store, &view.record.pod, &line, start.as_bytes()).await?;
    if output.starts_with(script::CANNOT_RUN) {
        return finish(store, epoch, &view, Phase::NotStarted, output.trim()).await;
    }
    let launched = |record: &mut Record| {
        if record.phase == Phase::Prepared {
            record.phase = Phase::Launched;
        }
    };
    process(edit(store, epoch, &view, &launched).await?)
}

/// Fails a start that has not been launched.
pub async fn abort(store: &Store, epoch: u64, start: Option<Start>, reason: &str) -> Result<Process, Status> {
    let view = store.find_start(start)?;
    // An interrupted launch may have opened the gate, so the Pod has to end first.
    let stop = |record: &mut Record| {
        record.failure = Some(record::truncated(reason));
        record.stop(1);
    };
    edit(store, epoch, &view, &stop).await?;
    await_end(store, &view).await
}

/// Deletes a start's Pod, and returns only once there is evidence of its end.
pub async fn stop(store: &Store, epoch: u64, stop: StopRequest) -> Result<(), Status> {
    let start = stop.start.unwrap_or_default();
    let Some(view) = store
        .find(start.space, start.instance)
        .filter(|view| view.record.number <= start.number)
    else {
        return Ok(());
    };
    edit(store, epoch, &view, &|record| {
        record.stop(grace_seconds(stop.grace_ms))
    })
    .await?;
    await_end(store, &view).await?;
    if stop.forget {
        forget(store, epoch, view.holder).await?;
    }
    Ok(())
}

/// Waits for as long as a start is live. The watches keep its view current.
async fn await_end(store: &Store, view: &View) -> Result<Process, Status> {
    let is_over = |latest: Option<&View>| {
        latest.is_none_or(|latest| !latest.record.is_live() || latest.record.pod != view.record.pod)
    };
    loop {
        let latest = wait(store, view.holder, is_over).await;
        if is_over(latest.as_ref()) {
            return process(latest);
        }
    }
}

/// Marks a record that has ended as forgotten. That deletes its holder, unless it is a claim.
async fn forget(store: &Store, epoch: u64, holder: Holder) -> Result<(), Status> {
    let apply = |record: &mut Option<Record>| match record {
        Some(record) if record.is_live() => Err(Status::failed_precondition(format!(
            "Pod {} may still be running",
            record.pod
        ))),
        _ => {
            record
                .iter_mut()
                .for_each(|record| record.phase = Phase::Forgotten);
            Ok(())
        }
    };
    store
        .update(
            holder,
            Some(Change {
                epoch,
                manifests: None,
                apply: &apply,
            }),
        )
        .await
        .map(drop)
}

/// Deletes a claim, and returns once it is gone.
pub async fn erase(store: &Store, epoch: u64, Volume { space, id, .. }: Volume) -> Result<(), Status> {
    let holder = Holder {
        space,
        id,
        is_claim: true,
    };
    forget(store, epoch, holder).await?;
    let api = store.holders(true);
    let name = holder.name(&store.host);
    let options = DeleteParams::default();
    request(&format!("delete claim {name}"), || {
        api.delete_opt(&name, &options)
    })
    .await?;
    wait(store, holder, |view| view.is_none()).await;
    match store.sync(holder).await? {
        None => Ok(()),
        Some(_) => Err(Status::unavailable(format!(
            "claim {name} is still being deleted"
        ))),
    }
}

/// Sets a Pod's role label and its readiness gate.
pub async fn publish(store: &Store, epoch: u64, publish: PublishRequest) -> Result<(), Status> {
    let name = store.running_pod(publish.start)?;
    let role = Some(publish.role).filter(|role| !role.is_empty());
    let status = if publish.ready { "True" } else { "False" };
    let options = PatchParams::default();
    let operation = format!("set the readiness of Pod {name}");
    for _ in 0..CONFLICT_ATTEMPTS {
        let version = store
            .patch_pod(&name, epoch, &json!({labels::ROLE: role}))
            .await?;
        let patch = Patch::Strategic(json!({
            "metadata": {"resourceVersion": version},
            "status": {"conditions": [{"type": labels::READY, "status": status}]},
        }));
        let patched = request(&operation, || store.pods.patch_status(&name, &options, &patch)).await;
        if except(CONFLICT, patched)?.is_some() {
            return Ok(());
        }
    }
    Err(Status::unavailable(format!("Pod {name} keeps changing")))
}

/// Changes the record in `view`, unless another has replaced it.
async fn edit(
    store: &Store,
    epoch: u64,
    view: &View,
    change: &(dyn Fn(&mut Record) + Sync),
) -> Result<Option<View>, Status> {
    let apply = |record: &mut Option<Record>| {
        let own = record.as_mut().filter(|record| record.pod == view.record.pod);
        own.map(change)
            .ok_or_else(|| Status::failed_precondition("the start's record has been replaced"))
    };
    store
        .update(
            view.holder,
            Some(Change {
                epoch,
                manifests: None,
                apply: &apply,
            }),
        )
        .await
}

/// Ends a start whose gate is known to be closed.
async fn finish(store: &Store, epoch: u64, view: &View, phase: Phase, text: &str) -> Result<Process, Status> {
    process(edit(store, epoch, view, &|record| record.finish(phase, text)).await?)
}

/// Returns a holder's view once it meets a condition, or after [`WAIT`].
async fn wait(store: &Store, holder: Holder, is_met: impl Fn(Option<&View>) -> bool) -> Option<View> {
    let slot = store.slot(holder);
    let mut views = slot.view.subscribe();
    let _ = timeout(WAIT, views.wait_for(|view| is_met(view.as_ref()))).await;
    slot.view.borrow().clone()
}

fn process(view: Option<View>) -> Result<Process, Status> {
    let process = view.and_then(|view| view.process());
    process.ok_or_else(|| Status::not_found("the start's record has been removed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_follows_only_an_older_one_that_has_ended() {
        for (instance, number, phase, expected) in [
            (1, 4, Phase::Ended, Some(true)),
            (1, 4, Phase::Launched, None),
            (1, 5, Phase::Ended, Some(false)),
            (1, 6, Phase::Ended, None),
            (2, 1, Phase::Ended, None),
            (2, 9, Phase::Forgotten, Some(true)),
        ] {
            let record = Record {
                instance,
                number,
                phase,
                ..Record::default()
            };
            let start = Start {
                space: 1,
                instance: 1,
                number: 5,
            };
            assert_eq!(follows(&record, start).ok(), expected, "{record:?}");
        }
    }
}
