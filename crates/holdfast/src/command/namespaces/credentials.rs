//! `holdfast namespace credentials`: writes a namespace's client certificate, and prints the flags of stock etcd clients.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::v1;
use holdfast_tls::Certificate;
use pki::{Issued, Key};
use serde::Serialize;

use crate::command::Session;
use crate::command::context::shell_quote;
use crate::command::tls::lifetime;
use crate::failure::{Failure, Result};
use crate::output::date;

/// The name of the certificate's and the key's files.
const CLIENT: &str = "client";

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast namespace credentials team-a --dir team-a
  holdfast namespace credentials team-a --dir team-a --valid-for 30d

To renew the credentials, run the command again. The earlier certificate works until it expires or is revoked with
`holdfast auth revoke serial:SERIAL`. The key is generated here and is not sent to the cluster.")]
pub struct Args {
    /// Namespace name
    name: String,
    /// Directory for ca.crt, client.crt and client.key
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Lifetime of the certificate [default: 365d]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    valid_for: Option<Duration>,
}

/// The JSON output.
#[derive(Serialize)]
struct Written {
    namespace: String,
    /// As `host:port`.
    endpoints: Vec<String>,
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
    serial: String,
    not_after_ms: u64,
}

fn failed(error: impl ToString) -> Failure {
    Failure::failed(error.to_string())
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let Args { name, dir, valid_for } = args;
    if !session.uses_tls {
        return Err(
            Failure::failed("a cluster without TLS accepts no certificates").with_hint(format!(
                "give the namespace a port: holdfast namespace set {name} --client-port PORT"
            )),
        );
    }
    let dir = std::path::absolute(dir).map_err(failed)?;
    check_replaceable(&dir, &name)?;
    let key = Key::generate_pem().map_err(failed)?;
    let request = v1::NamespaceCertificateRequest {
        namespace: name.clone(),
        signing_request: Key::from_pem(&key)
            .and_then(|key| key.request())
            .map_err(failed)?,
        ttl_ms: valid_for.map_or(0, |time| time.as_millis() as u64),
    };
    let issued = session.call(session.cluster.issue_for_namespace(request)).await?;
    let cert = issued.certificate;
    let (cert, key) = Issued { cert, key }.replace(&dir, CLIENT).map_err(failed)?;
    let (ca, _) = pki::paths(&dir, pki::CA_NAME).map_err(failed)?;
    pki::write_atomically(&ca, &issued.authorities, 0o644).map_err(failed)?;
    let certificate = Certificate::read_all(&cert).map_err(failed)?.remove(0);
    let controllers = issued.cluster.unwrap_or_default().controllers;
    let written = Written {
        namespace: name,
        endpoints: controllers.into_iter().map(|node| node.client_address).collect(),
        ca,
        cert,
        key,
        serial: certificate.serial,
        not_after_ms: certificate.not_after_ms,
    };
    session.output.done(&written, instructions(&written))
}

/// Refuses a directory whose files are not earlier credentials of the namespace.
fn check_replaceable(dir: &Path, namespace: &str) -> Result {
    let (cert, key) = pki::paths(dir, CLIENT).map_err(failed)?;
    let (ca, _) = pki::paths(dir, pki::CA_NAME).map_err(failed)?;
    let Some(existing) = [&cert, &key, &ca].into_iter().find(|path| path.exists()) else {
        return Ok(());
    };
    let earlier = Certificate::read_all(&cert).unwrap_or_default();
    if earlier
        .first()
        .and_then(Certificate::home)
        .is_some_and(|home| home.name == namespace)
    {
        return Ok(());
    }
    let text = format!(
        "{} exists and does not belong to credentials of namespace {namespace}",
        existing.display()
    );
    Err(Failure::failed(text).with_hint("use another --dir"))
}

fn instructions(written: &Written) -> String {
    let paths = [&written.ca, &written.cert, &written.key].map(|path| path.display().to_string());
    let [ca, cert, key] = paths.each_ref().map(|path| shell_quote(path));
    // JSON strings are YAML too.
    let [yaml_ca, yaml_cert, yaml_key] = paths.each_ref().map(|path| serde_json::json!(path));
    let hosts = serde_json::json!(written.endpoints);
    let urls: Vec<String> = written
        .endpoints
        .iter()
        .map(|address| format!("https://{address}"))
        .collect();
    let urls = urls.join(",");
    let urls = shell_quote(&urls);
    format!(
        "credentials for namespace {namespace}, valid until {until} UTC

etcdctl:
  --endpoints {urls} --cacert {ca} --cert {cert} --key {key}

kube-apiserver:
  --etcd-servers={urls} --etcd-cafile={ca} --etcd-certfile={cert} --etcd-keyfile={key}

Patroni:
  etcd3:
    hosts: {hosts}
    protocol: https
    cacert: {yaml_ca}
    cert: {yaml_cert}
    key: {yaml_key}

to revoke them: holdfast auth revoke serial:{serial}",
        namespace = written.namespace,
        until = date(written.not_after_ms),
        serial = written.serial,
    )
}
