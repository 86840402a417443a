//! Runs one fuzz target under libFuzzer. The target is selected by `FUZZ_TARGET`, because libFuzzer owns the
//! command line. This needs the coverage-instrumented build of `scripts/fuzz.sh`.
//!
//! If `FUZZ_SEEDS` is set, the program instead writes each target's seeds to a subdirectory of that path and
//! exits.
#![no_main]
#![allow(unsafe_code, reason = "libFuzzer calls unmangled entry points")]

use std::sync::OnceLock;

use fuzz::target::named;
use fuzz::{Target, blind};
use libfuzzer_sys::fuzz_target;

static TARGET: OnceLock<&'static Target> = OnceLock::new();

fn choose() -> &'static Target {
    if let Some(dir) = std::env::var_os("FUZZ_SEEDS") {
        let written = blind::write_seeds(dir.as_ref());
        std::process::exit(written.map_or_else(|error| panic!("cannot write seeds: {error}"), |()| 0));
    }
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    match named(&name) {
        Some(target) => target,
        None => {
            let names: Vec<_> = fuzz::TARGETS.iter().map(|target| target.name).collect();
            eprintln!(
                "unknown FUZZ_TARGET {name:?}; expected one of {}",
                names.join(", ")
            );
            std::process::exit(2);
        }
    }
}

fuzz_target!(
    // Select the target before fuzzing starts, because libFuzzer reports any later exit as a crash.
    init: { TARGET.get_or_init(choose); },
    |bytes: &[u8]| (TARGET.get_or_init(choose).run)(bytes)
);
