//! The request path: picks an instance, forwards the request and retries when that is safe.
//!
//! Instances can die before controllers notice, and a blind retry could execute a request twice. What happens
//! after a failure therefore depends on whether the request could have arrived:
//!
//! | Failure | Action |
//! |---|---|
//! | Never sent (no connection, or a closed one) | Try each other instance once, then hold and start over |
//! | May have arrived; idempotent method and no body | Retry once on a new connection, within the budget |
//! | May have arrived; any other request | Respond with 502: the outcome is unknown |
//!
//! A request counts as never sent only if no connection was made or hyper returns it unwritten. Bodies are
//! streamed and cannot be replayed. While no instance is available, requests are held within the service's
//! limits. Requests with an idempotency key take the path in `idempotent` instead.
//!
//! An instance may close an idle connection just as a request is written to it, which looks like a request
//! that may have arrived. A request that cannot be retried therefore avoids connections that have been idle
//! long enough for a keep-alive timeout to expire.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use env::Env;
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Version};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::affinity::Cookie;
use crate::balance::{self, Algorithm};
use crate::body::{RequestBody, ResponseBody, UpstreamBody};
use crate::budget::RetryBudget;
use crate::connections::{ConnectionHandle, IDLE_TIMEOUT, SendError};
use crate::forwarding::Peer;
use crate::groups::Groups;
use crate::head;
use crate::health::FailureKind;
use crate::hold::HeldRequest;
use crate::instance::Instance;
use crate::journal::Journal;
use crate::load::{InFlightGuard, LoadCounters};
use crate::monitor::Metrics;
use crate::open_files;
use crate::rejection::Rejection;
use crate::table::RoutingTable;
use crate::tls::TlsTerminator;
use crate::tunnel;
use crate::version_load::PendingAttempt;

/// How long a connection may have been idle to carry a request that cannot be retried. Servers' keep-alive
/// timeouts are at least a second.
const UNREPEATABLE_MAX_IDLE: Duration = Duration::from_millis(100);

/// Forwards client requests to instances.
pub struct Proxy {
    /// Provides the clock and the network.
    pub env: Env,
    /// The current routing table.
    pub table: watch::Sender<Arc<RoutingTable>>,
    /// The endpoints of all components, for TCP listeners and DNS.
    pub groups: Groups,
    /// Request counters.
    pub load: LoadCounters,
    /// Cancelled when the load balancer starts shutting down.
    pub stop: CancellationToken,
    /// Tasks that serve clients. Shutdown waits for them.
    pub tasks: TaskTracker,
    /// The journal of requests with an idempotency key.
    pub journal: Arc<Journal>,
    /// Set if the listeners terminate TLS.
    pub tls: Option<TlsTerminator>,
    /// Counters for monitoring.
    pub metrics: Arc<Metrics>,
    /// Number of requests that are waiting for an instance.
    pub held: Arc<AtomicU32>,
    turn: AtomicU64,
    budget: RetryBudget,
}

/// How a request is routed and whether it can be retried.
struct RoutingPlan {
    algorithm: Algorithm,
    grpc: bool,
    /// A copy of the request head if it is safe to send twice: the method is idempotent and there is no body.
    retry_head: Option<Parts>,
    /// How long a reused HTTP/1.1 connection may have been idle.
    max_idle: Duration,
}

/// An instance's response and the resources that it holds.
pub struct UpstreamResponse {
    /// The response, with its body still unread.
    pub response: Response<Incoming>,
    /// The connection that carries it.
    pub connection: ConnectionHandle,
    instance: Arc<Instance>,
    /// Counts the request as in flight at the instance.
    pub in_flight: InFlightGuard,
}

impl Proxy {
    /// Creates a proxy. `seed` should differ between load balancers, so that they do not all start with the
    /// same instance.
    pub fn new(env: Env, table: RoutingTable, journal: Journal, seed: u64) -> Proxy {
        Proxy {
            env,
            table: watch::Sender::new(Arc::new(table)),
            groups: Groups::default(),
            load: LoadCounters::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            journal: Arc::new(journal),
            // Halved, so that the counter never wraps around.
            turn: AtomicU64::new(seed >> 1),
            budget: RetryBudget::default(),
            held: Arc::default(),
            tls: None,
            metrics: Arc::default(),
        }
    }

    /// Returns the counter that rotates the choice of instance.
    fn next_turn(&self) -> u64 {
        self.turn.fetch_add(1, Relaxed)
    }

    /// Handles a client's request.
    pub async fn handle(self: &Arc<Self>, peer: &Peer, request: Request<Incoming>) -> Response<ResponseBody> {
        let (head, body) = request.into_parts();
        let grpc = head::is_grpc(&head);
        let is_head = head.method == Method::HEAD;
        let response = self
            .try_handle(peer, head, body)
            .await
            .unwrap_or_else(|rejection| {
                self.metrics.record_rejection(rejection);
                // hyper omits the body of a response to HEAD only over HTTP/1.
                rejection.into_response(grpc).map(|body| {
                    if is_head {
                        ResponseBody::text(String::new())
                    } else {
                        body
                    }
                })
            });
        self.metrics.record_response(response.status());
        response
    }

