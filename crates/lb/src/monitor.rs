//! Metrics and readiness of a running load balancer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use hyper::StatusCode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::all::Shared;
use crate::open_files::WarningLimiter;
use crate::proxy::Proxy;
use crate::rejection::Rejection;

/// The values that the load balancer updates while it runs.
pub struct Metrics {
    responses: Family<[(&'static str, u16); 1], Counter>,
    rejections: Family<[(&'static str, &'static str); 1], Counter>,
    tcp_closed: Family<[(&'static str, &'static str); 1], Counter>,
    dns_responses: Family<[(&'static str, &'static str); 1], Counter>,
    /// Why TCP listeners cannot be opened, by address.
    tcp_bind_errors: Mutex<BTreeMap<String, String>>,
    /// Connections accepted by TCP listeners.
    pub tcp_accepted: Counter,
    /// TCP connections that are waiting for an instance.
    pub tcp_queued: Arc<AtomicU32>,
    /// Failed attempts to connect a TCP client to an instance.
    pub tcp_connect_failures: Counter,
    /// Time until an instance's response begins.
    pub response_seconds: Histogram,
    /// Requests sent again after they may have reached an instance.
    pub retries: Counter,
    /// Ejections of failing instances.
    pub ejections: Counter,
    /// Connections that could not be accepted or opened for lack of file descriptors.
    open_file_errors: Counter,
    open_file_warnings: WarningLimiter,
    /// Open client connections.
    pub connections: Arc<AtomicU32>,
    /// Maximum number of client connections.
    pub connection_limit: Gauge,
    /// Open listeners.
    pub listeners: Gauge,
    /// Listen addresses that cannot be bound.
    pub listeners_failed: Gauge,
    /// 1 unless the endpoint watch has failed.
    pub controller_connected: Gauge,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            responses: Family::default(),
            rejections: Family::default(),
            tcp_closed: Family::default(),
            dns_responses: Family::default(),
            tcp_bind_errors: Mutex::default(),
            tcp_accepted: Counter::default(),
            tcp_queued: Arc::default(),
            tcp_connect_failures: Counter::default(),
            response_seconds: Histogram::new(exponential_buckets(0.001, 2.0, 18)),
            retries: Counter::default(),
            ejections: Counter::default(),
            open_file_errors: Counter::default(),
            open_file_warnings: WarningLimiter::default(),
            connections: Arc::default(),
            connection_limit: Gauge::default(),
            listeners: Gauge::default(),
            listeners_failed: Gauge::default(),
            controller_connected: Gauge::default(),
        }
    }
}

impl Metrics {
    /// Counts a response to a client.
    pub fn record_response(&self, status: StatusCode) {
        self.responses.get_or_create(&[("code", status.as_u16())]).inc();
    }

    /// Counts a response that the load balancer generated itself.
    pub fn record_rejection(&self, rejection: Rejection) {
        self.rejections
            .get_or_create(&[("reason", rejection.label())])
            .inc();
    }

    /// Counts a TCP connection that ended before both sides had finished.
    pub fn record_tcp_close(&self, reason: &'static str) {
        self.tcp_closed.get_or_create(&[("reason", reason)]).inc();
    }

    /// Counts and logs a failure to accept or open a connection for lack of file descriptors.
    pub fn record_open_file_error(&self, error: &std::io::Error, now_ms: u64) {
        self.open_file_errors.inc();
        if self.open_file_warnings.allow(now_ms) {
            tracing::warn!(%error, "reached the open file limit; raise it with ulimit -n or LimitNOFILE");
        }
    }

    /// Counts a DNS response.
    pub fn record_dns_response(&self, code: &'static str) {
        self.dns_responses.get_or_create(&[("code", code)]).inc();
    }

    /// Replaces the errors of the TCP listeners that cannot be opened.
    pub fn set_tcp_bind_errors(&self, errors: BTreeMap<String, String>) {
        *self
            .tcp_bind_errors
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = errors;
    }

    /// Returns why TCP listeners cannot be opened.
    pub fn tcp_bind_errors(&self) -> Vec<String> {
        let errors = self
            .tcp_bind_errors
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        errors
            .iter()
            .map(|(address, error)| format!("cannot listen on {address}: {error}"))
            .collect()
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Number of responses to clients, by HTTP status";
        registry.register("responses", help, self.responses.clone());
        let help = "Number of requests that got no response from an instance, by reason";
        registry.register("rejections", help, self.rejections.clone());
        let help = "Time from sending a request to an instance until its response begins, in seconds";
        registry.register("response_seconds", help, self.response_seconds.clone());
        let help = "Number of idempotent requests sent again after a connection broke";
        registry.register("retries", help, self.retries.clone());
        let help = "Number of times that a failing instance was ejected";
        registry.register("ejections", help, self.ejections.clone());
        let help = "Number of attempts to accept or open a connection that hit the open file limit";
        registry.register("open_file_errors", help, self.open_file_errors.clone());
        let help = "Maximum number of client connections";
        registry.register("connection_limit", help, self.connection_limit.clone());
        let help = "Whether endpoint changes are being received from a controller";
        registry.register("controller_connected", help, self.controller_connected.clone());
        let help = "Number of open listeners";
        registry.register("listeners", help, self.listeners.clone());
        let help = "Number of listen addresses that cannot be bound";
        registry.register("listeners_failed", help, self.listeners_failed.clone());
        let help = "Number of connections accepted by TCP listeners";
        registry.register("tcp_accepted", help, self.tcp_accepted.clone());
        let help = "Number of TCP connections that ended before both sides had finished, by reason";
        registry.register("tcp_closed", help, self.tcp_closed.clone());
        let help = "Number of failed attempts to connect a TCP client to an instance";
        registry.register("tcp_connect_failures", help, self.tcp_connect_failures.clone());
        let help = "Number of DNS responses, by response code";
        registry.register("dns_responses", help, self.dns_responses.clone());
    }
}

