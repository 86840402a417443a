//! Live updates: renders an open page again at intervals and sends it as a server-sent event.
//!
//! Each rendering identifies the visitor again, so a logout or a revocation ends the stream. An event is sent even if
//! nothing has changed, because silence is how the browser detects a stale page.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::page::Page;
use crate::{Console, frame, layout};

/// Maximum number of pages that one node updates concurrently.
pub(crate) const MAX_STREAMS: usize = 32;
/// The pause after a rendering is at least this multiple of its duration, so that large pages leave the CPU to Raft.
const PAUSE_FACTOR: u32 = 8;
/// The upper bound of that pause. The script reports a stale page after 15 s of silence.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// The data of an event.
#[derive(Default, Serialize)]
struct Update {
    /// The warnings about this controller, as HTML.
    notices: String,
    /// The page as HTML, if it has changed.
    content: Option<String>,
    /// Why the page could not be rendered. The browser keeps the previous content.
    error: Option<String>,
    /// Whether the page no longer updates, so that the browser must load it again.
    reload: bool,
}

struct Subscription {
    console: Arc<Console>,
    head: Parts,
    next: Next,
    previous: String,
    /// The time until the next update, or `None` after the last.
    pause: Option<Duration>,
    _permit: OwnedSemaphorePermit,
}

/// Streams the page of a GET request.
pub(crate) fn stream(console: Arc<Console>, head: Parts, next: Next) -> Response {
    let Ok(permit) = console.streams.clone().try_acquire_owned() else {
        let text = format!("This controller already updates {MAX_STREAMS} pages.\n");
        return (StatusCode::TOO_MANY_REQUESTS, text).into_response();
    };
    let shutdown = console.shutdown.clone().cancelled_owned();
    let subscription = Subscription {
        console,
        head,
        next,
        previous: String::new(),
        pause: Some(Duration::ZERO),
        _permit: permit,
    };
    let events = futures::stream::unfold(subscription, |mut subscription| async move {
        sleep(subscription.pause?).await;
        let data = serde_json::to_string(&subscription.update().await?).ok()?;
        Some((Ok::<_, Infallible>(Event::default().data(data)), subscription))
    });
    // The header stops nginx from buffering the stream.
    (
        [("x-accel-buffering", "no")],
        Sse::new(events.take_until(shutdown)),
    )
        .into_response()
}

impl Subscription {
    async fn update(&mut self) -> Option<Update> {
        let started = Instant::now();
        let mut context = Context::new(self.console.clone(), &self.head)?;
        let mut response =
            frame::run(&mut context, self.head.clone(), Body::empty(), self.next.clone()).await;
        let page = response.extensions_mut().remove::<Page>();
        let throttled = (started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
        self.pause = page.as_ref().and_then(|page| Some(page.refresh?.max(throttled)));
        let mut update = Update {
            notices: layout::notices(&self.console).0,
            reload: self.pause.is_none(),
            ..Update::default()
        };
        if let Some(page) = page.filter(|_| !update.reload) {
            let content = layout::content(&page).0;
            update.error = page.transient_error;
            if update.error.is_none() && content != self.previous {
                self.previous.clone_from(&content);
                update.content = Some(content);
            }
        }
        Some(update)
    }
}