    async fn try_handle(
        self: &Arc<Self>,
        peer: &Peer,
        mut head: Parts,
        body: Incoming,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let in_flight = self.load.begin().ok_or(Rejection::Overloaded)?;
        head::check_request(&head)?;
        self.budget.deposit();
        // An upgrade in an HTTP/1.0 request must be ignored (RFC 9110, section 7.8).
        let protocol = head::upgrade(&head.headers).filter(|_| head.version == Version::HTTP_11);
        let client = head
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| protocol.is_some());
        let grpc = head::is_grpc(&head);
        let table = self.known_table().await?;
        let (algorithm, cookie) = self.algorithm(&table, &head);
        let is_https = peer.is_https(&head.headers);
        head::to_instance(&mut head, peer, protocol);
        let rules = table.journal.as_ref().filter(|_| !grpc && client.is_none());
        if let Some((rules, key)) = rules.and_then(|rules| Some((rules, rules.key(&head.headers)?))) {
            return self
                .handle_idempotent(&key?, rules.clone(), head, body, in_flight)
                .await;
        }
        let body = RequestBody::new(body);
        if !grpc && body.size_hint().exact().is_none() {
            // Without this header, hyper assumes that a GET or HEAD of unknown length has no body.
            head.headers
                .insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let repeatable =
            head.method.is_idempotent() && matches!(body, RequestBody::Empty) && client.is_none();
        let plan = RoutingPlan {
            algorithm,
            grpc,
            retry_head: repeatable.then(|| head.clone()),
            max_idle: if repeatable {
                IDLE_TIMEOUT
            } else {
                UNREPEATABLE_MAX_IDLE
            },
        };
        let mut upstream = self.forward(table, plan, Request::from_parts(head, body)).await?;
        head::check_response(&upstream.response, client.is_some())?;
        let upgraded = upstream.response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let protocol = upgraded
            .then(|| head::upgrade(upstream.response.headers()))
            .flatten();
        head::to_client(&mut upstream.response, protocol);
        if let Some(cookie) = cookie {
            cookie.add_to(upstream.response.headers_mut(), is_https);
        }
        if let (true, Some(client)) = (upgraded, client) {
            let instance = hyper::upgrade::on(&mut upstream.response);
            let joined =
                self.tasks
                    .track_future(tunnel::join(client, instance, [upstream.in_flight, in_flight]));
            upstream.instance.connections.spawn(joined);
            return Ok(upstream.response.map(|_| ResponseBody::text(String::new())));
        }
        let connection = upstream.connection;
        let at_instance = upstream.in_flight;
        let stream = |body| UpstreamBody::new(body, connection, at_instance, Some(in_flight));
        Ok(upstream.response.map(stream).map(ResponseBody::Streamed))
    }

    /// Returns the balancing algorithm for a request and the affinity cookie to issue, if any.
    fn algorithm(&self, table: &RoutingTable, head: &Parts) -> (Algorithm, Option<Cookie>) {
        let fresh = || balance::mix(self.next_turn());
        table.policy.algorithm(&head.headers, fresh)
    }

    /// Sends an already rewritten request to an instance, at most once. A failure after sending is
    /// [`Rejection::Aborted`].
    pub async fn forward_once(&self, request: Request<RequestBody>) -> Result<UpstreamResponse, Rejection> {
        let table = self.table.borrow().clone();
        let (head, body) = request.into_parts();
        let plan = RoutingPlan {
            algorithm: self.algorithm(&table, &head).0,
            grpc: false,
            retry_head: None,
            max_idle: UNREPEATABLE_MAX_IDLE,
        };
        let upstream = self.forward(table, plan, Request::from_parts(head, body)).await?;
        head::check_response(&upstream.response, false)?;
        Ok(upstream)
    }

    /// Returns the routing table. Holds the request until the first one has arrived, because the service's
    /// affinity and journal are unknown before that.
    async fn known_table(&self) -> Result<Arc<RoutingTable>, Rejection> {
        let mut table = self.table.borrow().clone();
        if table.revision == 0 {
            let mut hold = HeldRequest::begin(&self.held, &table)?;
            while table.revision == 0 {
                table = hold.wait(&self.table, &table, &self.stop).await?;
            }
        }
        Ok(table)
    }

