//! Keeps an instance from filling the disk that its host's other instances and its controller need.
//!
//! While free space is below a reserve, the agent watches how the volumes grow. An instance that has taken a share of the reserve
//! is stopped, and stays stopped until the reserve is free again. Others keep running, as they do if a stranger fills the disk.

use std::collections::BTreeMap;

/// An instance may take one part in this many of the reserve.
const SHARES: u64 = 8;

/// A data directory: its service's key space, and its id.
type Directory = (u32, u64);

#[derive(Default)]
pub struct Reserve {
    /// 0 while enough is free.
    share_bytes: u64,
    /// The free space when the volumes were last measured.
    measured_at_bytes: u64,
    /// The smallest and the latest size of each directory since the shortage began.
    sizes: BTreeMap<Directory, (u64, u64)>,
}

impl Reserve {
    /// Takes note of the disk's state. Returns whether all volumes should be measured now.
    pub fn observe(&mut self, free_bytes: u64, total_bytes: u64) -> bool {
        let reserve_bytes = crate::disk::reserve_bytes(total_bytes);
        if free_bytes >= reserve_bytes {
            *self = Reserve::default();
            return false;
        }
        let is_due =
            self.share_bytes == 0 || free_bytes.abs_diff(self.measured_at_bytes) >= self.share_bytes / 4;
        self.share_bytes = (reserve_bytes / SHARES).max(1);
        if is_due {
            self.measured_at_bytes = free_bytes;
        }
        is_due
    }

    pub fn record(&mut self, directory: Directory, bytes: u64) {
        if self.share_bytes > 0 {
            let (smallest, latest) = self.sizes.entry(directory).or_insert((bytes, bytes));
            *smallest = bytes.min(*smallest);
            *latest = bytes;
        }
    }

    /// Why the instance with this directory must not run, if it has taken its share.
    pub fn objection(&self, directory: Directory) -> Option<String> {
        let (smallest, latest) = self.sizes.get(&directory)?;
        (latest - smallest >= self.share_bytes).then(|| {
            let reserve_mib = (self.share_bytes * SHARES) >> 20;
            format!("its volume is filling the host's disk; it starts again once {reserve_mib} MiB are free")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_grows_into_the_reserve_is_stopped_until_it_is_free() {
        let mut reserve = Reserve::default();
        let mut step = |free: u64, sizes: [u64; 2]| {
            if reserve.observe(free, 8000) {
                (0..)
                    .zip(sizes)
                    .for_each(|(id, bytes)| reserve.record((1, id), bytes));
            }
            [0, 1].map(|id| reserve.objection((1, id)).is_some())
        };
        assert_eq!(step(5000, [3000, 0]), [false, false]);
        assert_eq!(step(790, [3000, 4210]), [false, false]);
        assert_eq!(step(680, [3010, 4310]), [false, true]);
        assert_eq!(step(100, [3020, 4310]), [false, true]);
        assert_eq!(step(800, [3020, 4310]), [false, false]);
    }
}
