//! The cycle that reads a holder and its Pod, advances the record, writes it back, and then acts on the Pod.
//!
//! Decisions never rest on a cache. The result of the last cycle is kept as a [`View`], from which `List` is served,
//! also while the API server is down. Cycles of one holder do not overlap, so its view never goes back in time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolumeClaim, Pod};
use kube::api::{ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use proto::driver::{Call, Start};
use serde_json::{Value, json};
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::DriverConfig;
use super::api::{ApiError, CONFLICT, FORBIDDEN, NOT_FOUND, except, from_manifest, request};
use super::manifest::{Holder, Manifests};
use super::record::{self, Observation, Phase, Record};
use super::view::View;
use crate::labels;

/// Number of cycles that may end in a conflict before the call fails.
pub const CONFLICT_ATTEMPTS: u32 = 8;
/// Maximum number of cycles that run concurrently in the background.
pub const CONCURRENT_CYCLES: usize = 16;

/// What is kept in memory about a holder.
#[derive(Default)]
pub struct Slot {
    cycle: tokio::sync::Mutex<()>,
    /// `None` if the holder does not exist.
    pub view: watch::Sender<Option<View>>,
    /// The start number that is being prepared, and since when.
    pub preparing: Mutex<Option<(u64, Instant)>>,
}

/// A call's change to a record.
pub struct Change<'a> {
    /// The call's fencing token.
    pub epoch: u64,
    /// The objects of a start that the change may begin.
    pub manifests: Option<&'a Manifests<'a>>,
    pub apply: &'a (dyn Fn(&mut Option<Record>) -> Result<(), Status> + Sync),
}

/// The objects of one host.
pub struct Store {
    pub config: DriverConfig,
    /// The value of [`labels::HOST`].
    pub host: String,
    pub pods: Api<Pod>,
    /// The highest fencing token in a call or a record.
    epoch: AtomicU64,
    /// The highest fencing token in a call. 0 before the first.
    pub own_epoch: watch::Sender<u64>,
    loaded: OnceCell<()>,
    slots: Mutex<BTreeMap<Holder, Arc<Slot>>>,
}

impl Store {
    pub fn new(config: DriverConfig, host: u64) -> Store {
        Store {
            pods: Api::namespaced(config.client.clone(), &config.namespace),
            host: format!("{host:016x}"),
            config,
            epoch: AtomicU64::new(0),
            own_epoch: watch::Sender::new(0),
            loaded: OnceCell::new(),
            slots: Mutex::default(),
        }
    }

    pub fn holders(&self, is_claim: bool) -> Api<DynamicObject> {
        let resource = if is_claim {
            ApiResource::erase::<PersistentVolumeClaim>(&())
        } else {
            ApiResource::erase::<ConfigMap>(&())
        };
        Api::namespaced_with(self.config.client.clone(), &self.config.namespace, &resource)
    }

    /// Returns the label selector of the host's objects.
    pub fn selector(&self) -> String {
        format!("{}={}", labels::HOST, self.host)
    }

    /// Waits until all records have been read and stamped once, and checks a call's fencing token, which it returns.
    pub async fn admit(&self, call: &Option<Call>) -> Result<u64, Status> {
        let epoch = call.as_ref().map_or(0, |call| call.epoch);
        self.own_epoch
            .send_if_modified(|own| std::mem::replace(own, epoch.max(*own)) < epoch);
        self.loaded.get_or_try_init(|| self.load()).await?;
        check_epoch(epoch, self.epoch.fetch_max(epoch, Ordering::SeqCst)).map(|()| epoch)
    }

