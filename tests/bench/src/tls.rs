//! Certificates for both systems, from `holdfast tls`, so that they use the same kind of key.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use holdfast_tls::TlsFiles;

use crate::Options;

/// The host of every node.
pub const HOST: &str = "127.0.0.1";
/// The name of the administrator's certificate.
pub const ADMIN: &str = "admin";

/// The certificate authority of one system, in the directory where `holdfast dev --secure` creates it.
pub struct Authority {
    holdfast: PathBuf,
    dir: PathBuf,
}

impl Authority {
    /// The existing authority of the system with this data directory.
    pub fn of(options: &Options, data_dir: &Path) -> Authority {
        Authority {
            holdfast: options.holdfast.clone(),
            dir: data_dir.join("tls"),
        }
    }

    /// Creates an authority and the administrator's certificate.
    pub fn init(options: &Options, data_dir: &Path) -> anyhow::Result<Authority> {
        let authority = Authority::of(options, data_dir);
        authority.run(&["init"])?;
        authority.issue_user(ADMIN)?;
        Ok(authority)
    }

    /// Issues a client certificate with this common name, and no role.
    pub fn issue_user(&self, name: &str) -> anyhow::Result<TlsFiles> {
        self.run(&["issue", "user", name])?;
        Ok(self.files(name))
    }

    /// Issues a certificate for a server on this machine.
    pub fn issue_server(&self, name: &str) -> anyhow::Result<()> {
        self.run(&["issue", "controller", name, "--host", HOST])
    }

    /// The files of a certificate.
    pub fn files(&self, name: &str) -> TlsFiles {
        TlsFiles {
            ca: Some(self.dir.join("ca.crt")),
            cert: Some(self.dir.join(format!("{name}.crt"))),
            key: Some(self.dir.join(format!("{name}.key"))),
        }
    }

    /// Issues a certificate for etcd's members, and returns the flags for mutual TLS on both ports.
    pub fn etcd_flags(&self) -> anyhow::Result<Vec<String>> {
        self.issue_server("etcd")?;
        let dir = self.dir.display();
        let flags = |port: &str| {
            [
                format!("--{port}client-cert-auth"),
                format!("--{port}trusted-ca-file={dir}/ca.crt"),
                format!("--{port}cert-file={dir}/etcd.crt"),
                format!("--{port}key-file={dir}/etcd.key"),
            ]
        };
        Ok(["", "peer-"].into_iter().flat_map(flags).collect())
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new(&self.holdfast);
        command.arg("tls").args(args).arg("--dir").arg(&self.dir);
        let output = command.output().context("run holdfast tls")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "holdfast tls {}: {errors}",
            args.join(" ")
        );
        Ok(())
    }
}
