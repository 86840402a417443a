//! What a handler returns: the content of a page, which module `frame` lays out or streams.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use tonic::{Code, Status};

use crate::link::Link;
use crate::ui;

/// The default interval between two updates of an open page.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The content of a page.
#[derive(Clone)]
pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) parents: Vec<(String, Link)>,
    pub(crate) toolbar: Markup,
    pub(crate) body: Markup,
    pub(crate) refresh: Option<Duration>,
    pub(crate) status: StatusCode,
    /// The error of a page that may load if it is tried again.
    pub(crate) transient_error: Option<String>,
}

impl Page {
    /// A page that updates itself.
    pub(crate) fn new(title: impl Into<String>, body: Markup) -> Page {
        Page {
            title: title.into(),
            parents: Vec::new(),
            toolbar: Markup::default(),
            body,
            refresh: Some(REFRESH_INTERVAL),
            status: StatusCode::OK,
            transient_error: None,
        }
    }

    /// Appends a breadcrumb.
    pub(crate) fn parent(mut self, label: impl Into<String>, link: Link) -> Page {
        self.parents.push((label.into(), link));
        self
    }

    /// Sets the badges and buttons beside the title.
    pub(crate) fn toolbar(self, toolbar: Markup) -> Page {
        Page { toolbar, ..self }
    }

    /// Sets the interval between updates. `None` turns them off.
    pub(crate) fn refresh(self, refresh: Option<Duration>) -> Page {
        Page { refresh, ..self }
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        Extension(self).into_response()
    }
}

/// A failed call, shown as a page.
pub(crate) struct PageError(Status);

/// The result of a page's handler.
pub(crate) type PageResult<T = Page> = Result<T, PageError>;

impl From<Status> for PageError {
    fn from(status: Status) -> PageError {
        PageError(status)
    }
}

impl From<Status> for Page {
    fn from(status: Status) -> Page {
        let (title, is_transient) = match status.code() {
            Code::NotFound => ("Not found", false),
            Code::PermissionDenied | Code::Unauthenticated => ("Not permitted", false),
            Code::InvalidArgument | Code::OutOfRange => ("Invalid request", false),
            Code::FailedPrecondition | Code::Unimplemented | Code::AlreadyExists => ("Not available", false),
            _ => ("Cannot load this page", true),
        };
        let hint = html! {
            p { (ui::prose(status.message())) }
            @if is_transient {
                p { "The console keeps trying. " a href=(Link::new(&["cluster"])) { "Check the cluster." } }
            }
        };
        Page {
            status: node::gateway::http_status(status.code()),
            transient_error: is_transient.then(|| status.message().to_owned()),
            refresh: is_transient.then_some(REFRESH_INTERVAL),
            ..Page::new(title, html! { div .card.error-page { (hint) } })
        }
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        Page::from(self.0).into_response()
    }
}
