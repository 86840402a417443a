//! Listeners on the service's addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use env::{Connection, NetListener};
use holdfast_client::v1;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::acceptor::{Acceptor, Slot};
use crate::cache::EndpointCache;
use crate::client_socket::ClientSocket;
use crate::config::{Config, Error};
use crate::dns::{self, Zone};
use crate::proxy::Proxy;
use crate::tcp::{Route, TcpProxy};
use crate::tls::HTTP_PROTOCOLS;

/// Delay before retrying an address that could not be bound.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a listener serves.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Protocol {
    Http,
    Tcp(Route),
}

/// A listen address and what it serves.
type ListenerKey = (String, Protocol);

/// How `holdfast lb --all` departs from the addresses that a service asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressRules {
    /// The addresses that another service has.
    pub contested: Vec<String>,
    /// The address at which containers reach the host. Each listener on a loopback address gets a twin there.
    pub bridge: Option<IpAddr>,
}

impl AddressRules {
    /// Returns the addresses on which to listen for one that is asked for.
    pub fn expand(&self, address: &str) -> Vec<String> {
        if self.contested.iter().any(|contested| contested == address) {
            return Vec::new();
        }
        let local = address
            .replacen("localhost:", "127.0.0.1:", 1)
            .parse::<SocketAddr>()
            .ok();
        let local = local.filter(|local| local.ip().is_loopback() && local.port() != 0);
        let twin = local
            .zip(self.bridge)
            .map(|(local, bridge)| SocketAddr::new(bridge, local.port()));
        std::iter::once(address.to_owned())
            .chain(twin.map(|twin| twin.to_string()))
            .collect()
    }
}

/// The set of open listeners.
pub struct Listeners {
    proxy: Arc<Proxy>,
    cache: watch::Sender<EndpointCache>,
    zone: String,
    /// Overrides the service's HTTP listen addresses.
    listen_override: Option<String>,
    serves_dns: bool,
    open: BTreeMap<ListenerKey, JoinHandle<Option<()>>>,
    acceptor: Arc<Acceptor>,
}

impl Listeners {
    /// Creates an empty set. Dynamically chosen ports are recorded in `cache`.
    pub fn new(
        proxy: Arc<Proxy>,
        cache: watch::Sender<EndpointCache>,
        zone: String,
        acceptor: Arc<Acceptor>,
    ) -> Listeners {
        proxy.metrics.connection_limit.set(acceptor.limit as i64);
        Listeners {
            proxy,
            cache,
            zone,
            listen_override: None,
            serves_dns: false,
            open: BTreeMap::new(),
            acceptor,
        }
    }

    /// Opens the addresses in the load balancer's own configuration.
    pub async fn open_configured(&mut self, config: &Config) -> Result<(), Error> {
        let failed = |address: &str| {
            let address = address.to_owned();
            move |source| Error::Listen { address, source }
        };
        if let Some(address) = &config.listen {
            self.open(&(address.clone(), Protocol::Http))
                .await
                .map_err(failed(address))?;
            self.listen_override = Some(address.clone());
        }
        if let Some(address) = &config.dns {
            let zone = Zone::new(&config.service(), self.proxy.clone());
            let zone = zone.map_err(|reason| Error::Setting {
                setting: "dns",
                reason,
            })?;
            let listener = self.bind(address).await.map_err(failed(address))?;
            let zone = Arc::new(zone);
            let zones = Arc::new(move |_: &_| Some(zone.clone()));
            let serving = dns::serve(listener, zones, self.acceptor.clone(), self.proxy.metrics.clone());
            let serving = serving.await.map_err(failed(address))?;
            tokio::spawn(self.proxy.stop.clone().run_until_cancelled_owned(serving));
            self.serves_dns = true;
        }
        Ok(())
    }

    /// Opens and closes listeners to match the service's addresses. Runs until dropped.
    pub async fn follow(mut self, mut rules: watch::Receiver<AddressRules>) {
        let mut tables = self.proxy.table.subscribe();
        let mut failed = BTreeMap::new();
        loop {
            let traffic = tables.borrow().traffic.clone();
            let current = rules.borrow_and_update().clone();
            failed = Box::pin(self.reconcile(&traffic, &current, &failed)).await;
            tokio::select! {
                _ = tables.wait_for(|table| !Arc::ptr_eq(&table.traffic, &traffic)) => {}
                Ok(()) = rules.changed() => {}
                () = sleep(BIND_RETRY_DELAY), if !failed.is_empty() => {}
            }
        }
    }

    /// Returns the listeners that cannot be opened, and logs those that are not in `failed_before`.
    async fn reconcile(
        &mut self,
        traffic: &v1::Traffic,
        rules: &AddressRules,
        failed_before: &BTreeMap<ListenerKey, io::Error>,
    ) -> BTreeMap<ListenerKey, io::Error> {
        let http = self
            .listen_override
            .as_ref()
            .map_or(&traffic.listen[..], std::slice::from_ref);
        let http = http.iter().map(|address| (address.clone(), Protocol::Http));
        let tcp = traffic
            .listeners
            .iter()
            .map(|listener| (listener.address.clone(), Protocol::Tcp(listener.into())));
        let expand = |(address, protocol): ListenerKey| {
            rules
                .expand(&address)
                .into_iter()
                .map(move |address| (address, protocol.clone()))
        };
        let desired: BTreeSet<ListenerKey> = http.chain(tcp).flat_map(expand).collect();
        let obsolete: Vec<_> = self
            .open
            .extract_if(.., |key, _| !desired.contains(key))
            .collect();
        for (_, task) in obsolete {
            task.abort();
            // Another listener may need the address.
            let _ = task.await;
        }
        let mut failed = BTreeMap::new();
        for key in desired {
            if let Err(error) = self.open(&key).await {
                if !failed_before.contains_key(&key) {
                    tracing::warn!(address = key.0, %error, "failed to listen; retrying");
                }
                failed.insert(key, error);
            }
        }
        let metrics = &self.proxy.metrics;
        let tcp = failed
            .iter()
            .filter(|((_, protocol), _)| *protocol != Protocol::Http);
        metrics.set_tcp_bind_errors(
            tcp.map(|(key, error)| (key.0.clone(), error.to_string()))
                .collect(),
        );
        metrics.listeners_failed.set(failed.len() as i64);
        metrics
            .listeners
            .set(self.open.len() as i64 + i64::from(self.serves_dns));
        failed
    }

