//! Runs every fuzz target on its saved inputs and then on mutations, with a bound on memory use. It runs a
//! million mutations or as many as fit into [`TIME_LIMIT`], or exactly `FUZZ_EXECUTIONS` if that is set.
//!
//! A failing input is saved to `found/TARGET/`. Commit it as a regression test along with the fix.
#![allow(unsafe_code, reason = "implements a counting allocator")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use fuzz::{Target, blind, target};
use xxhash_rust::xxh3::xxh3_64;

/// An allocator that tracks the current and peak allocated bytes of each thread.
struct Counting;

thread_local! {
    static HELD: Cell<(i64, i64)> = const { Cell::new((0, 0)) };
}

fn count(bytes: i64) {
    // The thread-local may already be destroyed while the thread exits. The count no longer matters then.
    let _ = HELD.try_with(|held| {
        let now = held.get().0 + bytes;
        held.set((now, held.get().1.max(now)));
    });
}

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-(layout.size() as i64));
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Time limit per target. With several running in parallel, all of them finish within a minute.
const TIME_LIMIT: Duration = Duration::from_secs(8);

/// Maximum peak allocation for one input of at most [`fuzz::mutate::INPUT_BYTES`].
const MEMORY_BYTES: i64 = 16 << 20;

/// Runs one input. If it panics or exceeds the memory bound, fails with the path of the input.
fn check(target: &Target, input: &[u8], location: &dyn Fn() -> String) {
    let before = HELD.with(|held| {
        let now = held.get().0;
        held.set((now, now));
        now
    });
    let result = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
    let peak = HELD.with(|held| held.get().1) - before;
    let text = match result {
        Err(_) => "panicked, see above".to_owned(),
        Ok(()) if peak > MEMORY_BYTES => format!("peak allocation was {peak} bytes"),
        Ok(()) => return,
    };
    panic!("{}: {text}: {}", target.name, location());
}

fn save_input(target: &Target, input: &[u8]) -> String {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("found")
        .join(target.name);
    let file = directory.join(format!("{:016x}", xxh3_64(input)));
    let saved = std::fs::create_dir_all(&directory).and_then(|()| std::fs::write(&file, input));
    match saved {
        Ok(()) => file.display().to_string(),
        Err(error) => format!("{input:02x?} ({error})"),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "real time only limits the number of executions on a slow machine"
)]
fn million(name: &str) {
    let target = target::named(name).expect("known target");
    let requested = std::env::var("FUZZ_EXECUTIONS").ok();
    let requested: Option<u64> = requested.and_then(|text| text.parse().ok());
    let start = Instant::now();
    let limit = requested.map_or(TIME_LIMIT, |_| Duration::MAX);
    let mut seeds = (target.seeds)();
    let saved = blind::saved_inputs(target).expect("read the saved inputs");
    for (path, input) in saved {
        check(target, &input, &|| path.display().to_string());
        seeds.push(input);
    }
    for seed in &seeds {
        check(target, seed, &|| save_input(target, seed));
    }
    let mut executions = 0;
    blind::run(seeds, target.name, |input| {
        check(target, input, &|| save_input(target, input));
        executions += 1;
        // Reading the clock costs as much as running a small input.
        executions < requested.unwrap_or(1_000_000) && (executions % 1024 != 0 || start.elapsed() < limit)
    });
    println!("{name}: {executions} executions");
}

macro_rules! targets {
    ($($name:ident),*) => {
        $(#[test] fn $name() { million(stringify!($name)) })*

        #[test]
        fn every_target_has_its_test() {
            let names: Vec<_> = target::TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(names, [$(stringify!($name)),*]);
        }
    };
}

targets!(
    checkpoints,
    commands,
    config,
    entries,
    etcd_snapshots,
    frames,
    identity,
    jobs,
    messages,
    queries,
    ranges,
    service_files,
    snapshots,
    write_ahead_files
);
