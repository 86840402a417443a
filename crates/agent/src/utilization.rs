//! Measures the host's CPU, memory and disk utilisation, by which controllers rank hosts.
//!
//! Samples are smoothed with an exponentially weighted moving average. Each report wakes every controller, so one
//! is made only after a noticeable change, and at a bounded rate. A disk that has become full is reported at once,
//! because the host then rejects starts.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use env::Blocking;
use proto::v1::Utilization;
use tokio::sync::watch;
use tokio::time::sleep;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Weight of a new sample, which gives the average a time constant of about a minute.
const SAMPLE_WEIGHT: f64 = 0.08;
/// Minimum number of samples between two reports.
const REPORT_SAMPLES: u32 = 6;
/// Minimum change that is reported, in percentage points.
const REPORT_THRESHOLD: f64 = 5.0;
/// The share from which a disk counts as full. It is reported as 100.
const FULL_PERCENT: f64 = 99.5;
/// The index of the disk in [`Percentages`].
const DISK: usize = 2;

/// CPU, memory and disk, in percent.
type Percentages = [f64; 3];
/// The used and the total amount of a resource.
type Usage = (u64, u64);

/// Averages the samples, and decides which averages are reported.
#[derive(Default)]
struct Smoother {
    average: Percentages,
    reported: Option<Percentages>,
    samples_since_report: u32,
}

impl Smoother {
    fn add(&mut self, sample: Percentages) -> Option<Utilization> {
        let weight = self.reported.map_or(1.0, |_| SAMPLE_WEIGHT);
        for (average, sample) in self.average.iter_mut().zip(sample) {
            *average += weight * (sample - *average);
        }
        if sample[DISK] >= FULL_PERCENT {
            self.average[DISK] = sample[DISK];
        }
        let is_full = self.average[DISK] >= FULL_PERCENT;
        self.samples_since_report = self.samples_since_report.saturating_add(1);
        let is_due = self.reported.is_none_or(|reported| {
            let mut pairs = reported.iter().zip(self.average);
            let was_full = reported[DISK] >= FULL_PERCENT;
            let has_changed =
                was_full != is_full || pairs.any(|(old, new)| (old - new).abs() >= REPORT_THRESHOLD);
            (is_full && !was_full) || (self.samples_since_report >= REPORT_SAMPLES && has_changed)
        });
        is_due.then(|| {
            self.reported = Some(self.average);
            self.samples_since_report = 0;
            let [cpu_percent, memory_percent, disk_percent] = self.average.map(|value| value.round() as u32);
            Utilization {
                cpu_percent,
                memory_percent,
                disk_percent,
            }
        })
    }
}

/// Samples the host forever. `dir` selects the file system.
pub async fn measure(dir: PathBuf, blocking: Blocking, reports: watch::Sender<Option<Utilization>>) {
    let mut smoother = Smoother::default();
    let mut last_cpu = None::<Usage>;
    loop {
        let dir = dir.clone();
        if let Ok(Some([cpu, memory, disk])) = blocking.run(move || read(&dir)).await
            && let Some(last) = last_cpu.replace(cpu)
        {
            let cpu = (cpu.0.saturating_sub(last.0), cpu.1.saturating_sub(last.1));
            if let Some(report) = smoother.add([cpu, memory, disk].map(percent)) {
                reports.send_replace(Some(report));
            }
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

fn percent((used, total): Usage) -> f64 {
    100.0 * used.min(total) as f64 / total.max(1) as f64
}

fn read(dir: &Path) -> Option<[Usage; 3]> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    // As in `df`, blocks that are reserved for root count as neither used nor available.
    let used = disk.f_blocks.saturating_sub(disk.f_bfree);
    let blocks = (used, used + disk.f_bavail);
    let inodes = (disk.f_files.saturating_sub(disk.f_ffree), disk.f_files);
    Some([
        cpu_ticks(&fs::read_to_string("/proc/stat").ok()?)?,
        memory(&fs::read_to_string("/proc/meminfo").ok()?)?,
        if percent(inodes) > percent(blocks) {
            inodes
        } else {
            blocks
        },
    ])
}

/// Parses `cpu USER NICE SYSTEM IDLE IOWAIT IRQ SOFTIRQ STEAL`. Later fields are included in the first two.
fn cpu_ticks(stat: &str) -> Option<Usage> {
    let fields = stat.lines().next()?.split_whitespace().skip(1).take(8);
    let ticks: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
    let total: u64 = ticks.iter().sum();
    Some((total - ticks.get(3)? - ticks.get(4)?, total))
}

fn memory(meminfo: &str) -> Option<Usage> {
    let field = |name| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    let total = field("MemTotal:")?;
    Some((total.saturating_sub(field("MemAvailable:")?), total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_changes_are_reported_and_at_a_bounded_rate() {
        let mut smoother = Smoother::default();
        let mut feed = |cpu: f64, count: u32| -> Vec<u32> {
            let reports = (0..count).filter_map(|_| smoother.add([cpu, 40.0, 60.0]));
            reports.map(|report| report.cpu_percent).collect()
        };
        assert_eq!(feed(10.0, 20), [10], "the first sample is reported");
        assert_eq!([feed(60.0, 1), feed(10.0, 60)].concat(), [0; 0], "a spike is not");
        let rising = feed(90.0, 10 * REPORT_SAMPLES);
        assert!(rising.len() <= 10 && rising.is_sorted(), "{rising:?}");
        assert!(rising.last() >= Some(&85), "{rising:?}");
    }

    #[test]
    fn full_disk_is_reported_at_once_and_its_recovery_soon() {
        let mut smoother = Smoother::default();
        let mut feed = |disk: f64, count: u32| -> Vec<u32> {
            let reports = (0..count).filter_map(|_| smoother.add([10.0, 40.0, disk]));
            reports.map(|report| report.disk_percent).collect()
        };
        assert_eq!(feed(97.0, 1), [97]);
        assert_eq!(feed(100.0, 1), [100]);
        assert_eq!(feed(97.0, REPORT_SAMPLES), [99]);
    }

    #[test]
    fn kernel_counters_are_parsed() {
        assert_eq!(cpu_ticks("cpu  10 1 4 70 10 2 2 1 9 9\ncpu0 1"), Some((20, 100)));
        assert_eq!(cpu_ticks("cpu 1 2"), None);
        assert_eq!(
            memory("MemTotal: 800 kB\nMemFree: 1 kB\nMemAvailable: 600 kB"),
            Some((200, 800))
        );
        assert!(read(Path::new("/")).is_some_and(|all| all.iter().all(|(used, total)| used <= total)));
    }
}
