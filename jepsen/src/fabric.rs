//! The packet fabric: one thread that owns every host's TUN device and forwards packets between them,
//! applying a separate rule to each link. It replaces netem, which many kernels lack, and its random
//! decisions are seeded.
//!
//! The fabric never modifies a packet. It does not implement network partitions either: the receiving hosts
//! drop those packets (see `cuts`).

pub mod link;
pub mod tun;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use env::{Clock, SystemClock};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use link::{Link, PacketCounts, Rule};

/// Maximum packet size, as on Ethernet.
pub const MTU: usize = 1500;
/// Packets read from one host before moving on to the next.
const BATCH: usize = 64;
/// Longest time the thread blocks before it checks the stop flag.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The destination port of a packet: address `10.77.0.N` is port `N - 1`.
pub fn port_of(packet: &[u8]) -> Option<usize> {
    let address = packet.get(16..20)?;
    let v4 = packet[0] >> 4 == 4;
    (v4 && address[..3] == NET && address[3] > 0).then(|| usize::from(address[3]) - 1)
}

/// The /24 prefix of all addresses.
const NET: [u8; 3] = [10, 77, 0];

/// The address of a port.
pub fn address(port: usize) -> String {
    format!("{}.{}.{}.{}", NET[0], NET[1], NET[2], port + 1)
}

struct State {
    rules: Vec<Rule>,
    links: Vec<Link>,
}

/// Handle to the fabric. Dropping it stops the forwarding thread.
pub struct Fabric {
    ports: usize,
    state: Arc<Mutex<State>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Fabric {
    /// Starts forwarding between `devices`, which are indexed by port.
    pub fn start(seed: u64, devices: Vec<File>) -> io::Result<Fabric> {
        let ports = devices.len();
        let links = (0..ports * ports).map(|at| Link::new(seed, at / ports, at % ports));
        let state = Arc::new(Mutex::new(State {
            rules: vec![Rule::default(); ports * ports],
            links: links.collect(),
        }));
        let stop = Arc::new(AtomicBool::new(false));
        let forwarder = Forwarder {
            devices,
            state: state.clone(),
            stop: stop.clone(),
            clock: SystemClock::default(),
            delayed: BinaryHeap::new(),
            sequence: 0,
        };
        let thread = std::thread::Builder::new()
            .name("fabric".into())
            .spawn(move || forwarder.run())?;
        Ok(Fabric {
            ports,
            state,
            stop,
            thread: Some(thread),
        })
    }

    /// Sets the rule of one direction of a link.
    pub fn set(&self, from: usize, to: usize, rule: Rule) {
        self.state.lock().rules[from * self.ports + to] = rule;
    }

    /// Packet counters summed over all links.
    pub fn total(&self) -> PacketCounts {
        let state = self.state.lock();
        state
            .links
            .iter()
            .fold(PacketCounts::default(), |sum, link| PacketCounts {
                passed: sum.passed + link.count.passed,
                lost: sum.lost + link.count.lost,
                duplicated: sum.duplicated + link.count.duplicated,
                reordered: sum.reordered + link.count.reordered,
                delayed: sum.delayed + link.count.delayed,
            })
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A delayed packet: delivery time, sequence number to break ties, destination port and bytes.
type DelayedPacket = Reverse<(u64, u64, usize, Vec<u8>)>;

struct Forwarder {
    devices: Vec<File>,
    state: Arc<Mutex<State>>,
    stop: Arc<AtomicBool>,
    clock: SystemClock,
    delayed: BinaryHeap<DelayedPacket>,
    sequence: u64,
}

impl Forwarder {
    fn run(mut self) {
        let mut packet = vec![0; MTU + 100];
        while !self.stop.load(Ordering::Relaxed) {
            for from in self.readable() {
                for _ in 0..BATCH {
                    let Ok(bytes) = (&self.devices[from]).read(&mut packet) else {
                        break;
                    };
                    self.forward(from, &packet[..bytes]);
                }
            }
            self.deliver_due();
        }
    }

    fn now_us(&self) -> u64 {
        self.clock.now().as_micros() as u64
    }

    /// Returns the readable ports, blocking at most until the next delayed packet is due.
    fn readable(&self) -> Vec<usize> {
        let wait = match self.delayed.peek() {
            Some(Reverse((due_us, ..))) => {
                Duration::from_micros(due_us.saturating_sub(self.now_us())).min(STOP_CHECK_INTERVAL)
            }
            None => STOP_CHECK_INTERVAL,
        };
        let limit = Timespec {
            tv_sec: 0,
            tv_nsec: i64::from(wait.subsec_nanos()),
        };
        let mut polled: Vec<PollFd<'_>> = self
            .devices
            .iter()
            .map(|device| PollFd::new(device, PollFlags::IN))
            .collect();
        if !matches!(poll(&mut polled, Some(&limit)), Ok(1..)) {
            return Vec::new();
        }
        let ready = polled.iter().enumerate();
        ready
            .filter(|(_, polled)| polled.revents().contains(PollFlags::IN))
            .map(|(at, _)| at)
            .collect()
    }

    fn forward(&mut self, from: usize, packet: &[u8]) {
        let Some(to) = port_of(packet).filter(|to| *to < self.devices.len()) else {
            return;
        };
        let now_us = self.now_us();
        let delivery = {
            let mut state = self.state.lock();
            let at = from * self.devices.len() + to;
            let rule = state.rules[at];
            state.links[at].decide(&rule, packet.len(), now_us)
        };
        for due_us in [delivery.first_us, delivery.second_us].into_iter().flatten() {
            if due_us <= now_us {
                self.write_packet(to, packet);
                continue;
            }
            self.sequence += 1;
            self.delayed
                .push(Reverse((due_us, self.sequence, to, packet.to_vec())));
        }
    }

    fn deliver_due(&mut self) {
        let now_us = self.now_us();
        while let Some(Reverse((due_us, ..))) = self.delayed.peek() {
            if *due_us > now_us {
                return;
            }
            if let Some(Reverse((_, _, to, packet))) = self.delayed.pop() {
                self.write_packet(to, &packet);
            }
        }
    }

    /// Delivers a packet. If the host's queue is full, the packet is dropped, as on a real network.
    fn write_packet(&self, to: usize, packet: &[u8]) {
        let _ = (&self.devices[to]).write(packet);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_addresses_to_ports() {
        let mut packet = [0_u8; 40];
        packet[0] = 0x45;
        packet[16..20].copy_from_slice(&[10, 77, 0, 3]);
        assert_eq!(port_of(&packet), Some(2));
        assert_eq!(address(2), "10.77.0.3");
        packet[18] = 1;
        assert_eq!(port_of(&packet), None);
        packet[0] = 0x60;
        assert_eq!(port_of(&packet), None);
        assert_eq!(port_of(&[0x45; 10]), None);
    }
}
