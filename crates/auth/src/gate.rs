//! The interceptor through which every gRPC call passes: it authenticates, authorizes, rate-limits and audits.
//!
//! ```text
//! rule of the method -> first message, if the rule needs it -> principal -> requirements -> rate limit
//!   -> audit entry of a change -> handler -> outcome
//! ```
//!
//! A method without a rule never reaches its handler. A request is authorized once, on the node that receives it.
//! What that node forwards is a command with the principal in it, over the peer port, which clients cannot use.

mod body;

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use holdfast_tls::Certificate;
use node::{ClientInfo, Interceptor, Next, ServerError, request};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{HeaderMap, HeaderName, Request, Response};
use tonic::{Code, Status};

use self::body::{CheckedRequest, CheckedResponse};
use crate::Authorizer;
use crate::audit::PendingEntry;
use crate::call::{Arrival, CURRENT, Call};
use crate::grants::{Grants, Requirement};
use crate::permission::{Permission, Resource, Verb};
use crate::principal::{Bearer, PrincipalKind};
use crate::rules::{self, Demand, Rule};

/// Maximum size of a first message that is read before the caller is known to have any access.
const SMALL_MESSAGE_BYTES: usize = 16 * 1024;
/// Maximum size of a first message. No handler whose rule reads the message accepts a larger one.
const FIRST_MESSAGE_BYTES: usize = 4 * 1024 * 1024;

/// The metadata in which etcd's clients send their token.
static ETCD_TOKEN: HeaderName = HeaderName::from_static("token");
static AUTHORIZATION: HeaderName = HeaderName::from_static(proto::metadata::AUTHORIZATION);

impl Interceptor for Authorizer {
    fn intercept(
        self: Arc<Self>,
        request: Request<Body>,
        next: Next,
    ) -> BoxFuture<Response<Body>, Infallible> {
        match rules::find(request.uri().path()) {
            None => Box::pin(std::future::ready(Ok(Status::unimplemented("").into_http()))),
            Some(rule) if rule.is_public => Box::pin(next.run(request).map(Ok)),
            Some(rule) => Box::pin(async move {
                let served = self.serve(rule, request, next).await;
                Ok(served.unwrap_or_else(Status::into_http))
            }),
        }
    }
}

