//! What `--secure` adds: certificates from `holdfast tls`, mutual TLS between peers, required authorization and
//! encrypted snapshots. The harness acts as an administrator, and the workloads have the permissions in [`access`].
//!
//! Certificates have their default validity. A node whose clock is years off therefore rejects every handshake,
//! as it would in production, and must not break any guarantee by that.

pub mod access;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use holdfast_client::Credentials;
use holdfast_tls::{Tls, TlsFiles};
use keyring::Keyring;
use workload::identity::Identity;

use crate::system;

/// Directory of the certificates and keys. It is on the run's private tmpfs, so none outlives the run.
const DIR: &str = "/run/tls";
/// The keys that encrypt the snapshots.
pub const KEYRING: &str = "/run/tls/keyring";
/// The name of the harness's certificate.
const ADMIN: &str = "admin";

/// The certificate authority and the keyring of a secure run.
#[derive(Clone, Debug)]
pub struct Security {
    binary: PathBuf,
}

fn path(name: &str) -> String {
    format!("{DIR}/{name}")
}

fn files(name: &str) -> TlsFiles {
    TlsFiles {
        ca: Some(path("ca.crt").into()),
        cert: Some(path(&format!("{name}.crt")).into()),
        key: Some(path(&format!("{name}.key")).into()),
    }
}

fn credentials(name: &str) -> Credentials {
    let mut credentials = Credentials::default();
    credentials.tls = Some(files(name));
    credentials
}

impl Security {
    /// Creates the authority, the administrator's certificate and the keyring.
    pub fn init(binary: &Path) -> Result<Security> {
        let security = Security {
            binary: binary.to_owned(),
        };
        security.run_tls_command(&["init"])?;
        security.issue("user", ADMIN, &["--admin"])?;
        std::fs::write(KEYRING, Keyring::generate_line()).context("cannot write the keyring")?;
        Ok(security)
    }

    fn run_tls_command(&self, args: &[&str]) -> Result<()> {
        let args = [&["tls"], args, &["--dir", DIR]].concat();
        system::run(&self.binary.to_string_lossy(), &args).map(drop)
    }

    /// Issues a certificate, unless one with this name exists.
    fn issue(&self, kind: &str, name: &str, flags: &[&str]) -> Result<()> {
        if files(name).cert.is_some_and(|cert| cert.exists()) {
            return Ok(());
        }
        self.run_tls_command(&[&["issue", kind, name], flags].concat())
    }

    /// Issues a controller's certificate, and returns the environment variables that secure the controller.
    pub fn controller(&self, name: &str, host: &str) -> Result<Vec<(&'static str, String)>> {
        self.issue("controller", name, &["--host", host])?;
        Ok(vec![
            ("HOLDFAST_TLS_CA", path("ca.crt")),
            ("HOLDFAST_TLS_CERT", path(&format!("{name}.crt"))),
            ("HOLDFAST_TLS_KEY", path(&format!("{name}.key"))),
            ("HOLDFAST_INSECURE", "false".to_owned()),
            ("HOLDFAST_TLS_PRIVATE_METRICS", "false".to_owned()),
            ("HOLDFAST_AUTH_KEYRING", KEYRING.to_owned()),
            ("HOLDFAST_SNAPSHOTS_ENCRYPT", "true".to_owned()),
        ])
    }

    /// Issues the certificate of a user without any role.
    pub fn user(&self, name: &str) -> Result<Identity> {
        self.issue("user", name, &[])?;
        let security = self.clone();
        let agents = move |host: &str| {
            security
                .issue("agent", host, &[])
                .map_err(std::io::Error::other)?;
            Ok(credentials(host))
        };
        Ok(Identity {
            tls: Tls::load(files(name))?,
            agents: Arc::new(agents),
        })
    }

    /// The environment variables with which a process authenticates as a user whose certificate is issued.
    pub fn variables(name: &str) -> Vec<(&'static str, String)> {
        vec![
            ("HOLDFAST_CACERT", path("ca.crt")),
            ("HOLDFAST_CERT", path(&format!("{name}.crt"))),
            ("HOLDFAST_KEY", path(&format!("{name}.key"))),
        ]
    }

    /// The administrator's credentials.
    pub fn admin(&self) -> Credentials {
        credentials(ADMIN)
    }

    /// The same as flags of the CLI.
    pub fn admin_flags(&self) -> Vec<String> {
        vec![
            format!("--cacert={DIR}/ca.crt"),
            format!("--cert={DIR}/{ADMIN}.crt"),
            format!("--key={DIR}/{ADMIN}.key"),
        ]
    }
}
