//! What a page knows about its request and its visitor.

use std::str::FromStr;
use std::sync::Arc;

use auth::{Resource, Verb};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use machine::record::audit::{AuditOutcome, AuditRecord};
use node::{ClientInfo, LocalGrpc};
use proto::v1;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::api::{ACTION_TIMEOUT, Api, DATA_HIDDEN, READ_TIMEOUT};
use crate::link::Link;
use crate::{Console, session};

/// The principal of a caller without credentials.
pub(crate) const ANONYMOUS: &str = "anonymous";

/// Who is looking at a page.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Visitor {
    /// Authorization is off, so the configuration decides what is allowed.
    Unchecked,
    /// Authorization is on, and the request has no valid credential.
    LoggedOut,
    /// Authorization is on, and the gate accepts this principal.
    Principal(String),
}

/// The context of one request. A handler takes it as its first argument.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) console: Arc<Console>,
    /// The cluster's API, with the visitor's permissions.
    pub(crate) api: Api,
    pub(crate) visitor: Visitor,
    /// The requested URL.
    pub(crate) here: Link,
    /// The fields of a POST request.
    pub(crate) form: Option<Vec<(String, String)>>,
    /// The id in the cookie, if it names a login session.
    pub(crate) session_id: Option<String>,
    /// The value that the visitor's forms must contain.
    pub(crate) form_token: String,
    /// Whether a form came from an HTTPS page, which may also be served by a proxy.
    pub(crate) is_https: bool,
}

impl Context {
    /// Starts as a logged-out visitor; see [`Context::identify`].
    pub(crate) fn new(console: Arc<Console>, head: &Parts) -> Option<Context> {
        let prefix = format!("{}=", cookie_name(&console));
        let lines = head.headers.get_all(header::COOKIE).iter();
        let lines = lines.filter_map(|line| str::from_utf8(line.as_bytes()).ok());
        let login = lines.flat_map(|line| line.split(';')).find_map(|cookie| {
            let id = cookie.trim().strip_prefix(&prefix)?;
            Some((id.to_owned(), console.sessions.get(id, Instant::now())?))
        });
        let (session_id, session) = login.unzip();
        let api = Api {
            grpc: head.extensions.get::<LocalGrpc>()?.clone(),
            client: head.extensions.get::<ClientInfo>()?.clone(),
            authorization: session.as_ref().map(|session| session.authorization.clone()),
            metrics: console.core.metrics().clone(),
            namespace: None,
            timeout: if head.method == Method::POST {
                ACTION_TIMEOUT
            } else {
                READ_TIMEOUT
            },
            shows_data: false,
        };
        let shared_token = || console.form_token.get_or_init(session::random_token).clone();
        let origin = head.headers.get(header::ORIGIN);
        Some(Context {
            form_token: session.map_or_else(shared_token, |session| session.form_token),
            console,
            api,
            visitor: Visitor::LoggedOut,
            here: Link::from_uri(&head.uri),
            form: None,
            session_id,
            is_https: origin.is_some_and(|origin| origin.as_bytes().starts_with(b"https:")),
        })
    }

    /// Finds out who the visitor is.
    pub(crate) async fn identify(&mut self) -> Result<(), Status> {
        let auth = self.console.auth.store();
        self.visitor = if auth.config().required || auth.policy().enabled {
            match self.api.access().who_am_i(v1::WhoAmIRequest {}).await {
                Ok(caller) => match caller.into_inner() {
                    caller if !caller.enforced => Visitor::Unchecked,
                    caller if caller.principal == ANONYMOUS => Visitor::LoggedOut,
                    caller => Visitor::Principal(caller.principal),
                },
                Err(status) if status.code() == Code::Unauthenticated => Visitor::LoggedOut,
                Err(status) => return Err(status),
            }
        } else {
            Visitor::Unchecked
        };
        if let Visitor::Principal(name) = &self.visitor
            && self.api.authorization.is_none()
            && self.console.sessions.is_new_visit(name, Instant::now())
        {
            self.audit_login(name, Ok("by client certificate"));
        }
        self.api.shows_data = self.allows(self.console.config.show_data);
        Ok(())
    }

    /// Records a login in the audit log, with its method or the reason for its failure.
    pub(crate) fn audit_login(&self, principal: &str, result: Result<&str, &str>) {
        let address = &*self.api.client.address;
        let (Ok(message) | Err(message)) = result;
        self.console.auth.audit(AuditRecord {
            principal: principal.to_owned(),
            source: address
                .rsplit_once(':')
                .map_or(address, |(host, _)| host)
                .trim_matches(['[', ']'])
                .to_owned(),
            method: "console/Login".to_owned(),
            outcome: if result.is_ok() {
                AuditOutcome::Ok
            } else {
                AuditOutcome::Denied
            } as i32,
            message: message.to_owned(),
            ..AuditRecord::default()
        });
    }

    fn allows(&self, is_configured: bool) -> bool {
        match self.visitor {
            Visitor::Unchecked => is_configured,
            Visitor::LoggedOut => false,
            Visitor::Principal(_) => true,
        }
    }

    /// Whether the console offers actions. The gate may still deny them.
    pub(crate) fn allows_actions(&self) -> bool {
        self.allows(self.console.config.allow_actions)
    }

    /// Whether the console shows keys, logs and environment variables. The gate may still deny them.
    pub(crate) fn shows_data(&self) -> bool {
        self.api.shows_data
    }

    /// Fails, with an explanation, unless [`Context::shows_data`].
    pub(crate) fn require_data(&self) -> Result<(), Status> {
        if self.shows_data() {
            Ok(())
        } else {
            Err(Status::permission_denied(DATA_HIDDEN))
        }
    }

    /// Whether the visitor has a permission. An optional part of a page checks this first, because the gate would
    /// audit a denied call on every refresh. `namespace` and `name` are empty for a cluster-wide resource.
    pub(crate) async fn can(&self, verb: Verb, resource: Resource, namespace: &str, name: &str) -> bool {
        if self.visitor == Visitor::Unchecked {
            return true;
        }
        let request = v1::CanIRequest {
            verb: verb.name().to_owned(),
            resource: resource.name().to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let response = self.api.access().can_i(request).await;
        response.is_ok_and(|response| response.get_ref().allowed)
    }

    /// A query parameter. Empty if it is absent.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.here.param(name)
    }

    /// A numeric query parameter. `None` if it is absent or empty.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Status> {
        let text = self.param(name).trim();
        let invalid = |_| {
            Status::invalid_argument(format!(
                "`{name}` must be a whole number in range, got `{text:.64}`."
            ))
        };
        (!text.is_empty())
            .then(|| text.parse().map_err(invalid))
            .transpose()
    }

    /// A field of the submitted form. Empty if it is absent.
    pub(crate) fn field(&self, name: &str) -> &str {
        let found = self.form.iter().flatten().find(|(key, _)| key == name);
        found.map_or("", |(_, value)| value)
    }

    /// This node's wall-clock time, in Unix milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.console.core.env().clock.wall_ms()
    }
}

/// The name of the session cookie. Controllers on one host share a cookie jar, so it contains their ids.
pub(crate) fn cookie_name(console: &Console) -> String {
    format!(
        "holdfast-{}-{}",
        console.core.cluster_id(),
        console.core.node_id().0
    )
}

impl<S: Sync> FromRequestParts<S> for Context {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Context, StatusCode> {
        head.extensions.remove().ok_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}
