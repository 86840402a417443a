//! The ports that all services share. A request goes to the service that has its host name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use env::{Connection, Env};
use hickory_proto::rr::Name;
use holdfast_tls::SniAcceptor;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Request, Response, StatusCode};
use tokio::task::JoinHandle;

use super::{AllConfig, Directory, Shared};
use crate::acceptor::{Acceptor, Routed, Slot};
use crate::balancer::Process;
use crate::body::ResponseBody;
use crate::client_socket::ClientSocket;
use crate::config::Error;
use crate::dns;
use crate::forwarding::Peer;
use crate::listeners::AddressRules;
use crate::tls::HTTP_PROTOCOLS;

const DEFAULT_HTTP_ADDRESS: &str = "0.0.0.0:80";
/// A certificate authority validates a name over plain HTTP below this path (RFC 8555, section 8.3).
const ACME_PREFIX: &str = "/.well-known/acme-challenge/";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Protocol {
    Http,
    Https,
    Dns,
}

/// The listeners. Those for HTTP and HTTPS are open only while a service needs them, since another program may have the ports.
pub struct Front {
    addresses: BTreeMap<Protocol, String>,
    open: BTreeMap<(Protocol, String), JoinHandle<Option<()>>>,
    failed: BTreeMap<String, String>,
    server: Arc<Server>,
}

/// What the connections share.
struct Server {
    shared: Arc<Shared>,
    env: Env,
    acceptor: Arc<Acceptor>,
    tls: SniAcceptor,
    /// What follows the host name in a redirect: nothing, or a colon and the port.
    https_port: String,
}

impl Front {
    /// Fails if the address for DNS cannot be bound.
    pub async fn open(config: &AllConfig, process: &Process, shared: Arc<Shared>) -> Result<Front, Error> {
        let http = config.common.listen.as_deref().unwrap_or(DEFAULT_HTTP_ADDRESS);
        let port = |setting, address: &str| {
            let port = address
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u16>().ok());
            let reason = format!("expected HOST:PORT, got {address:?}");
            port.ok_or(Error::Setting { setting, reason })
        };
        port("listen", http)?;
        let https_port = match port("listen-https", &config.listen_https)? {
            443 => String::new(),
            port => format!(":{port}"),
        };
        let directory = shared.directory.subscribe();
        let identity = move |name: &str| directory.borrow().by_host_name.get(name)?.identity.clone();
        shared.metrics.connection_limit.set(process.acceptor.limit as i64);
        let mut front = Front {
            addresses: BTreeMap::from([
                (Protocol::Http, http.to_owned()),
                (Protocol::Https, config.listen_https.clone()),
            ]),
            open: BTreeMap::new(),
            failed: BTreeMap::new(),
            server: Arc::new(Server {
                shared,
                env: process.env.clone(),
                acceptor: process.acceptor.clone(),
                tls: SniAcceptor::new(identity, HTTP_PROTOCOLS),
                https_port,
            }),
        };
        if let Some(address) = config.common.dns.clone() {
            front.addresses.insert(Protocol::Dns, address.clone());
            let opened = front.listen(Protocol::Dns, &address).await;
            opened.map_err(|source| Error::Listen { address, source })?;
        }
        Ok(front)
    }

    /// Opens and closes listeners to match the directory.
    pub async fn reconcile(&mut self, bridge: Option<std::net::IpAddr>) {
        let directory = self.server.shared.directory.borrow().clone();
        let is_needed = |protocol: Protocol| match protocol {
            Protocol::Http => !directory.by_host_name.is_empty(),
            Protocol::Https => directory
                .by_host_name
                .values()
                .any(|site| site.identity.is_some()),
            Protocol::Dns => true,
        };
        let rules = AddressRules {
            contested: Vec::new(),
            bridge,
        };
        let needed = self
            .addresses
            .iter()
            .filter(|(protocol, _)| is_needed(**protocol));
        let desired: BTreeSet<(Protocol, String)> = needed
            .flat_map(|(protocol, address)| {
                rules
                    .expand(address)
                    .into_iter()
                    .map(|address| (*protocol, address))
            })
            .collect();
        self.open
            .extract_if(.., |key, _| !desired.contains(key))
            .for_each(|(_, task)| task.abort());
        let failed_before = std::mem::take(&mut self.failed);
        for (protocol, address) in desired {
            if let Err(error) = self.listen(protocol, &address).await {
                if !failed_before.contains_key(&address) {
                    tracing::warn!(address, %error, "failed to listen; retrying");
                }
                self.failed.insert(address, error.to_string());
            }
        }
        let metrics = &self.server.shared.metrics;
        metrics.listeners.set(self.open.len() as i64);
        metrics.listeners_failed.set(self.failed.len() as i64);
        metrics.set_tcp_bind_errors(self.failed.clone());
    }

    /// Starts a listener unless it is already open.
    async fn listen(&mut self, protocol: Protocol, address: &str) -> io::Result<()> {
        let key = (protocol, address.to_owned());
        if self.open.contains_key(&key) {
            return Ok(());
        }
        let server = self.server.clone();
        let acceptor = server.acceptor.clone();
        let metrics = server.shared.metrics.clone();
        let stop = server.shared.stop.clone();
        let listener = acceptor.listen(address).await?;
        let task = if protocol == Protocol::Dns {
            let zones = Arc::new(move |name: &Name| server.shared.directory.borrow().zone_of(name));
            tokio::spawn(
                stop.run_until_cancelled_owned(dns::serve(listener, zones, acceptor, metrics).await?),
            )
        } else {
            let is_tls = protocol == Protocol::Https;
            tracing::info!(
                address = listener.local_address(),
                tls = is_tls,
                "listening for all host names"
            );
            let handle = move |connection, slot| {
                server
                    .shared
                    .tasks
                    .spawn(server.clone().serve(connection, slot, is_tls));
            };
            tokio::spawn(stop.run_until_cancelled_owned(acceptor.accept(listener, metrics, handle)))
        };
        self.open.insert(key, task);
        Ok(())
    }
}

