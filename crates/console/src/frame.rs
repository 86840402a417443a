//! The middleware around every page: it identifies the visitor, checks forms and applies the layout.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use tonic::Status;
use url::form_urlencoded;

use crate::context::{Context, Visitor};
use crate::page::Page;
use crate::session::hash;
use crate::{Console, action, layout, live, login};

/// Maximum size of a form.
const FORM_BYTES: usize = 16 * 1024;
/// Time that a browser has to send a form.
const FORM_TIMEOUT: Duration = Duration::from_secs(10);
/// The field that holds [`Context::form_token`].
pub(crate) const FORM_TOKEN_FIELD: &str = "form_token";

/// Serves a page as a document, or as a stream of updates if the browser requests that.
pub(crate) async fn serve(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let Some(mut context) = Context::new(console, &head) else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let accept = head.headers.get(header::ACCEPT);
    if head.method == Method::GET && accept.is_some_and(|accept| accept == "text/event-stream") {
        return live::stream(context.console, head, next);
    }
    let mut response = run(&mut context, head, body, next).await;
    match response.extensions_mut().remove::<Page>() {
        Some(page) => (page.status, Html(layout::document(&context, &page).await.0)).into_response(),
        None => response,
    }
}

/// Runs the handler if the visitor may. A page is returned in the response's extensions.
pub(crate) async fn run(context: &mut Context, mut head: Parts, body: Body, next: Next) -> Response {
    match admit(context, &head, body).await {
        Ok(true) => {
            head.extensions.insert(context.clone());
            next.run(Request::from_parts(head, Body::empty())).await
        }
        Ok(false) => login::form(context, &context.here.to_string(), None).into_response(),
        Err(status) if status.code() == tonic::Code::Unavailable && head.method == Method::GET => {
            crate::pages::cluster::without_quorum(context, status)
                .await
                .into_response()
        }
        Err(status) => Page::from(status).into_response(),
    }
}

/// Returns false if the visitor must log in first.
async fn admit(context: &mut Context, head: &Parts, body: Body) -> Result<bool, Status> {
    let is_post = head.method == Method::POST;
    let path = head.uri.path();
    // Logging out must work without a quorum.
    if !(is_post && path == login::LOGOUT) {
        context.identify().await?;
    }
    let is_login = is_post && [login::LOGIN, login::LOGOUT].contains(&path);
    if context.visitor == Visitor::LoggedOut && !is_login {
        return Ok(false);
    }
    if is_post {
        context.form = Some(read_form(body).await?);
        if hash(context.field(FORM_TOKEN_FIELD)) != hash(&context.form_token) {
            let text = "The form has expired, and nothing was done. Go back, reload the page and try again.";
            return Err(Status::permission_denied(text));
        }
        if !is_login && !context.allows_actions() {
            return Err(Status::permission_denied(action::READ_ONLY));
        }
    }
    Ok(true)
}

async fn read_form(body: Body) -> Result<Vec<(String, String)>, Status> {
    let read = tokio::time::timeout(FORM_TIMEOUT, to_bytes(body, FORM_BYTES)).await;
    let bytes = read.ok().and_then(Result::ok).ok_or_else(|| {
        Status::invalid_argument(format!(
            "A form must have at most {FORM_BYTES} bytes and arrive within {FORM_TIMEOUT:?}."
        ))
    })?;
    Ok(form_urlencoded::parse(&bytes).into_owned().collect())
}
