//! The CA, certificates, keyring and context of `holdfast dev --secure`. Later runs reuse them.

use super::plan::{NodePlan, Plan};
use crate::command::context::shell_quote;
use crate::command::now_ms;
use crate::context::{Context, ContextFile, Contexts, write_private};
use crate::failure::{Failure, Result};
use holdfast_tls::{Tls, TlsFiles};
use keyring::Keyring;
use pki::{Authority, Kind, Validity};
use server::config::Config;
use std::path::PathBuf;

/// The name of the administrator's certificate.
const ADMIN: &str = "admin";
/// The names by which clients can reach a node.
const HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
/// A certificate with less time left is issued again at startup: 30 days, in milliseconds.
const RENEWAL_MS: u64 = 30 * 24 * 60 * 60 * 1000;

fn tls_dir(plan: &Plan) -> PathBuf {
    plan.dir.join("tls")
}

/// The path of the keyring.
pub fn keyring(plan: &Plan) -> PathBuf {
    plan.dir.join("keyring")
}

fn files(plan: &Plan, name: &str) -> TlsFiles {
    let path = |name: &str, extension: &str| Some(tls_dir(plan).join(format!("{name}.{extension}")));
    TlsFiles {
        ca: path(pki::CA_NAME, "crt"),
        cert: path(name, "crt"),
        key: path(name, "key"),
    }
}

/// The cluster's endpoints with, if it is secured, the certificate of `name`.
pub fn connection(plan: &Plan, name: &str) -> Context {
    let files = if plan.secure {
        files(plan, name)
    } else {
        TlsFiles::default()
    };
    Context {
        endpoints: plan.nodes.iter().map(NodePlan::client).collect(),
        cacert: files.ca,
        cert: files.cert,
        key: files.key,
        ..Context::default()
    }
}

/// Turns on TLS, authorization and encryption in a node's configuration.
pub fn configure(plan: &Plan, node: &NodePlan, config: &mut Config) {
    let TlsFiles { ca, cert, key } = files(plan, &node.name());
    config.tls.ca_key = ca.as_ref().map(|ca| ca.with_extension("key"));
    config.tls.ca = ca;
    config.tls.cert = cert;
    config.tls.key = key;
    config.auth.required = true;
}

/// Creates the files that are missing, and renews certificates. A plaintext cluster has only the keyring.
pub fn prepare(plan: &Plan, is_new: bool) -> Result {
    let path = keyring(plan);
    if !path.exists() {
        // A new key would let the cluster start, but not decrypt its secrets and snapshots.
        if plan.secure && !is_new {
            let shown = shell_quote(&path.display().to_string());
            return Err(Failure::usage(format!(
                "the cluster has data, but its keyring {shown} is missing"
            ))
            .with_hint(format!(
                "copy it there; if it never had one: holdfast tls keygen {shown}"
            )));
        }
        write_private(&path, &Keyring::generate_line())
            .map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))?;
    }
    if !plan.secure {
        return Ok(());
    }
    issue_certificates(plan).map_err(|error| {
        Failure::failed(error.to_string()).with_hint(format!(
            "to start again with a new CA, delete {}",
            tls_dir(plan).display()
        ))
    })
}

fn issue_certificates(plan: &Plan) -> std::result::Result<(), pki::Error> {
    let dir = tls_dir(plan);
    let has_ca = files(plan, pki::CA_NAME).cert.is_some_and(|path| path.exists());
    if !has_ca {
        Authority::generate(Validity::from_now(pki::CA_LIFETIME))?.write(&dir)?;
    }
    let controllers = plan
        .nodes
        .iter()
        .map(|node| (Kind::Controller, node.name(), &[][..]));
    for (kind, name, groups) in controllers.chain([(Kind::User, ADMIN.to_owned(), &[pki::ADMINS][..])]) {
        let expires_ms = Tls::load(files(plan, &name))
            .ok()
            .and_then(|tls| tls.expires_ms());
        if !has_ca || expires_ms.is_none_or(|expires_ms| expires_ms < now_ms() + RENEWAL_MS) {
            let validity = Validity::from_now(pki::LIFETIME);
            let issued = Authority::load(&dir)?.issue(kind, &name, &HOSTS, groups, validity)?;
            issued.replace(&dir, &name)?;
        }
    }
    Ok(())
}

/// Stores the administrator's context as `dev`, or `dev-2` and so on if the name belongs to another cluster.
fn add_context(all: &mut Contexts, admin: &Context) -> String {
    let is_own = |context: &Context| {
        let endpoints = admin.endpoints.clone();
        *admin
            == Context {
                endpoints,
                ..context.clone()
            }
            && context.endpoints.first() == admin.endpoints.first()
    };
    let mut name = "dev".to_owned();
    for number in 2.. {
        if all.contexts.get(&name).is_none_or(is_own) {
            break;
        }
        name = format!("dev-{number}");
    }
    all.contexts.insert(name.clone(), admin.clone());
    name
}

/// Saves a context, without making it current, and prints how to connect.
pub fn announce(plan: &Plan) {
    let admin = connection(plan, ADMIN);
    match ContextFile::locate().update(|all| Ok(add_context(all, &admin))) {
        Ok(name) => eprintln!(
            "the administrator's credentials are in the context {name}:\n    \
             holdfast --context {name} status\n    \
             holdfast context use {name}                 for all later commands\n    \
             eval \"$(holdfast context env {name})\"       for etcdctl and the client libraries"
        ),
        Err(failure) => eprintln!("warning: no context was saved: {failure}"),
    }
    let [ca, cert, key] = [admin.cacert, admin.cert, admin.key]
        .map(|path| shell_quote(&path.unwrap_or_default().display().to_string()));
    let endpoints = plan.endpoints();
    eprintln!(
        "without a context, holdfast and etcdctl take these options:\n    \
         --endpoints {endpoints} --cacert {ca} --cert {cert} --key {key}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn context_of_another_cluster_is_kept() {
        let admin = |dir: &str, nodes| {
            let plan = Plan::new(Path::new(dir), nodes, 1, 3000).unwrap();
            connection(&Plan { secure: true, ..plan }, ADMIN)
        };
        let mut all = Contexts::default();
        for (dir, nodes, name) in [
            ("/a", 1, "dev"),
            ("/b", 1, "dev-2"),
            ("/a", 3, "dev"),
            ("/b", 1, "dev-2"),
        ] {
            assert_eq!(add_context(&mut all, &admin(dir, nodes)), name);
        }
        assert_eq!((all.contexts["dev"].endpoints.len(), all.current), (3, None));
    }
}