    /// Starts a listener unless it is already open.
    async fn open(&mut self, key: &ListenerKey) -> io::Result<()> {
        if self.open.contains_key(key) {
            return Ok(());
        }
        let listener = self.bind(&key.0).await?;
        let proxy = self.proxy.clone();
        let is_tls = proxy
            .tls
            .as_ref()
            .is_some_and(|tls| tls.tcp || key.1 == Protocol::Http);
        tracing::info!(address = listener.local_address(), tls = is_tls, "listening");
        let task = match &key.1 {
            Protocol::Http => {
                let acceptor = self.acceptor.clone();
                self.spawn(listener, move |connection, slot| {
                    let shared = proxy.clone();
                    let acceptor = acceptor.clone();
                    proxy.tasks.spawn(async move {
                        let peer = acceptor.peer(connection.remote(), is_tls);
                        if let Some(connection) = handshake(&shared, is_tls, connection, HTTP_PROTOCOLS).await
                        {
                            let socket = ClientSocket::new(connection, slot);
                            let route = |_: &_| Ok(shared.clone());
                            acceptor.serve(socket, peer, &shared.stop, route).await;
                        }
                    });
                })
            }
            Protocol::Tcp(route) => {
                let tcp = Arc::new(TcpProxy::new(proxy.clone(), route.clone(), self.zone.clone()));
                self.spawn(listener, move |connection, slot| {
                    let shared = proxy.clone();
                    let tcp = tcp.clone();
                    proxy.tasks.spawn(async move {
                        if let Some(connection) = handshake(&shared, is_tls, connection, &[]).await {
                            tcp.serve(connection).await;
                        }
                        drop(slot);
                    });
                })
            }
        };
        self.open.insert(key.clone(), task);
        Ok(())
    }

    /// Listens on `address`. For port 0, prefers the port that was chosen before a restart.
    async fn bind(&self, address: &str) -> io::Result<Box<dyn NetListener>> {
        let previous = self.cache.borrow().bound.get(address).cloned();
        if let Some(bound) = previous
            && let Ok(listener) = self.acceptor.listen(&bound).await
        {
            return Ok(listener);
        }
        let listener = self.acceptor.listen(address).await?;
        if address.ends_with(":0") {
            self.cache.send_modify(|cache| {
                cache.bound.insert(address.to_owned(), listener.local_address());
            });
        }
        Ok(listener)
    }

    /// Passes each connection to `handle`, until the task is aborted or the load balancer stops.
    fn spawn(
        &self,
        listener: Box<dyn NetListener>,
        handle: impl Fn(Connection, Slot) + Send + 'static,
    ) -> JoinHandle<Option<()>> {
        let accepting = self
            .acceptor
            .clone()
            .accept(listener, self.proxy.metrics.clone(), handle);
        tokio::spawn(self.proxy.stop.child_token().run_until_cancelled_owned(accepting))
    }
}

/// Terminates TLS if the listener has it. Returns `None` if that fails.
async fn handshake(
    proxy: &Proxy,
    is_tls: bool,
    connection: Connection,
    alpn: &[&[u8]],
) -> Option<Connection> {
    match &proxy.tls {
        Some(tls) if is_tls => tls.accept(proxy, connection, alpn).await,
        _ => Some(connection),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Journal;
    use crate::table::RoutingTable;
    use env::Net;
    use holdfast_client::{Client, Options, ServiceName};
    use testkit::{MemoryNet, Wait, virtual_env};

    #[tokio::test(start_paused = true)]
    async fn dynamic_port_is_reused() {
        const ANY: &str = "127.0.0.1:0";
        let cache = watch::Sender::new(EndpointCache::default());
        let mut found = Vec::new();
        for _ in 0..2 {
            let table = RoutingTable::new(&holdfast_client::v1::EndpointsChange::default(), None, "", 0);
            let client = Client::new(["127.0.0.1:1"], Options::default()).expect("well formed");
            let journal = Journal::new(client, ServiceName::new("", "web"), String::new());
            let proxy = Arc::new(Proxy::new(virtual_env(), table, journal, 0));
            let mut listeners = Listeners::new(
                proxy.clone(),
                cache.clone(),
                String::new(),
                Acceptor::new(virtual_env(), Vec::new()),
            );
            listeners
                .open(&(ANY.to_owned(), Protocol::Http))
                .await
                .expect("a free port");
            let address = cache.borrow().bound[ANY].clone();
            proxy.stop.cancel();
            let listen = async || MemoryNet.listen(&address).await;
            Wait::DEFAULT.until_ok("the port is released", listen).await;
            found.push(address);
        }
        assert_eq!(found[0], found[1]);
    }
}
