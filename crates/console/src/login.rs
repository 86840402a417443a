//! Logging in with a service token, and logging out.

use axum::Router;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::post;
use maud::html;
use proto::v1;
use tokio::time::Instant;
use tonic::Code;

use crate::context::{ANONYMOUS, Context, cookie_name};
use crate::link::{Link, ROOT};
use crate::page::{Page, PageResult};
use crate::session::LIFETIME;
use crate::ui::{self, Tone};

pub(crate) const LOGIN: &str = "/console/login";
pub(crate) const LOGOUT: &str = "/console/logout";

pub(crate) fn routes() -> Router {
    let to_overview = || async { Redirect::to(ROOT) };
    Router::new()
        .route(LOGIN, post(login).get(to_overview))
        .route(LOGOUT, post(logout).get(to_overview))
}

/// The login form. `next` is the URL to open afterwards.
pub(crate) fn form(context: &Context, next: &str, error: Option<&str>) -> Page {
    let body = html! {
        form .card.narrow method="post" action=(LOGIN) {
            @if let Some(error) = error { (ui::notice(Tone::Bad, ui::prose(error))) }
            (ui::form_token(context))
            input type="hidden" name="next" value=(next);
            label .field { "Service token" input type="password" name="token" required autofocus autocomplete="off"; }
            div .buttons { button .primary { "Log in" } }
            p .muted { "The console has the permissions of the token's roles. An administrator creates a token with:" }
            (ui::command(&["auth", "token", "create", "NAME", "--role", "viewer"]))
            @if context.console.core.tls().http_scheme() == "https" {
                p .muted { "A browser that has a client certificate from the cluster's CA needs no token." }
            }
        }
    };
    let mut page = Page::new("Log in", body).refresh(None);
    page.status = StatusCode::UNAUTHORIZED;
    page
}

async fn login(mut context: Context) -> PageResult<Response> {
    let next = return_link(context.field("next")).to_string();
    let refuse = |context: &Context, reason: &str| Ok(form(context, &next, Some(reason)).into_response());
    let token = context.field("token").trim();
    let header = HeaderValue::try_from(format!("Bearer {token}")).ok();
    let Some(authorization) = header.filter(|_| !token.is_empty()) else {
        return refuse(&context, "Enter a service token.");
    };
    context.api.authorization = Some(authorization.clone());
    match context.api.access().who_am_i(v1::WhoAmIRequest {}).await {
        Ok(caller) if caller.get_ref().principal != ANONYMOUS => {
            context.audit_login(&caller.get_ref().principal, Ok("by token"))
        }
        Ok(_) => return refuse(&context, "The token is not valid."),
        Err(status) if status.code() == Code::Unauthenticated => return refuse(&context, status.message()),
        Err(status) => return Err(status.into()),
    }
    end_session(&context);
    let id = context.console.sessions.open(authorization, Instant::now());
    Ok(redirect(&context, &next, &id, LIFETIME.as_secs()))
}

async fn logout(context: Context) -> Response {
    end_session(&context);
    redirect(&context, ROOT, "", 0)
}

fn end_session(context: &Context) {
    if let Some(id) = &context.session_id {
        context.console.sessions.close(id);
    }
}

/// Redirects and sets the session cookie.
fn redirect(context: &Context, to: &str, id: &str, seconds: u64) -> Response {
    let name = cookie_name(&context.console);
    let mut cookie = format!("{name}={id}; Path={ROOT}; Max-Age={seconds}; HttpOnly; SameSite=Lax");
    if context.is_https {
        cookie.push_str("; Secure");
    }
    ([(header::SET_COOKIE, cookie)], Redirect::to(to)).into_response()
}

/// The page to open after a login. It is always within the console.
fn return_link(next: &str) -> Link {
    let uri = next.parse::<Uri>().ok();
    let is_page = |uri: &Uri| uri.path().starts_with("/console/") && next.is_ascii();
    uri.filter(is_page)
        .map_or(Link::new(&[]), |uri| Link::from_uri(&uri))
}

#[cfg(test)]
mod tests {
    use super::return_link;

    #[test]
    fn a_login_never_redirects_to_another_site() {
        for (next, expected) in [
            ("/console/keys?prefix=a", "/console/keys?prefix=a"),
            ("https://other.example/console/keys", "/console/keys"),
            ("//other.example/console/", "/console"),
            ("/\\other.example", "/console"),
            ("/console/\r\nSet-Cookie: a=b", "/console"),
            ("", "/console"),
        ] {
            assert_eq!(return_link(next).to_string(), expected);
        }
    }
}