impl Authorizer {
    async fn serve(
        self: Arc<Self>,
        rule: &'static Rule,
        request: Request<Body>,
        next: Next,
    ) -> Result<Response<Body>, Status> {
        let (mut head, mut body) = request.into_parts();
        let client = head.extensions.remove::<ClientInfo>();
        let mut arrival = Arrival {
            rule,
            client: client.ok_or_else(|| Status::internal("the request has no connection"))?,
            bearer: self.bearer(&head.headers),
            request_id: request::id(),
            demand: Demand::default(),
            space: None,
        };
        if rule.is_etcd {
            self.resolve_namespace(&mut arrival, &head.headers).await?;
        }
        if let Some(describe) = &rule.describe {
            let message;
            (message, body) = Box::pin(self.first_message(&arrival, &head.headers, body)).await?;
            arrival.demand = describe(message);
        }
        let (call, grants) = self.admit(arrival, &head.headers).await?;
        let clock = &self.store.core().env().clock;
        let started = clock.now();
        let count = |code| {
            if let Some(space) = call.key_space() {
                self.traffic
                    .record(space, clock.now().saturating_sub(started), code);
            }
        };
        self.limit_rate(&call, &grants)
            .inspect_err(|status| count(status.code()))?;
        if let Ok(principal) = &grants.principal
            && (grants.is_restricted || principal.kind != PrincipalKind::Anonymous)
        {
            request::set_principal(&principal.subject);
        }
        // A tenant's snapshot holds only what it can read anyway, and its entries could evict those of administrators.
        let is_export = rule.is_read_only && grants.is_tenant();
        let entry = if rule.is_change && !call.arrival.demand.is_unaudited && !is_export {
            Some(Box::pin(self.begin_entry(&call, &grants)).await?)
        } else {
            None
        };
        if rule.is_long_lived || !rule.is_checked_by_handler {
            body = Body::new(CheckedRequest::new(body, call.clone()));
        }
        let request = Request::from_parts(head, body);
        if !rule.is_long_lived {
            let response = CURRENT.scope(call.clone(), next.run(request)).await;
            let status = response.headers().get(Status::GRPC_STATUS);
            count(status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes())));
            return Ok(CheckedResponse::wrap(response, None, entry));
        }
        let mut ended = call.clone().ended().boxed();
        let response = tokio::select! {
            biased;
            status = &mut ended => return Err(status),
            response = CURRENT.scope(call.clone(), next.run(request)) => response,
        };
        Ok(CheckedResponse::wrap(response, Some((call, ended)), entry))
    }

    /// Reads the message that a rule describes. Only a caller with some access can have a large one buffered.
    async fn first_message(
        self: &Arc<Self>,
        arrival: &Arrival,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<(Option<Bytes>, Body), Status> {
        let (message, body) = body::first_message(body, SMALL_MESSAGE_BYTES).await?;
        if message.is_some() {
            return Ok((message, body));
        }
        let mut probe = arrival.clone();
        probe
            .demand
            .requirements
            .extend((!probe.rule.is_etcd).then_some(Requirement::AnyRole));
        self.admit(probe, headers).await?;
        body::first_message(body, FIRST_MESSAGE_BYTES).await
    }

    fn bearer(&self, headers: &HeaderMap) -> Option<Bearer> {
        let value = headers.get(&ETCD_TOKEN).or_else(|| headers.get(&AUTHORIZATION))?;
        let Ok(text) = value.to_str() else {
            return Some(Bearer::Invalid);
        };
        let token = match text.split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
            _ if text.is_empty() => return None,
            _ => text,
        };
        let of_etcd_user = || {
            self.logins
                .verify(&self.store, token)
                .map_or(Bearer::Invalid, Bearer::Etcd)
        };
        Some(Bearer::service(token).unwrap_or_else(of_etcd_user))
    }

    /// Finds the key space of an etcd call. Only a caller who could use a namespace learns that it does not exist.
    async fn resolve_namespace(
        self: &Arc<Self>,
        arrival: &mut Arrival,
        headers: &HeaderMap,
    ) -> Result<(), Status> {
        let name = request::namespace()?;
        let client = &arrival.client;
        if client.namespace_port != 0 && client.namespace.as_ref().is_some_and(|own| *own != *name) {
            return Err(node::status::PERMISSION_DENIED.status("this port serves another namespace"));
        }
        let core = self.store.core();
        let mut found = match core.key_space(&name) {
            Err(ServerError::UnknownNamespace { .. }) => Box::pin(core.find_key_space(&name)).await,
            known => known,
        };
        let home = arrival.client.certificate.as_deref().and_then(Certificate::home);
        if let Some(home) = home.filter(|home| home.name == name) {
            if found.as_ref().is_ok_and(|space| !home.is(&name, space.id.0)) {
                // This node may not know yet that the name has been reused.
                Box::pin(core.read_map()).await?;
                found = core.key_space(&name);
            }
            if found.as_ref().is_ok_and(|space| !home.is(&name, space.id.0)) {
                arrival.client.outdated.cancel();
                return Err(Status::not_found(format!(
                    "the namespace '{name}' of this certificate has been deleted; the one that now has the name needs its \
                     own `holdfast namespace credentials`"
                )));
            }
        } else if let Err(ServerError::UnknownNamespace { .. }) = found {
            let mut probe = arrival.clone();
            let permission = match machine::record::meta::service_of(&name) {
                Some((namespace, service)) => {
                    Permission::on(Verb::Read, Resource::Services, namespace, service)
                }
                None => Permission::within(Verb::Read, Resource::Keys, &name),
            };
            probe.demand.requirements = vec![Requirement::Permission(permission)];
            probe.demand.namespace = name.into_owned();
            Box::pin(self.admit(probe, headers)).await?;
        }
        arrival.space = Some(found?);
        Ok(())
    }

    /// Decides a call. Before it denies, it catches up with the meta partition and decides again, because the
    /// credential or the permission may have just been created through another node.
    async fn admit(
        self: &Arc<Self>,
        arrival: Arrival,
        headers: &HeaderMap,
    ) -> Result<(Arc<Call>, Arc<Grants>), Status> {
        let mut call = Call::new(self.clone(), arrival);
        let is_settled = |grants: &Arc<Grants>| grants.principal.is_ok() || !grants.is_restricted;
        if let Some(grants) = call.admit().ok().filter(is_settled) {
            return Ok((Arc::new(call), grants));
        }
        if self.store.is_known() {
            Box::pin(self.store.catch_up()).await
        } else {
            Box::pin(self.store.wait_known()).await
        }
        call.arrival.bearer = self.bearer(headers);
        let call = Call::new(self.clone(), call.arrival);
        let grants = call.admit().map_err(|denial| call.deny(&denial))?;
        Ok((Arc::new(call), grants))
    }

    /// Counts a call against the limit of its namespace. Callers without access cannot use up that limit.
    fn limit_rate(&self, call: &Call, grants: &Grants) -> Result<(), Status> {
        let arrival = &call.arrival;
        let core = self.store.core();
        if grants.policy.rate_limits.is_empty() || !arrival.rule.is_rate_limited {
            return Ok(());
        }
        let name = match &arrival.space {
            Some(_) if grants.check(&Requirement::EtcdUser).is_err() => return Ok(()),
            Some(space) => space.name.split('/').next().unwrap_or_default(),
            None => &arrival.demand.namespace,
        };
        let Ok(space) = core.key_space(name) else {
            return Ok(());
        };
        let admitted = self
            .limiter
            .admit(&grants.policy, space.id.0, core.env().clock.now());
        self.rate_limited.inc_by(admitted.is_err().into());
        admitted
    }

    /// Starts the audit entry of a change. A controller's certificate may proceed without a committed entry, so that
    /// an operator can still act when the meta partition is down.
    async fn begin_entry(&self, call: &Arc<Call>, grants: &Grants) -> Result<PendingEntry, Status> {
        let record = call.audit_record();
        let mut written = None;
        if grants.is_restricted && !grants.is_controller() {
            let committed = self.audit.write_ahead(&record).await;
            written = Some(committed.map_err(|error| ServerError::Unavailable {
                text: format!(
                    "the request was not executed, because its audit entry could not be written: {error}"
                ),
            })?);
        }
        Ok(PendingEntry {
            log: self.audit.clone(),
            call: call.clone(),
            record,
            written,
        })
    }
}
