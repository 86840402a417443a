//! A member's heartbeats, and the view of the application that their responses give it.

use super::{Runtime, handover};
use crate::limits::ENTITY_TICKET_MS;
use crate::{Error, ErrorKind, RouteSource, Ticket, v1};
use holdfast_api::Backoff;
use holdfast_client::MemberStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two heartbeats, however often one is requested.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);
/// Leaves time to attach to another controller within the lease.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Short enough to attach again within the grace period of a broken stream.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
/// How long a member that has joined tolerates rejections, as it may see them while its credential is replaced.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The response to the latest heartbeat.
pub(super) struct View {
    pub(super) application: v1::Application,
    /// The application's options, with defaults.
    pub(super) options: v1::EntityOptions,
    pub(super) handovers: Vec<v1::Handover>,
    pub(super) other_methods: Vec<String>,
    /// See `MemberStatus.children`.
    pub(super) has_children: bool,
    ticket_key: Vec<u8>,
    clock_ms: u64,
    received_at: Instant,
}

impl View {
    fn new(status: v1::MemberStatus) -> View {
        fn or<T: Default + PartialEq>(value: T, default: T) -> T {
            if value == T::default() { default } else { value }
        }
        let application = status.application.unwrap_or_default();
        let options = application.options.unwrap_or_default();
        View {
            options: v1::EntityOptions {
                passivate_after_ms: or(options.passivate_after_ms, 10 * 60 * 1000),
                memory_bytes: or(options.memory_bytes, 512 << 20),
                max_attempts: or(options.max_attempts, 5),
                activation_rate: or(options.activation_rate, 2000),
                ..options
            },
            application,
            handovers: status.handovers,
            other_methods: status.other_methods,
            has_children: status.children,
            ticket_key: status.ticket_key,
            clock_ms: status.clock_ms,
            received_at: Instant::now(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.clock_ms + self.received_at.elapsed().as_millis() as u64
    }

    pub(super) fn admits(&self, ticket: &[u8]) -> bool {
        self.ticket_key.is_empty()
            || Ticket::verify(ticket, &self.ticket_key)
                .is_some_and(|ticket| ticket.expires_ms > self.now_ms())
    }
}

#[derive(Default)]
pub(super) struct Membership {
    /// `None` until the member has joined.
    view: watch::Sender<Option<Arc<View>>>,
    heartbeat_requested: Notify,
}

impl Membership {
    pub(super) fn view(&self) -> Option<Arc<View>> {
        self.view.borrow().clone()
    }

    pub(super) fn request_heartbeat(&self) {
        self.heartbeat_requested.notify_one();
    }

    pub(super) async fn wait_for(&self, condition: impl Fn(&View) -> bool) -> Option<Arc<View>> {
        let mut views = self.view.subscribe();
        let view = views
            .wait_for(|view| view.as_deref().is_some_and(&condition))
            .await;
        view.ok()?.clone()
    }

    /// Returns the view. If it does not meet `condition`, it first waits a limited time for one that does.
    pub(super) async fn refresh_unless(&self, condition: impl Fn(&View) -> bool) -> Option<Arc<View>> {
        if let Some(view) = self.view().filter(|view| condition(view)) {
            return Some(view);
        }
        self.request_heartbeat();
        let refreshed = timeout(HEARTBEAT_TIMEOUT, self.wait_for(condition)).await;
        refreshed.unwrap_or_else(|_| self.view())
    }

    /// Completes when the member is known to be draining, and has handed over its shards or no other member can take them.
    pub(super) async fn drain(&self, id: u64) {
        if self.view().is_none() {
            return;
        }
        self.request_heartbeat();
        let is_drained = |view: &View| {
            let application = &view.application;
            let serving = || {
                application
                    .members
                    .iter()
                    .filter(|member| !member.draining && !member.expired)
            };
            let has_shards = application.shards.iter().any(|shard| shard.member == id);
            let has_handed_over = !has_shards && !view.is_awaited(id);
            serving().all(|member| member.id != id) && (has_handed_over || serving().next().is_none())
        };
        self.wait_for(is_drained).await;
    }
}

/// A member needs no permission to call its own application: it signs its own tickets.
#[tonic::async_trait]
impl RouteSource for Arc<Membership> {
    async fn routes(&self) -> Result<v1::EntityRoutes, Error> {
        let known = self.view().map(|view| view.received_at);
        let view = self.refresh_unless(|view| Some(view.received_at) > known).await;
        let view = view.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the member has not joined yet"))?;
        let expires_ms = view.now_ms() + ENTITY_TICKET_MS;
        Ok(v1::EntityRoutes {
            application: Some(view.application.clone()),
            ticket: Ticket { expires_ms }.sign(&view.ticket_key),
            ticket_ttl_ms: ENTITY_TICKET_MS,
        })
    }
}

/// Keeps the member attached to a controller. Returns only if the controllers reject it.
pub(super) async fn attach(runtime: &Runtime, identity: v1::ApplicationMember) -> Error {
    let shared = &runtime.shared;
    let mut backoff = BACKOFF;
    let heartbeat = || v1::MemberHeartbeat {
        namespace: shared.store.service.namespace.clone(),
        name: shared.store.service.name.clone(),
        handover: Some(runtime.handover()),
        methods: runtime.methods.clone(),
        missing: runtime.still_missing(),
        signals: true,
        member: Some(v1::ApplicationMember {
            draining: runtime.draining.is_cancelled(),
            active: shared.table.lock().active() as u64,
            ..identity.clone()
        }),
    };
    // A stream that has timed out stays open until its successor is, because closing it would shorten the lease.
    let mut stream = None;
    let mut rejected_since = None;
    let mut is_reported = false;
    loop {
        runtime.handlers.wait_until_running().await;
        let error = match shared
            .store
            .client
            .attach_member(heartbeat(), HEARTBEAT_TIMEOUT)
            .await
        {
            Ok((opened, status)) => {
                rejected_since = None;
                is_reported = false;
                backoff = BACKOFF;
                Error::from(keep_alive(runtime, stream.insert(opened), status, heartbeat).await)
            }
            Err(error) => Error::from(error),
        };
        if error.kind == ErrorKind::Unavailable {
            rejected_since = None;
        } else if shared.membership.view().is_none()
            || rejected_since.get_or_insert_with(Instant::now).elapsed() >= REJECTION_TIMEOUT
        {
            return error;
        }
        if !std::mem::replace(&mut is_reported, true) {
            tracing::warn!(%error, "the member is not attached to a controller; retrying");
        }
        sleep(backoff.next_delay_with(shared.router.random())).await;
    }
}

async fn keep_alive(
    runtime: &Runtime,
    stream: &mut MemberStream,
    mut status: v1::MemberStatus,
    heartbeat: impl Fn() -> v1::MemberHeartbeat,
) -> holdfast_client::Error {
    let shared = &runtime.shared;
    let mut handover_backoff = handover::BACKOFF;
    loop {
        let view = View::new(status);
        let interval = if view.is_awaited(shared.id) {
            handover_backoff.next_delay_with(u64::MAX)
        } else {
            handover_backoff = handover::BACKOFF;
            HEARTBEAT_INTERVAL
        };
        let owners = view.application.shards.iter();
        let epochs: Vec<u64> = owners
            .map(|owner| if owner.member == shared.id { owner.epoch } else { 0 })
            .collect();
        let lost = shared
            .table
            .lock()
            .cache
            .assign(&epochs, view.options.memory_bytes);
        let received_at = view.received_at;
        shared.membership.view.send_replace(Some(Arc::new(view)));
        // Freed outside the lock, and after the callers that wait for this view.
        tokio::task::yield_now().await;
        drop(lost);
        let due = async {
            let requested = shared.membership.heartbeat_requested.notified();
            let _ = timeout(interval, requested).await;
            sleep_until(received_at + MIN_HEARTBEAT_INTERVAL).await;
            runtime.handlers.wait_until_running().await;
        };
        tokio::select! {
            biased;
            error = stream.closed() => return error,
            () = due => {}
        }
        status = match stream.heartbeat(heartbeat(), HEARTBEAT_TIMEOUT).await {
            Ok(status) => status,
            Err(error) => return error,
        };
    }
}
