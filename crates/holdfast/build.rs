//! Sets `HOLDFAST_COMMIT` to the abbreviated hash of HEAD, or to `unknown` outside a git checkout.

use std::path::Path;
use std::process::Command;

/// Runs git in the package directory and returns its output if it succeeds.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn commit() -> Option<String> {
    // Sources unpacked inside an unrelated repository must not report that repository's commit.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    // HEAD changes on checkout, and the branch's file on commit. A packed branch has no file until its next
    // commit, so its directory is watched instead. Cargo reruns the script on every build if a watched path
    // is missing.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        if let Some(existing) = Path::new(&path).ancestors().find(|path| path.exists()) {
            println!("cargo:rerun-if-changed={}", existing.display());
        }
    }
    // With the reftable backend, neither of those files changes.
    if let Some(path) = git(&["rev-parse", "--git-path", "reftable"]).filter(|path| Path::new(path).exists())
    {
        println!("cargo:rerun-if-changed={path}");
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!(
        "cargo:rustc-env=HOLDFAST_COMMIT={}",
        commit().as_deref().unwrap_or("unknown")
    );
}
