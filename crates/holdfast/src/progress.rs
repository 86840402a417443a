//! Progress reporting on stderr: a bar on a terminal, plain lines otherwise, and notices about slow requests.

pub mod job;
pub mod plan;
pub mod service;

use crate::failure::{Failure, Result};
use holdfast_client::{ProgressStream, v1};
use indicatif::{ProgressBar, ProgressStyle};
use std::future::Future;
use std::io::IsTerminal;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, interval_at, sleep_until};

/// Operations that finish within this time report no progress.
pub const PROGRESS_DELAY: Duration = Duration::from_secs(1);
/// Time between redraws of a byte counter.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Time between "waiting for" notices.
pub const NOTICE_INTERVAL: Duration = Duration::from_secs(5);

/// Prints periodic notices while an operation is slow.
pub struct WaitNotice {
    started: Instant,
    next: Instant,
}

impl WaitNotice {
    /// Starts the timer.
    pub fn new() -> WaitNotice {
        let started = Instant::now();
        WaitNotice {
            started,
            next: started + PROGRESS_DELAY,
        }
    }

    /// Awaits `work`, which the notices call `what`.
    pub async fn on<T>(&mut self, what: &str, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = sleep_until(self.next) => {
                    eprintln!("waiting for {what} ({} s)", self.started.elapsed().as_secs());
                    self.next = Instant::now() + NOTICE_INTERVAL;
                }
            }
        }
    }
}

/// Awaits `work`, which counts its bytes in `done`. Shows a bar on a terminal if it is slow.
pub async fn bytes<T>(what: &str, done: &AtomicU64, total: u64, work: impl Future<Output = T>) -> T {
    if !std::io::stderr().is_terminal() {
        return work.await;
    }
    let mut work = std::pin::pin!(work);
    let mut ticks = interval_at(Instant::now() + PROGRESS_DELAY, REDRAW_INTERVAL);
    let mut shown = None;
    loop {
        tokio::select! {
            biased;
            ended = &mut work => {
                if let Some(bar) = &shown {
                    ProgressBar::finish_and_clear(bar);
                }
                return ended;
            }
            _ = ticks.tick() => {
                let bar = shown.get_or_insert_with(|| bar("{prefix} [{bar:30}] {bytes} of {total_bytes}"));
                bar.set_prefix(what.to_owned());
                bar.set_length(total);
                bar.set_position(done.load(Ordering::Relaxed));
            }
        }
    }
}

/// Follows a task until it ends. Ctrl-C stops watching but does not cancel the task.
pub async fn follow(what: &str, mut stream: ProgressStream) -> Result {
    let view = View::new(what);
    loop {
        let step = tokio::select! {
            step = stream.next() => step,
            _ = tokio::signal::ctrl_c() => {
                view.end();
                return Err(Failure::unavailable(format!("{what}: stopped watching"))
                    .with_hint("it continues in the cluster; run the same command to reattach"));
            }
        };
        match step {
            Ok(Some(step)) => view.step(&step),
            Ok(None) => {
                view.end();
                return Ok(());
            }
            Err(error) => {
                view.end();
                return Err(error.into());
            }
        }
    }
}

/// Creates a progress bar from an indicatif template.
fn bar(template: &str) -> ProgressBar {
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("=> "));
    }
    bar
}

/// The progress display of one task.
pub enum View {
    /// On a terminal.
    Bar(ProgressBar),
    /// Without a terminal: one line per step, with this prefix.
    Lines(String),
}

impl View {
    /// Creates the display for the task named `what`.
    pub fn new(what: &str) -> View {
        if !std::io::stderr().is_terminal() {
            return View::Lines(what.to_owned());
        }
        let bar = bar("{prefix} [{bar:30}] {pos}/{len} {msg}");
        bar.set_prefix(what.to_owned());
        View::Bar(bar)
    }

    /// Shows a step.
    pub fn step(&self, step: &v1::Progress) {
        match self {
            View::Bar(bar) => {
                bar.set_length(u64::from(step.total));
                bar.set_position(u64::from(step.done));
                bar.set_message(step.text.clone());
            }
            View::Lines(what) => eprintln!("{what}: {}/{} {}", step.done, step.total, step.text),
        }
    }

    /// Clears the bar.
    pub fn end(&self) {
        match self {
            View::Bar(bar) => bar.finish_and_clear(),
            View::Lines(_) => {}
        }
    }
}
