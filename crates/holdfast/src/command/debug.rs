//! `holdfast debug bundle`: writes the state of the cluster and of each node to an archive, without secrets.

mod collect;
mod services;

use super::{Session, now_ms};
use crate::failure::{Failure, Result};
use crate::output::{count, date, one_line, size};
use crate::progress::WaitNotice;
use clap::Subcommand;
use collect::{Bundle, Missing};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The permissions of the archive and of the files in it.
const FILE_MODE: u32 = 0o600;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast debug bundle                      write holdfast-debug-TIME.tar.gz")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Write the status, metrics and configuration of all nodes to an archive, without secrets
    #[command(after_help = "\
Examples:
  holdfast debug bundle
  holdfast --timeout 3s debug bundle --out incident.tar.gz
  holdfast debug bundle -o json | jq .missing

Collecting takes at most about twice --timeout. What cannot be collected is listed in the archive's manifest.json,
and the command fails only if nothing can be. The role `viewer` has all the permissions that it needs.")]
    Bundle {
        /// The file to create, which must not exist [default: holdfast-debug-TIME.tar.gz]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
}

/// The content of `manifest.json`.
#[derive(Serialize)]
struct Manifest {
    created_wall_ms: u64,
    client_version: &'static str,
    files: Vec<String>,
    missing: Vec<Missing>,
}

/// The command's output in JSON.
#[derive(Serialize)]
struct Written {
    path: String,
    bytes: u64,
    #[serde(flatten)]
    manifest: Manifest,
}

/// Runs the command. `timeout` is that of one request.
pub async fn run(session: Session, args: Args, timeout: Duration) -> Result {
    let Command::Bundle { out } = args.command;
    let created_wall_ms = now_ms();
    let time = date(created_wall_ms).replace(['-', ':'], "").replace(' ', "T");
    let name = format!("holdfast-debug-{time}Z");
    let path = out.unwrap_or_else(|| format!("{name}.tar.gz").into());
    if path.symlink_metadata().is_ok() {
        return Err(Failure::failed(format!("{} already exists", path.display()))
            .with_hint("choose another file with --out"));
    }
    let collecting = collect::collect(&session.cluster, timeout);
    let mut bundle = WaitNotice::new().on("all nodes to respond", collecting).await?;
    let manifest = Manifest {
        created_wall_ms,
        client_version: crate::args::VERSION,
        files: bundle.files.keys().cloned().collect(),
        missing: std::mem::take(&mut bundle.missing),
    };
    bundle.add_json("manifest.json", &manifest);
    let bytes = create(&path, |file| archive(file, &name, created_wall_ms, &bundle))
        .map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))?;
    for Missing { path, reason } in &manifest.missing {
        eprintln!("warning: cannot collect {path}: {}", one_line(reason));
    }
    let mut message = format!("wrote {} ({})", path.display(), size(bytes));
    if !manifest.missing.is_empty() {
        message += &format!(", without {}", count(manifest.missing.len(), "part"));
    }
    let written = Written {
        path: path.display().to_string(),
        bytes,
        manifest,
    };
    session.output.done(&written, message)
}

/// Creates a private file and returns its size. Deletes it again if `write` fails.
fn create(path: &Path, write: impl FnOnce(&File) -> std::io::Result<()>) -> std::io::Result<u64> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(FILE_MODE).open(path)?;
    if let Err(error) = write(&file).and_then(|()| file.sync_all()) {
        let _ = std::fs::remove_file(path);
        return Err(error);
    }
    Ok(file.metadata()?.len())
}

/// Writes the bundle's files as a compressed tar archive, under `directory`.
fn archive(file: &File, directory: &str, wall_ms: u64, bundle: &Bundle) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (path, text) in &bundle.files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(FILE_MODE);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(wall_ms / 1000);
        archive.append_data(&mut header, format!("{directory}/{path}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish().map(drop)
}
