//! Fuzzing without coverage feedback: loads a target's saved inputs and generates mutations of them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::Target;
use crate::mutate::{SplitMix64, mutate};

/// Loads a target's saved inputs: those that reached new code and those that found a bug.
pub fn saved_inputs(target: &Target) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut inputs = Vec::new();
    for kind in ["corpus", "found"] {
        let directory = root.join(kind).join(target.name);
        if !directory.exists() {
            continue;
        }
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let bytes = fs::read(&path)?;
            inputs.push((path, bytes));
        }
    }
    // Directory order is unspecified, and runs must be deterministic.
    inputs.sort();
    Ok(inputs)
}

/// Writes each target's seeds to its own subdirectory of `root`.
pub fn write_seeds(root: &Path) -> io::Result<()> {
    for target in crate::TARGETS {
        let directory = root.join(target.name);
        fs::create_dir_all(&directory)?;
        for (number, seed) in (target.seeds)().iter().enumerate() {
            fs::write(directory.join(format!("seed-{number:02}")), seed)?;
        }
    }
    Ok(())
}

/// Passes mutations of `seeds` to `run` until it returns false. `name` seeds the random sequence.
pub fn run(seeds: Vec<Vec<u8>>, name: &str, mut run: impl FnMut(&[u8]) -> bool) {
    let seed = name.bytes().fold(0, |hash: u64, byte| {
        hash.wrapping_mul(31).wrapping_add(u64::from(byte))
    });
    let mut rng = SplitMix64::new(seed);
    let mut input = Vec::new();
    loop {
        mutate(&mut input, &seeds, &mut rng);
        if !run(&input) {
            return;
        }
    }
}
