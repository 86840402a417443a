//! How faults act on the simulated controllers and their links.

use std::sync::Arc;
use std::time::Duration;

use storage::memory::MemoryDisk;

use super::{CrashKind, World};
use crate::fault::{self, FaultTarget};
use crate::plan::{Plan, SyncDelay};
use crate::trace::Trace;

impl FaultTarget for World {
    fn plan(&self) -> &Plan {
        &self.plan
    }

    fn trace(&self) -> &Trace {
        &self.trace
    }

    fn now_ms(&self) -> u64 {
        self.sim.elapsed().as_millis() as u64
    }

    fn nodes(&self) -> usize {
        self.controllers.len()
    }

    fn is_down(&self, node: usize) -> bool {
        self.down[node]
    }

    fn take_down(&mut self, node: usize, kind: CrashKind) {
        if self.down[node] {
            return;
        }
        self.down[node] = true;
        let controller = self.controllers[node].clone();
        self.trace
            .note(&format!("{} goes down: {kind:?}", controller.name));
        controller.clear_core();
        let others = self.others(node);
        if kind == CrashKind::PowerLoss {
            // Partition the host during the crash, so that peers do not see its connections close.
            others
                .iter()
                .for_each(|other| self.sim.partition(controller.name.as_str(), other.as_str()));
        }
        if kind == CrashKind::Killed {
            self.links.mark_down(&controller.name);
        }
        self.sim.crash(controller.name.as_str());
        if kind == CrashKind::PowerLoss {
            others
                .iter()
                .for_each(|other| self.sim.repair(controller.name.as_str(), other.as_str()));
        }
        kind.apply_to(&controller.disk, &mut self.rng);
    }

    fn bring_up(&mut self, node: usize) {
        if self.down[node] && !self.destroyed[node] {
            self.down[node] = false;
            self.trace
                .note(&format!("{} comes up", self.controllers[node].name));
            self.links.mark_up(&self.controllers[node].name);
            self.sim.bounce(self.controllers[node].name.as_str());
        }
    }

    fn disk(&self, node: usize) -> &Arc<MemoryDisk> {
        &self.controllers[node].disk
    }

    fn set_sync_delay(&mut self, node: usize, delay: SyncDelay) {
        *self.controllers[node].sync_delay.lock() = delay;
    }

    fn block(&mut self, link: fault::Link) -> bool {
        self.links.block(self.link(link))
    }

    fn unblock(&mut self, link: fault::Link) {
        self.links.unblock(&self.link(link));
    }

    fn reset(&mut self, pair: fault::Link) {
        let (a, b) = self.link(pair);
        self.links.reset(&a, &b);
    }

    fn refuse(&mut self, link: fault::Link) -> bool {
        self.links.refuse(self.link(link))
    }

    fn admit(&mut self, link: fault::Link) {
        self.links.admit(&self.link(link));
    }

    fn set_latency(&mut self, pair: fault::Link, max_ms: u64) {
        let (a, b) = self.link(pair);
        let max = Duration::from_millis(max_ms);
        self.sim.set_link_max_message_latency(a.as_str(), b.as_str(), max);
    }
}
