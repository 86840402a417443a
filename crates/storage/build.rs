//! Compiles `src/rocks/compaction_throttle.cc` against the headers of the RocksDB that is linked.

use std::env::{self, VarError};
use std::path::Path;

const SOURCE: &str = "src/rocks/compaction_throttle.cc";

fn main() -> Result<(), VarError> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let headers = Path::new(&env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb/include");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .define("NDEBUG", None)
        .debug(false)
        .include(headers)
        .file(SOURCE)
        .compile("compaction_throttle");
    Ok(())
}
