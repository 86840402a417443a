//! Whether the program is still running. The bridge sends the member's heartbeats, so it would otherwise keep the
//! shards of a program that is frozen.
//!
//! The program writes a byte to a pipe of its own a few times a second. A thread can do that while the handlers are
//! busy, and without interleaving with their lines.

use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a byte vouches for the program.
const PULSE_VALIDITY: Duration = Duration::from_secs(1);

pub struct Pulse(watch::Receiver<Instant>);

impl Pulse {
    /// Reads the pipe until the program closes it.
    pub fn open(path: &Path) -> io::Result<Pulse> {
        let mut pipe = pipe::OpenOptions::new().open_receiver(path)?;
        let (sender, latest) = watch::channel(Instant::now());
        tokio::spawn(async move {
            while pipe.read(&mut [0; 64]).await.is_ok_and(|count| count > 0) {
                sender.send_replace(Instant::now());
            }
        });
        Ok(Pulse(latest))
    }

    /// Completes once there is a recent byte.
    pub async fn wait(&self) {
        let is_recent = |at: &Instant| at.elapsed() < PULSE_VALIDITY;
        // A closed pipe means that the program is exiting, which ends the bridge.
        let _ = self.0.clone().wait_for(is_recent).await;
    }
}