    async fn load(&self) -> Result<(), Status> {
        let mut holders = Vec::new();
        let selected = ListParams::default().labels(&self.selector());
        for (is_claim, operation) in [(true, "list claims"), (false, "list ConfigMaps")] {
            let api = self.holders(is_claim);
            let listed = request(operation, || api.list_metadata(&selected)).await?;
            holders.extend(
                listed
                    .iter()
                    .filter_map(|object| Holder::parse(object.annotations())),
            );
        }
        let epoch = *self.own_epoch.borrow();
        let is_stamped = |holder| {
            let slot = self.slot(holder);
            let view = slot.view.borrow();
            view.as_ref().is_some_and(|view| view.record.epoch >= epoch)
        };
        holders.retain(|holder| !is_stamped(*holder));
        let cycles = futures::stream::iter(holders).map(|holder| async move {
            match self.sync(holder).await {
                // Every call about this holder fails, so the others can proceed.
                Err(status) if status.code() == Code::DataLoss => Ok(()),
                // The record has been stamped, and only acting on it has failed.
                Err(_) if is_stamped(holder) => Ok(()),
                other => other.map(drop),
            }
        });
        cycles.buffer_unordered(CONCURRENT_CYCLES).try_collect().await
    }

    pub fn slot(&self, holder: Holder) -> Arc<Slot> {
        self.slots.lock().entry(holder).or_default().clone()
    }

    /// Returns all views, and drops the unused slots of holders that do not exist.
    pub fn views(&self) -> Vec<View> {
        let mut slots = self.slots.lock();
        slots.retain(|_, slot| slot.view.borrow().is_some() || Arc::strong_count(slot) > 1);
        slots
            .values()
            .filter_map(|slot| slot.view.borrow().clone())
            .collect()
    }

    /// Returns the view with an instance's last start, unless the instance has been forgotten.
    pub fn find(&self, space: u32, instance: u64) -> Option<View> {
        let slots = self.slots.lock();
        let first = |id| Holder {
            space,
            id,
            is_claim: false,
        };
        // Most instances use the holder with their own ID.
        let own = slots.range(first(instance)..).take(2);
        let all = own.chain(
            slots
                .range(first(0)..)
                .take_while(|(holder, _)| holder.space == space),
        );
        all.filter(|(holder, _)| holder.space == space)
            .find_map(|(_, slot)| {
                let view = slot.view.borrow();
                let is_match =
                    |view: &&View| view.record.instance == instance && view.record.phase != Phase::Forgotten;
                view.as_ref().filter(is_match).cloned()
            })
    }

    /// Returns the view of a start, which must be its instance's last.
    pub fn find_start(&self, start: Option<Start>) -> Result<View, Status> {
        let Start {
            space,
            instance,
            number,
        } = start.unwrap_or_default();
        let view = self
            .find(space, instance)
            .filter(|view| view.record.number == number);
        view.ok_or_else(|| Status::not_found("the start has no Pod"))
    }

    /// Returns the name of a start's Pod, if commands may be running in it.
    pub fn running_pod(&self, start: Option<Start>) -> Result<String, Status> {
        let record = self.find_start(start)?.record;
        let is_running = record.is_live() && record.binding.is_some();
        is_running
            .then_some(record.pod)
            .ok_or_else(|| Status::not_found("the Pod is not running"))
    }

    /// Runs a cycle that only observes.
    pub async fn sync(&self, holder: Holder) -> Result<Option<View>, Status> {
        self.update(holder, None).await
    }

    /// Runs cycles until one has no conflict.
    pub async fn update(&self, holder: Holder, change: Option<Change<'_>>) -> Result<Option<View>, Status> {
        let slot = self.slot(holder);
        let _cycle = slot.cycle.lock().await;
        for _ in 0..CONFLICT_ATTEMPTS {
            if self.cycle(holder, &slot, change.as_ref()).await? {
                return Ok(slot.view.borrow().clone());
            }
        }
        Err(Status::unavailable(format!(
            "{} keeps changing",
            holder.name(&self.host)
        )))
    }