    /// Tries one instance after another for as long as that is safe.
    async fn forward(
        &self,
        mut table: Arc<RoutingTable>,
        mut plan: RoutingPlan,
        mut request: Request<RequestBody>,
    ) -> Result<UpstreamResponse, Rejection> {
        let mut tried = Vec::new();
        let mut hold = None;
        loop {
            let Some(instance) = self.pick(&table, plan.algorithm, &tried) else {
                let hold = match &mut hold {
                    Some(hold) => hold,
                    None => hold.insert(HeldRequest::begin(&self.held, &table)?),
                };
                if table.ready.is_empty() {
                    self.load.report_now.notify_one();
                }
                table = hold.wait(&self.table, &table, &self.stop).await?;
                tried.clear();
                continue;
            };
            let failure = match self.send(&instance, &plan, request).await {
                Ok(upstream) => return Ok(upstream),
                Err(failure) => failure,
            };
            tried.push(instance.key.id);
            request = match failure {
                SendError::Unsent(request, error) => {
                    if open_files::is_exhausted(&error) {
                        self.metrics
                            .record_open_file_error(&error, self.env.clock.now_ms())
                    } else {
                        self.record_failure(&table, &instance, FailureKind::Unreachable, &error)
                    }
                    *request
                }
                SendError::MaybeSent(error) if is_client_error(&error) => {
                    return Err(Rejection::BadRequest(
                        "the request body is incomplete or malformed",
                    ));
                }
                SendError::MaybeSent(error) => {
                    self.record_failure(&table, &instance, FailureKind::Failed, &error);
                    // Retry only once, so that a request that crashes instances cannot reach a third.
                    let head = plan.retry_head.take().ok_or(Rejection::Aborted)?;
                    if !self.budget.spend() {
                        return Err(Rejection::Aborted);
                    }
                    self.metrics.retries.inc();
                    // Other idle connections may be about to close too.
                    plan.max_idle = Duration::ZERO;
                    Request::from_parts(head, RequestBody::Empty)
                }
            };
        }
    }

    /// Picks an instance that has not been tried yet. See [`balance::TIERS`].
    fn pick(&self, table: &RoutingTable, rule: Algorithm, tried: &[u64]) -> Option<Arc<Instance>> {
        let number = self.next_turn();
        let now_ms = self.env.clock.now_ms();
        let choose = |tier: u8| {
            balance::choose(rule, table.ready.len(), number, |index| {
                let instance = &table.ready[index];
                let is_last_resort = !table.shares_with_unknown && instance.is_unknown();
                let eligible = balance::tier(instance.health.is_ejected(now_ms), is_last_resort) == tier;
                (eligible && !tried.contains(&instance.key.id)).then(|| instance.candidate())
            })
        };
        let index = balance::TIERS.into_iter().find_map(choose)?;
        Some(table.ready[index].clone())
    }

    async fn send(
        &self,
        instance: &Arc<Instance>,
        plan: &RoutingPlan,
        request: Request<RequestBody>,
    ) -> Result<UpstreamResponse, SendError> {
        let in_flight = instance.begin();
        let started = self.env.clock.now();
        let attempt = PendingAttempt::new(&instance.version_load, || self.env.clock.now() - started);
        let connections = &instance.connections;
        let address = &instance.key.address;
        let sent = if plan.grpc {
            connections.send_http2(&self.env, address, request).await
        } else {
            connections
                .send_http1(&self.env, address, plan.max_idle, request)
                .await
        };
        let latency = attempt.finish();
        match &sent {
            Ok((response, _)) => instance.version_load.record_response(response, latency),
            Err(error) if is_instance_error(error) => instance.version_load.record_error(latency),
            Err(_) => {}
        }
        let (response, connection) = sent?;
        self.load.answered(latency);
        self.metrics.response_seconds.observe(latency.as_secs_f64());
        match response.status() {
            // The response is forwarded, but counts as a failure of the instance.
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
                let table = self.table.borrow().clone();
                self.record_failure(&table, instance, FailureKind::Failed, &response.status());
            }
            _ => instance.health.record_success(),
        }
        Ok(UpstreamResponse {
            response,
            connection,
            instance: instance.clone(),
            in_flight,
        })
    }

    fn record_failure(
        &self,
        table: &RoutingTable,
        instance: &Instance,
        fault: FailureKind,
        reason: &dyn std::fmt::Display,
    ) {
        let now_ms = self.env.clock.now_ms();
        let counts = || {
            let ejected = table.ready.iter().filter(|other| other.health.is_ejected(now_ms));
            (ejected.count(), table.ready.len())
        };
        if instance.health.record_failure(fault, now_ms, counts) {
            self.metrics.ejections.inc();
            let id = instance.key.id;
            let address = &instance.key.address;
            tracing::warn!(instance = id, address, %reason, "temporarily ejecting failing instance");
        }
    }
}

/// Returns whether the instance is to blame, and neither the client nor the load balancer.
fn is_instance_error(error: &SendError) -> bool {
    match error {
        SendError::Unsent(_, error) => !open_files::is_exhausted(error),
        SendError::MaybeSent(error) => !is_client_error(error),
    }
}

/// Returns whether sending failed because the body could not be read from the client.
fn is_client_error(error: &hyper::Error) -> bool {
    error.is_user() && error.source().is_some_and(|cause| cause.is::<hyper::Error>())
}