impl Directory {
    /// Returns the innermost zone that contains a name. The names of services and namespaces may have dots.
    fn zone_of(&self, name: &Name) -> Option<Arc<dns::Zone>> {
        (1..=name.iter().len())
            .rev()
            .find_map(|labels| self.zones.get(&name.trim_to(labels)).cloned())
    }
}

impl Server {
    async fn serve(self: Arc<Self>, mut connection: Connection, slot: Slot, is_tls: bool) {
        let client = connection.remote().clone();
        let stop = &self.shared.stop;
        if is_tls {
            let handshake = async { Ok(Connection::new(self.tls.accept(connection).await?, &client)) };
            let completed = self
                .shared
                .handshakes
                .complete(&self.env, &client, Box::pin(handshake));
            let Some(Some(decrypted)) = stop.run_until_cancelled(completed).await else {
                return;
            };
            connection = decrypted;
        }
        let peer = self.acceptor.peer(&client, is_tls);
        let socket = ClientSocket::new(connection, slot);
        self.acceptor
            .serve(socket, peer.clone(), stop, |request| self.route(request, &peer))
            .await;
    }

    fn route(&self, request: &Request<Incoming>, peer: &Peer) -> Routed {
        let name = host_name(request).unwrap_or_default();
        let directory = self.shared.directory.borrow();
        let Some(site) = directory.by_host_name.get(&name) else {
            return Err(self.respond(StatusCode::NOT_FOUND, "no service has this host name\n"));
        };
        let target = request
            .uri()
            .path_and_query()
            .map_or("/", |target| target.as_str());
        match (peer.is_tls, site.route.certificate.is_empty()) {
            // The connection was made for another name.
            (true, true) => Err(self.respond(
                StatusCode::MISDIRECTED_REQUEST,
                "this host name has no certificate\n",
            )),
            (false, false) if !peer.is_https(request.headers()) && !target.starts_with(ACME_PREFIX) => {
                let target = if target.starts_with('/') { target } else { "/" };
                let mut response = self.respond(StatusCode::PERMANENT_REDIRECT, "");
                if let Ok(location) =
                    HeaderValue::try_from(format!("https://{name}{}{target}", self.https_port))
                {
                    response.headers_mut().insert(header::LOCATION, location);
                }
                Err(response)
            }
            _ => Ok(site.proxy.clone()),
        }
    }

    fn respond(&self, status: StatusCode, text: &str) -> Box<Response<ResponseBody>> {
        self.shared.metrics.record_response(status);
        let mut response = Response::new(ResponseBody::text(text.to_owned()));
        *response.status_mut() = status;
        response.headers_mut().insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        Box::new(response)
    }
}

/// Returns the name that a request is for, in lower case. An absolute target takes precedence (RFC 9112, section 3.2.2).
fn host_name(request: &Request<Incoming>) -> Option<String> {
    let normalize = |authority: &Authority| authority.host().trim_end_matches('.').to_ascii_lowercase();
    match request.uri().authority() {
        Some(authority) => Some(normalize(authority)),
        None => Some(normalize(
            &Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok()?,
        )),
    }
}
