//! Generates the protocols in `proto/` other than `holdfast.v1`, which crate `holdfast-api` generates.

use std::error::Error;
use std::path::PathBuf;

use tonic_prost_build::configure;

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let protocols: [(&[&str], _); 4] = [
        (
            &["etcd/v3lock.proto", "etcd/v3election.proto"],
            configure().file_descriptor_set_path(out.join("concurrency.bin")),
        ),
        (
            &["holdfast/peer/v1/peer.proto"],
            configure().bytes(".holdfast.peer.v1"),
        ),
        (
            &["holdfast/driver/v1/driver.proto"],
            configure().btree_map(".holdfast.driver.v1"),
        ),
        (&["envoy/endpoints.proto"], configure()),
    ];
    for (files, generator) in protocols {
        let files: Vec<PathBuf> = files.iter().map(|file| root.join(file)).collect();
        for file in &files {
            println!("cargo:rerun-if-changed={}", file.display());
        }
        generator.compile_protos(&files, std::slice::from_ref(&root))?;
    }
    Ok(())
}
