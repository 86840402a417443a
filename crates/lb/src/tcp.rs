//! TCP listeners: forwards each connection to the member of a group that has the fewest connections.
//!
//! | Event | Listener with a role | Listener without |
//! |---|---|---|
//! | The instance starts draining | Connections stay | Connections stay |
//! | Its role changes | Connections are closed | Connections stay |
//! | It restarts or is removed | Connections are closed | Connections are closed |
//! | A queued client closes its sending side | The connection is closed | It is forwarded |
//!
//! Clients reconnect immediately during a failover. They are queued, and connected as soon as the group has
//! a new primary.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use env::Connection;
use holdfast_client::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::balance::{self, Algorithm};
use crate::connections::CONNECT_TIMEOUT;
use crate::groups::{GroupKey, Member, Members};
use crate::health::FailureKind;
use crate::hold::HeldRequest;
use crate::load::InFlightGuard;
use crate::open_files::{self, WarningLimiter};
use crate::proxy::Proxy;
use crate::rejection::Rejection;
use crate::upstream_tls::{self, Buffered, Failure};

/// Size of a connection's buffer in each direction.
const BUFFER_BYTES: usize = 16 * 1024;

/// The instances and the port that a listener forwards to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    group: GroupKey,
    role: String,
    port: String,
}

impl From<&v1::Listener> for Route {
    fn from(listener: &v1::Listener) -> Route {
        Route {
            group: (listener.component.clone(), listener.shard),
            role: listener.role.clone(),
            port: listener.port.clone(),
        }
    }
}

/// Why a connection was closed before both sides had finished: the `reason` label of a metric.
type CloseReason = &'static str;

/// Forwards the connections of one listener.
pub struct TcpProxy {
    proxy: Arc<Proxy>,
    route: Route,
    zone: String,
    members: watch::Receiver<Members>,
    /// Each listener has its own queue, so that a shard without a primary cannot fill that of the others.
    queued: Arc<AtomicU32>,
    turn: AtomicU64,
    connect_warnings: WarningLimiter,
}

/// A connection to an instance.
struct Upstream {
    connection: Connection,
    member: Arc<Member>,
    /// Cancelled when the connection must be closed.
    invalidated: CancellationToken,
    _counted: InFlightGuard,
}

impl TcpProxy {
    /// Creates the proxy of a listener. `zone` is the load balancer's zone.
    pub fn new(proxy: Arc<Proxy>, route: Route, zone: String) -> TcpProxy {
        TcpProxy {
            members: proxy.groups.subscribe(route.group.clone()),
            turn: AtomicU64::new(proxy.env.rng.next_u64()),
            proxy,
            route,
            zone,
            queued: Arc::default(),
            connect_warnings: WarningLimiter::default(),
        }
    }

    /// Serves a client until its connection ends.
    pub async fn serve(&self, mut client: Connection) {
        self.proxy.metrics.tcp_accepted.inc();
        // The autoscaler sees a connection as one long request. Components are not autoscaled.
        let _load = self.route.group.0.is_empty().then(|| self.proxy.load.begin());
        if let Err(reason) = self.forward(&mut client).await {
            self.proxy.metrics.record_tcp_close(reason);
        }
    }

    async fn forward(&self, client: &mut Connection) -> Result<(), CloseReason> {
        let mut received = Vec::new();
        let upstream = self.connect(client, &mut received).await?;
        let member = &upstream.member;
        let copy = async move {
            let mut instance = upstream.connection;
            if !member.endpoint.tls.is_empty() && member.address(&self.route.port) == member.address("") {
                let client = Buffered {
                    connection: client,
                    unread: &mut received,
                };
                // Boxed, because every connection's task would otherwise have room for a handshake.
                let negotiated = Box::pin(upstream_tls::negotiate(&member.endpoint, client, instance)).await;
                instance = negotiated.map_err(|failure| self.record_negotiation(member, failure))?;
            }
            instance.write_all(&received).await.map_err(|_| "reset")?;
            instance.flush().await.map_err(|_| "reset")?;
            drop(received);
            let copied = copy_bidirectional_with_sizes(client, &mut instance, BUFFER_BYTES, BUFFER_BYTES);
            copied.await.map(drop).map_err(|_| "reset")
        };
        tokio::select! {
            // Checked first, so that nothing more reaches a former primary.
            biased;
            () = upstream.invalidated.cancelled() => Err(if member.removed.is_cancelled() {
                "instance_removed"
            } else {
                "role_changed"
            }),
            copied = copy => copied,
        }
    }

    fn record_negotiation(&self, member: &Member, failure: Failure) -> CloseReason {
        match failure {
            Failure::Closed => "reset",
            Failure::Handshake(error) => {
                self.record_failure(member, &member.endpoint.address, &error);
                "tls"
            }
        }
    }

