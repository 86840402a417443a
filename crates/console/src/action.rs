//! Actions. One handler serves both the confirmation (GET) and the request (POST) from the same URL, so the command
//! that is shown and the call that is made come from the same parameters.

use axum::handler::Handler;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get};
use maud::{Markup, html};
use tonic::{Code, Status};

use crate::context::Context;
use crate::link::Link;
use crate::page::Page;
use crate::ui::{self, Tone};

/// Why the console offers no actions.
pub(crate) const READ_ONLY: &str = "Authorization is off, so the console is read-only. Turn it on with \
    `holdfast auth enable`, or set `console.allow_actions = true`.";
/// The query parameter with which a page confirms an action.
pub(crate) const DONE: &str = "done";

/// Routes GET and POST to the handler of an action.
pub(crate) fn route<T: 'static>(handler: impl Handler<T, ()>) -> MethodRouter {
    get(handler.clone()).post(handler)
}

/// The description of an action.
pub(crate) struct Action {
    /// The question, such as "Scale web to 5 instances?".
    pub(crate) title: String,
    /// The label of the button that confirms.
    pub(crate) label: &'static str,
    /// What will happen.
    pub(crate) effect: Markup,
    /// The arguments of the equivalent `holdfast` command.
    pub(crate) command: Vec<String>,
    /// Whether the action stops instances or cannot be undone.
    pub(crate) is_disruptive: bool,
    /// The page to which cancelling returns.
    pub(crate) back: Link,
}

impl Action {
    /// Shows the confirmation or, once it is submitted, awaits `request` and opens the page that it returns.
    pub(crate) async fn serve(
        self,
        context: &Context,
        request: impl Future<Output = Result<Link, Status>>,
    ) -> Response {
        if context.form.is_none() {
            return self.confirmation(context, None).into_response();
        }
        match request.await {
            Ok(link) => Redirect::to(&link.with(DONE, 1).to_string()).into_response(),
            Err(status) => self.confirmation(context, Some(status)).into_response(),
        }
    }

    fn confirmation(self, context: &Context, error: Option<Status>) -> Page {
        let body = html! {
            form .card.narrow method="post" action=(context.here) {
                @if let Some(error) = &error { (failure(error)) }
                @if !context.allows_actions() { (ui::notice(Tone::Neutral, ui::prose(READ_ONLY))) }
                (self.effect)
                p .muted { "The equivalent command is:" }
                (ui::command(&self.command))
                (ui::form_token(context))
                div .buttons {
                    @if context.allows_actions() {
                        button #confirm .primary.danger[self.is_disruptive] { (self.label) }
                    }
                    a #cancel .button href=(self.back) { "Cancel" }
                }
            }
        };
        let mut page = Page::new(self.title, body).refresh(None);
        if let Some(error) = error {
            page.status = node::gateway::http_status(error.code());
        }
        page
    }
}

fn failure(error: &Status) -> Markup {
    let summary = match error.code() {
        Code::DeadlineExceeded | Code::Unavailable | Code::Cancelled | Code::Unknown | Code::Internal => {
            "The outcome is unknown. Check whether the action took effect before you repeat it."
        }
        _ => "The cluster refused the request.",
    };
    ui::notice(
        Tone::Bad,
        html! { strong { (summary) } " " (ui::prose(error.message())) },
    )
}
