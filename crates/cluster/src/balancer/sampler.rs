//! Samples the load of this node, and of the data partitions that it leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use env::Blocking;
use machine::record::{kv, ownership};
use machine::{View, ViewError};
use node::Core;
use proto::peer::{NodeLoad, PartitionLoad, QuotaUse, SlotLoad};
use tokio::runtime::Handle;
use types::{PartitionId, Slot};

use super::quotas::QuotaTracker;

/// The counters at the previous sample.
#[derive(Default)]
pub(super) struct Sampler {
    at: Duration,
    busy: Duration,
    partitions: BTreeMap<PartitionId, Reading>,
    quotas: QuotaTracker,
}

struct Reading {
    term: u64,
    applied: u64,
    apply_time: Duration,
    usage: Usage,
}

/// The space that a partition's key spaces use.
#[derive(Clone, Default)]
struct Usage {
    sizes: BTreeMap<Slot, u64>,
    quotas: Vec<QuotaUse>,
}

fn read_usage(view: &dyn View) -> Result<Usage, ViewError> {
    let mut usage = Usage::default();
    for (space, _) in ownership::served_spaces(view, 0)? {
        let namespace = kv::namespace(view, space)?;
        *usage.sizes.entry(space.slot).or_default() += namespace.total_bytes;
        usage.quotas.push(QuotaUse {
            namespace: space.namespace.0,
            used_bytes: namespace.used_bytes(),
            quota_bytes: namespace.quota_bytes(),
            rejects_writes: false,
        });
    }
    Ok(usage)
}

impl Sampler {
    /// Returns the load since the previous call.
    pub(super) async fn sample(&mut self, core: &Arc<Core>) -> NodeLoad {
        let now = core.env().clock.now();
        let elapsed_s = now.saturating_sub(self.at).as_secs_f64().max(1e-3);
        let percent = |time: Duration| (100.0 * time.as_secs_f64() / elapsed_s).min(100.0) as u32;
        let writes = core.metrics().slot_writes.iter();
        let writes: Vec<u64> = writes.map(|count| count.swap(0, Ordering::Relaxed)).collect();
        let rejections = std::mem::take(&mut *core.metrics().quota_rejections.lock());
        let runtime = Handle::current().metrics();
        let workers = runtime.num_workers();
        // The runtime measures real time, which a simulation must not depend on.
        let busy = match core.env().blocking {
            Blocking::Pool => (0..workers)
                .map(|worker| runtime.worker_total_busy_duration(worker))
                .sum(),
            Blocking::Inline => Duration::ZERO,
        };
        let mut load = NodeLoad {
            busy_percent: percent(busy.saturating_sub(self.busy) / workers as u32),
            workers: workers as u32,
            partitions: Vec::new(),
            quotas: Vec::new(),
        };
        self.at = now;
        self.busy = busy;
        let mut earlier = std::mem::take(&mut self.partitions);
        for replica in core.led_here() {
            let partition = replica.partition();
            let before = earlier.remove(&partition);
            let Some(reading) = read(core, replica, before.as_ref()).await else {
                continue;
            };
            if let Some(before) = before.filter(|before| before.term == reading.term) {
                let slots = reading.usage.sizes.iter().map(|(slot, size_bytes)| SlotLoad {
                    slot: slot.0.into(),
                    size_bytes: *size_bytes,
                    writes_per_second: (writes[usize::from(slot.0)] as f64 / elapsed_s).round() as u64,
                });
                load.partitions.push(PartitionLoad {
                    partition: partition.0,
                    apply_percent: percent(reading.apply_time.saturating_sub(before.apply_time)),
                    slots: slots.collect(),
                });
            }
            self.partitions.insert(partition, reading);
        }
        let quotas = self.partitions.values().flat_map(|reading| &reading.usage.quotas);
        load.quotas = self.quotas.select(quotas.copied(), &rejections);
        load
    }
}

/// Returns `None` for the meta partition, and after a read error, which the apply loop reports.
async fn read(core: &Core, replica: raft::Replica, before: Option<&Reading>) -> Option<Reading> {
    if replica.partition() == PartitionId::META {
        return None;
    }
    let indexes = replica.log_indexes();
    let apply_time = replica.apply_time();
    let usage = match before.filter(|before| before.applied == indexes.applied) {
        Some(before) => before.usage.clone(),
        None => {
            let usage = core.env().blocking.run(move || read_usage(&*replica.view()));
            usage.await.ok()?.ok()?
        }
    };
    Some(Reading {
        term: indexes.term,
        applied: indexes.applied,
        apply_time,
        usage,
    })
}