    /// Returns false after a conflict.
    async fn cycle(&self, holder: Holder, slot: &Slot, change: Option<&Change<'_>>) -> Result<bool, Status> {
        let api = self.holders(holder.is_claim);
        let name = holder.name(&self.host);
        let mut object = request(&format!("read {name}"), || api.get_opt(&name)).await?;
        let stored = object.as_ref().map(parse_record).transpose()?;
        let mut record = stored.clone();
        let (mut pod, problem) = self.observe(object.as_ref(), &mut record).await?;
        let highest = record.as_ref().map_or(0, |record| record.epoch);
        self.epoch.fetch_max(highest, Ordering::SeqCst);
        let epoch = change.map_or(*self.own_epoch.borrow(), |change| change.epoch);
        check_epoch(epoch, highest)?;
        if let Some(change) = change {
            (change.apply)(&mut record)?;
        }
        let Some(mut record) = record else {
            slot.view.send_replace(None);
            return Ok(true);
        };
        record.epoch = epoch;
        if let Some(previous) = pod.take_if(|pod| pod.name_any() != record.pod) {
            self.release_pod(&previous, true).await?;
        }
        if stored.as_ref() != Some(&record) {
            let manifests = change.and_then(|change| change.manifests);
            match self.write(holder, object.as_ref(), &record, manifests).await {
                Ok(written) => object = Some(written),
                Err(error) if error.code == CONFLICT => return Ok(false),
                Err(error) if object.is_none() && (error.is_invalid() || error.code == FORBIDDEN) => {
                    return Err(Status::invalid_argument(error.message));
                }
                Err(error) => return Err(error.into()),
            }
        }
        let view = object.map(|object| View::new(holder, &object, record.clone(), problem, pod.as_ref()));
        slot.view.send_replace(view);
        self.act(holder, &record, pod.as_ref()).await?;
        if record.phase == Phase::Forgotten && !holder.is_claim {
            let options = DeleteParams::default();
            request(&format!("delete {name}"), || api.delete_opt(&name, &options)).await?;
        }
        Ok(true)
    }

    /// Reads a record's Pod and advances the record. Returns the Pod and the start's problem.
    async fn observe(
        &self,
        holder: Option<&DynamicObject>,
        record: &mut Option<Record>,
    ) -> Result<(Option<Pod>, String), ApiError> {
        let (Some(holder), Some(record)) = (holder, record) else {
            return Ok((None, String::new()));
        };
        let pod = self.read_pod(&record.pod).await?;
        let nodes = Api::<Node>::all(self.config.client.clone());
        let node = match record.node_to_read(pod.as_ref()) {
            Some(name) => request(&format!("read node {name}"), || nodes.get_opt(&name)).await?,
            None => None,
        };
        let problem = record.observe(Observation {
            pod: pod.as_ref(),
            node: node.as_ref(),
            is_confirmed_stopped: holder.annotations().get(labels::CONFIRMED_STOPPED) == Some(&record.pod),
        });
        Ok((pod, problem))
    }

    /// Creates a holder, or replaces its record if it has not changed since it was read.
    async fn write(
        &self,
        holder: Holder,
        old: Option<&DynamicObject>,
        record: &Record,
        manifests: Option<&Manifests<'_>>,
    ) -> Result<DynamicObject, ApiError> {
        let api = self.holders(holder.is_claim);
        let name = holder.name(&self.host);
        let mut object = match (manifests, old) {
            (Some(manifests), None) => manifests.holder(&self.config.storage_class),
            (Some(manifests), Some(_)) => json!({"metadata": manifests.metadata()}),
            (None, _) => json!({}),
        };
        let mut finalizers = old.map(|old| old.finalizers().to_vec()).unwrap_or_default();
        let is_deleted = old.is_some_and(|old| old.metadata.deletion_timestamp.is_some());
        if record.phase == Phase::Forgotten {
            finalizers.retain(|name| name != labels::FINALIZER);
        } else if !is_deleted && !finalizers.iter().any(|name| name == labels::FINALIZER) {
            finalizers.push(labels::FINALIZER.to_owned());
        }
        object["metadata"]["finalizers"] = finalizers.into();
        object["metadata"]["annotations"][labels::RECORD] = json!(record).to_string().into();
        let Some(old) = old else {
            let object = from_manifest(object)?;
            let options = PostParams::default();
            return request(&format!("create {name}"), || api.create(&options, &object)).await;
        };
        object["metadata"]["resourceVersion"] = old.resource_version().into();
        let patch = Patch::Merge(object);
        let options = PatchParams::default();
        request(&format!("update {name}"), || api.patch(&name, &options, &patch)).await
    }

