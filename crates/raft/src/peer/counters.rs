//! Transport counters, exported as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters of all lanes.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) frames_in: AtomicU64,
    pub(super) frames_out: AtomicU64,
    pub(super) messages_in: AtomicU64,
    pub(super) messages_out: AtomicU64,
    pub(super) lost: AtomicU64,
    pub(super) refusals: AtomicU64,
    pub(super) unknown_nodes: AtomicU64,
    pub(super) refused_by: AtomicU64,
}

impl Counters {
    pub(super) fn count_in(&self, frames: usize) {
        self.messages_in.fetch_add(1, Ordering::Relaxed);
        self.frames_in.fetch_add(frames as u64, Ordering::Relaxed);
    }

    pub(super) fn count_out(&self, frames: usize) {
        self.messages_out.fetch_add(1, Ordering::Relaxed);
        self.frames_out.fetch_add(frames as u64, Ordering::Relaxed);
    }

    pub(super) fn count_lost(&self) {
        self.lost.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }
}

/// Transport counters since the process started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeersStats {
    /// Frames received.
    pub frames_in: u64,
    /// Response frames sent.
    pub replies_out: u64,
    /// Messages received. A message is a batch of frames.
    pub messages_in: u64,
    /// Messages sent in response.
    pub messages_out: u64,
    /// Control connections lost.
    pub connections_lost: u64,
    /// Hellos that this node rejected.
    pub refusals: u64,
    /// Rejected hellos from unknown nodes of this cluster, which suggest that the local peer list is stale.
    pub unknown_nodes: u64,
    /// Hellos from this node that peers rejected.
    pub refused_by_others: u64,
    /// The most recent rejections, oldest first, each with its wall-clock time in milliseconds.
    pub last_refusals: Vec<(u64, String)>,
}
