//! Tests of starts on a full disk.

use std::fs;
use std::path::PathBuf;

use proto::v1::ProcessState::{ProcessRefused, ProcessRunning};
use proto::v1::Setup;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use testkit::{Missing, skip};

use crate::host::{TestHost, order, shell, with_launch};

const DISK_BYTES: usize = 4 << 20;

struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_starts_until_there_is_room() {
    let mut host = TestHost::start().await;
    host.stop_agent().await;
    let dir = host.config.data_dir.clone();
    if let Err(error) = mount("tmpfs", &dir, "tmpfs", MountFlags::empty(), c"size=4m") {
        return skip(Missing::Machine, &format!("cannot mount a tmpfs: {error}"));
    }
    let _mounted = Mounted(dir.clone());
    host.start_agent();
    host.assign(1, vec![order(1, 1, "exec sleep 60")]);
    host.wait(1, (1, ProcessRunning, true)).await;
    let orders = |incarnation| {
        let prepared = with_launch(order(3, incarnation, "exec sleep 60"), |launch| {
            launch.setup = Some(Setup {
                command: shell("true"),
                timeout_ms: 0,
            });
        });
        vec![
            order(1, 1, "exec sleep 60"),
            order(2, incarnation, "exec sleep 60"),
            prepared,
        ]
    };
    // First the agent's records still fit, and then they do not.
    for (incarnation, bytes, expected) in [
        (1, DISK_BYTES * 7 / 8, "disk is full"),
        (2, DISK_BYTES, "No space left"),
    ] {
        let _ = fs::write(dir.join("filler"), vec![1; bytes]);
        host.assign(1 + incarnation, orders(incarnation));
        for instance in [2, 3] {
            let status = host.wait(instance, (incarnation, ProcessRefused, false)).await;
            assert!(status.text.contains(expected), "{}", status.text);
        }
    }
    fs::remove_file(dir.join("filler")).expect("removed");
    host.assign(4, orders(3));
    for (instance, incarnation) in [(1, 1), (2, 3), (3, 3)] {
        host.wait(instance, (incarnation, ProcessRunning, true)).await;
    }
    host.delete_service().await;
}