    /// Carries out what a stored record implies.
    async fn act(&self, holder: Holder, record: &Record, pod: Option<&Pod>) -> Result<(), Status> {
        match (pod, record.stop_grace_seconds) {
            (Some(pod), Some(grace)) if record.is_live() => self.delete_pod(pod, grace).await?,
            (Some(pod), grace) if !record.is_live() => {
                // A Pod that has ended by itself stays for inspection until the next start.
                let is_kept =
                    grace.is_none() && record.phase != Phase::Forgotten && record::exit(pod).is_some();
                self.release_pod(pod, !is_kept).await?;
            }
            (Some(pod), None) if stamp(pod) < record.epoch => {
                // A released agent's Pod also lacks this label.
                let labels = json!({labels::SPACE: holder.space.to_string()});
                self.patch_pod(&record.pod, record.epoch, &labels).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Sets labels of a Pod and stamps it, unless a later agent has. Returns its new `resourceVersion`.
    pub async fn patch_pod(&self, name: &str, epoch: u64, labels: &Value) -> Result<Option<String>, Status> {
        let options = PatchParams::default();
        for _ in 0..CONFLICT_ATTEMPTS {
            let pod = self
                .read_pod(name)
                .await?
                .ok_or_else(|| Status::not_found("the Pod has been removed"))?;
            check_epoch(epoch, stamp(&pod))?;
            let patch = Patch::Merge(json!({"metadata": {
                "resourceVersion": pod.resource_version(),
                "labels": labels,
                "annotations": {labels::EPOCH: epoch.to_string()},
            }}));
            let patched = request(&format!("label Pod {name}"), || {
                self.pods.patch(name, &options, &patch)
            })
            .await;
            if let Some(pod) = except(CONFLICT, patched)? {
                return Ok(pod.resource_version());
            }
        }
        Err(Status::unavailable(format!("Pod {name} keeps changing")))
    }

    pub async fn read_pod(&self, name: &str) -> Result<Option<Pod>, ApiError> {
        request(&format!("read Pod {name}"), || self.pods.get_opt(name)).await
    }

    async fn delete_pod(&self, pod: &Pod, grace_seconds: u32) -> Result<(), ApiError> {
        if !record::is_deleted(pod) {
            let name = pod.name_any();
            let options = DeleteParams::default().grace_period(grace_seconds);
            request(&format!("delete Pod {name}"), || {
                self.pods.delete_opt(&name, &options)
            })
            .await?;
        }
        Ok(())
    }

    /// Removes the finalizer from a Pod that has no live record.
    pub async fn release_pod(&self, pod: &Pod, delete: bool) -> Result<(), ApiError> {
        if delete {
            self.delete_pod(pod, 1).await?;
        }
        if pod.finalizers().iter().any(|name| name == labels::FINALIZER) {
            let patch = Patch::Strategic(
                json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [labels::FINALIZER]}}),
            );
            let name = pod.name_any();
            let options = PatchParams::default();
            except(
                NOT_FOUND,
                request(&format!("release Pod {name}"), || {
                    self.pods.patch(&name, &options, &patch)
                })
                .await,
            )?;
        }
        Ok(())
    }
}

/// Returns the fencing token with which a Pod or a Service is stamped.
pub fn stamp(object: &impl ResourceExt) -> u64 {
    object
        .annotations()
        .get(labels::EPOCH)
        .and_then(|epoch| epoch.parse().ok())
        .unwrap_or(0)
}

/// Fails if another agent has used a higher fencing token.
pub fn check_epoch(epoch: u64, highest: u64) -> Result<(), Status> {
    if epoch < highest {
        Err(Status::failed_precondition(format!(
            "epoch {epoch} is stale; an agent has used {highest}"
        )))
    } else {
        Ok(())
    }
}

fn parse_record(holder: &DynamicObject) -> Result<Record, Status> {
    let text = holder
        .annotations()
        .get(labels::RECORD)
        .map_or("", String::as_str);
    serde_json::from_str(text).map_err(|error| {
        Status::data_loss(format!(
            "annotation {} of {} is corrupt: {error}",
            labels::RECORD,
            holder.name_any()
        ))
    })
}
