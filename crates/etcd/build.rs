//! Compiles the descriptors of etcd's API for gRPC reflection and the JSON gateway. Its messages come from
//! crate `etcd-client`.

use std::error::Error;
use std::path::{Path, PathBuf};

use cargo_metadata::MetadataCommand;

/// `etcd-client` exports no descriptors, but its package contains the files that it was generated from.
fn describe_etcd(workspace: &Path, out: &Path) -> Result<(), Box<dyn Error>> {
    println!(
        "cargo:rerun-if-changed={}",
        workspace.join("Cargo.lock").display()
    );
    let platform = std::env::var("TARGET")?;
    let metadata = MetadataCommand::new()
        .manifest_path(workspace.join("Cargo.toml"))
        .other_options(["--locked", "--filter-platform", &platform].map(str::to_owned))
        .exec()?;
    let mut packages = metadata.packages.iter();
    let library = packages.find(|package| package.name.as_str() == "etcd-client");
    let manifest = &library
        .ok_or("cannot find etcd-client in the output of `cargo metadata`")?
        .manifest_path;
    let root = manifest.with_file_name("proto");
    let files = [
        "etcd/api/etcdserverpb/rpc.proto",
        "etcd/server/etcdserver/api/v3lock/v3lockpb/v3lock.proto",
        "etcd/server/etcdserver/api/v3election/v3electionpb/v3election.proto",
    ]
    .map(|file| root.join(file));
    // Reflection gets the lock and election services from crate `proto`, whose files have no HTTP routes.
    for (name, files) in [("etcd.bin", &files[..1]), ("gateway.bin", &files[..])] {
        tonic_prost_build::Config::new()
            .file_descriptor_set_path(out.join(name))
            .skip_source_info()
            .load_fds(files, &[&root])?;
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let workspace = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../..");
    describe_etcd(&workspace, Path::new(&std::env::var("OUT_DIR")?))
}