    /// Tries each eligible member once, then waits in the queue and starts over. What the client sends
    /// while it waits is added to `received`.
    async fn connect(
        &self,
        client: &mut Connection,
        received: &mut Vec<u8>,
    ) -> Result<Upstream, CloseReason> {
        let mut members = self.members.clone();
        let mut tried = Vec::new();
        let mut hold = None;
        loop {
            let picked = self.pick(&members.borrow_and_update(), &tried);
            if let Some(member) = picked {
                tried.push(member.clone());
                match self.dial(member).await {
                    Some(upstream) => return Ok(upstream),
                    None => continue,
                }
            }
            let (hold, _) = match &mut hold {
                Some(hold) => hold,
                None => {
                    let begun = HeldRequest::begin(&self.queued, &self.proxy.table.borrow());
                    let counted = InFlightGuard::begin(&self.proxy.metrics.tcp_queued);
                    hold.insert((begun.map_err(Rejection::label)?, counted))
                }
            };
            if tried.is_empty() && self.route.group.0.is_empty() {
                self.proxy.load.report_now.notify_one();
            }
            let paused = hold.pause(members.changed(), !tried.is_empty(), &self.proxy.stop);
            tokio::select! {
                biased;
                () = self.abandoned(client, received) => return Err("abandoned"),
                paused = paused => paused.map_err(Rejection::label)?,
            }
            tried.clear();
        }
    }

    /// Completes if a queued client has given up. With a role, the end of its stream counts as that: it has
    /// probably timed out and reconnected, and its old writes must not overtake its new ones.
    async fn abandoned(&self, client: &mut Connection, received: &mut Vec<u8>) {
        while received.len() < BUFFER_BYTES {
            match client.read_buf(received).await {
                Ok(0) if self.route.role.is_empty() => break,
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
        std::future::pending().await
    }

    /// Picks a member that has not been tried yet. See [`balance::TIERS`].
    fn pick(&self, members: &Members, tried: &[Arc<Member>]) -> Option<Arc<Member>> {
        let now_ms = self.proxy.env.clock.now_ms();
        let is_eligible = |member: &&Arc<Member>| {
            member.serves(&self.route.role)
                && member.address(&self.route.port).is_some()
                && !tried.iter().any(|other| Arc::ptr_eq(other, member))
        };
        let eligible: Vec<_> = members.values().filter(is_eligible).collect();
        let number = self.turn.fetch_add(1, Relaxed);
        let shares = v1::Endpoint::shares_with_unknown(eligible.iter().map(|member| member.endpoint.unknown));
        let choose = |tier: u8| {
            balance::choose(Algorithm::LeastLoad, eligible.len(), number, |index| {
                let member = eligible[index];
                (balance::tier(
                    member.health.is_ejected(now_ms),
                    member.endpoint.unknown && !shares,
                ) == tier)
                    .then(|| member.candidate(&self.zone))
            })
        };
        let index = balance::TIERS.into_iter().find_map(choose)?;
        Some(eligible[index].clone())
    }

    /// Connects to a member. Does not wait for the timeout if the member is replaced meanwhile.
    async fn dial(&self, member: Arc<Member>) -> Option<Upstream> {
        let counted = InFlightGuard::begin(&member.connections);
        // Each poll locks the token, so connections do not share one.
        let invalidated = if self.route.role.is_empty() {
            member.removed.child_token()
        } else {
            member.role_ended.child_token()
        };
        let address = member.address(&self.route.port)?;
        let connecting = self.proxy.env.net.connect(address, CONNECT_TIMEOUT);
        match invalidated.run_until_cancelled(connecting).await? {
            Ok(_) if invalidated.is_cancelled() => None,
            Ok(connection) => {
                member.health.record_success();
                Some(Upstream {
                    connection,
                    member,
                    invalidated,
                    _counted: counted,
                })
            }
            Err(error) => {
                self.record_failure(&member, address, &error);
                None
            }
        }
    }

    fn record_failure(&self, member: &Member, address: &str, error: &io::Error) {
        if open_files::is_exhausted(error) {
            return self
                .proxy
                .metrics
                .record_open_file_error(error, self.proxy.env.clock.now_ms());
        }
        self.proxy.metrics.tcp_connect_failures.inc();
        let now_ms = self.proxy.env.clock.now_ms();
        // Any number may be ejected, because `pick` falls back to them.
        member
            .health
            .record_failure(FailureKind::Unreachable, now_ms, || (0, usize::MAX));
        if self.connect_warnings.allow(now_ms) {
            let instance = member.endpoint.instance;
            tracing::warn!(instance, address, %error, "failed to connect to an instance");
        }
    }
}