/// Observes the load balancer that [`crate::run_monitored`] or [`crate::run_all`] runs. Clones observe the same one.
#[derive(Clone, Default)]
pub struct Monitor(pub(crate) Arc<OnceLock<Observed>>);

pub(crate) enum Observed {
    One(Arc<Proxy>),
    All(Arc<Shared>),
}

impl Monitor {
    /// Returns the metrics in the OpenMetrics text format.
    pub fn metrics(&self) -> String {
        let mut registry = Registry::with_prefix("holdfast_lb");
        logsink::register_metrics(&mut registry);
        match self.0.get() {
            None => {}
            Some(Observed::One(proxy)) => register_service(proxy, &mut registry),
            Some(Observed::All(shared)) => {
                shared.register(&mut registry);
                return merge_families(&encode(&registry));
            }
        }
        encode(&registry)
    }

    /// Returns the reasons why the load balancer should not receive requests. Having no instance or no
    /// controller is not one: a request wakes a service that has scaled to zero, and endpoints are cached.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        let proxy = match self.0.get() {
            None => return vec!["starting".to_owned()],
            Some(Observed::All(shared)) => return shared.not_ready_reasons(),
            Some(Observed::One(proxy)) => proxy,
        };
        let reasons = [
            (proxy.stop.is_cancelled(), "stopping"),
            (
                proxy.table.borrow().revision == 0,
                "the service's endpoints have not been received yet",
            ),
            (proxy.metrics.listeners.get() == 0, "no listen address is open"),
        ];
        let applicable = reasons.into_iter().filter(|(applies, _)| *applies);
        applicable
            .map(|(_, reason)| reason.to_owned())
            .chain(proxy.metrics.tcp_bind_errors())
            .collect()
    }
}

fn encode(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).expect("writing to a string succeeds");
    text
}

/// Joins the samples of each metric. The library describes a metric again for each set of labels that it is registered with, which
/// the format forbids.
fn merge_families(text: &str) -> String {
    let mut families: BTreeMap<&str, String> = BTreeMap::new();
    for block in text.trim_end_matches("# EOF\n").split("# HELP ").skip(1) {
        let (name, _) = block.split_once(' ').unwrap_or_default();
        match families.get_mut(name) {
            Some(family) => family.extend(
                block
                    .split_inclusive('\n')
                    .skip(1)
                    .filter(|line| !line.starts_with('#')),
            ),
            None => drop(families.insert(name, format!("# HELP {block}"))),
        }
    }
    families.into_values().chain(["# EOF\n".to_owned()]).collect()
}

/// Adds the current values of a service's metrics.
pub(crate) fn register_service(proxy: &Proxy, registry: &mut Registry) {
    proxy.metrics.register(registry);
    register_samples(proxy, registry);
    if let Some(tls) = &proxy.tls {
        tls.handshakes.register(registry);
        if let Some(expires_ms) = tls.expires_ms() {
            crate::tls::register_expiry(registry, expires_ms);
        }
    }
}

fn register_samples(proxy: &Proxy, registry: &mut Registry) {
    let table = proxy.table.borrow().clone();
    for (name, help, value) in [
        (
            "connections",
            "Number of open client connections",
            i64::from(proxy.metrics.connections.load(Relaxed)),
        ),
        (
            "requests_in_flight",
            "Number of requests in flight or queued",
            i64::from(proxy.load.in_flight()),
        ),
        (
            "requests_queued",
            "Number of requests waiting for an instance",
            i64::from(proxy.held.load(Relaxed)),
        ),
        (
            "tcp_queued",
            "Number of TCP connections waiting for an instance",
            i64::from(proxy.metrics.tcp_queued.load(Relaxed)),
        ),
        (
            "endpoints_revision",
            "Revision of the endpoints in use",
            table.revision,
        ),
    ] {
        registry.register(name, help, ConstGauge::new(value));
    }
    let now_ms = proxy.env.clock.now_ms();
    let ejected = table
        .ready
        .iter()
        .filter(|endpoint| endpoint.health.is_ejected(now_ms));
    let ejected = ejected.count();
    let instances = Family::<[(&str, &str); 1], Gauge>::default();
    for (state, count) in [
        ("ready", table.ready.len() - ejected),
        ("ejected", ejected),
        ("draining", table.draining.len()),
    ] {
        instances.get_or_create(&[("state", state)]).set(count as i64);
    }
    registry.register("instances", "Number of instances, by state", instances);
}
