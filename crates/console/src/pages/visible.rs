//! What a visitor may see of services. A role often covers only some namespaces, and the API refuses to list all of
//! them for such a caller.

use auth::{Resource, Verb};
use futures::{StreamExt, TryStreamExt};
use maud::{Markup, html};
use proto::{metadata, v1};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::context::{Context, Visitor};
use crate::format;
use crate::ui::{self, Tone};

/// Number of namespaces that are listed concurrently.
const CONCURRENCY: usize = 16;
/// Maximum number of unavailable services that a notice names.
const MAX_NAMED_UNAVAILABLE: usize = 10;
/// In a status message, the first colon after one of these phrases introduces a program's output.
const OUTPUT_MARKERS: [&str; 9] = [
    "last log line",
    "exit status: ",
    "signal: ",
    "timed out after ",
    "HTTP status ",
    "probe failed",
    " is failing on ",
    "; retrying",
    "cannot render file ",
];

/// The namespaces in which the visitor may read a kind of resource, or `None` for all.
pub(super) async fn namespaces(context: &Context, resource: Resource) -> Result<Option<Vec<String>>, Status> {
    if context.visitor == Visitor::Unchecked {
        return Ok(None);
    }
    let request = v1::CanIRequest {
        verb: Verb::Read.name().to_owned(),
        resource: resource.name().to_owned(),
        namespace: "*".to_owned(),
        name: String::new(),
    };
    let response = context.api.access().can_i(request).await?.into_inner();
    Ok((!response.allowed).then_some(response.namespaces))
}

/// What was found in the services that could be read, and the others.
pub(super) struct Listing<T> {
    pub(super) items: Vec<T>,
    pub(super) unavailable: Vec<v1::UnavailableService>,
}

impl<T> Listing<T> {
    /// Says which services are missing from the page, and why.
    pub(super) fn notice(&self) -> Markup {
        let unavailable = &self.unavailable;
        let text = html! {
            strong { "The state of " (format::count(unavailable.len(), "service")) " is unknown." }
            @for service in unavailable.iter().take(MAX_NAMED_UNAVAILABLE) {
                div .wrap { (service.namespace) "/" (service.name) ": " (ui::prose(&service.reason)) }
            }
            @if unavailable.len() > MAX_NAMED_UNAVAILABLE { div { "…" } }
        };
        html! { @if !unavailable.is_empty() { (ui::notice(Tone::Warn, text)) } }
    }
}

/// A request for a listing that names unavailable services instead of failing.
fn allowing_partial<M>(message: M) -> Request<M> {
    let mut request = Request::new(message);
    let value = MetadataValue::from_static("true");
    request.metadata_mut().insert(metadata::ALLOW_PARTIAL, value);
    request
}

/// Concatenates the results of `list_in` for each namespace whose services the visitor may read. If that is all of
/// them, it is called once, with an empty name.
async fn list<T, F>(context: &Context, list_in: impl Fn(String) -> F) -> Result<Listing<T>, Status>
where
    F: Future<Output = Result<Listing<T>, Status>>,
{
    let namespaces = namespaces(context, Resource::Services).await?;
    let calls = namespaces.unwrap_or_else(|| vec![String::new()]).into_iter();
    let calls: Vec<F> = calls.map(list_in).collect();
    let parts: Vec<_> = futures::stream::iter(calls)
        .buffered(CONCURRENCY)
        .try_collect()
        .await?;
    let mut all = Listing {
        items: Vec::new(),
        unavailable: Vec::new(),
    };
    for part in parts {
        all.items.extend(part.items);
        all.unavailable.extend(part.unavailable);
    }
    Ok(all)
}

/// The services that the visitor may list, sorted by namespace and name, as `Services.List` describes them.
pub(super) async fn services(context: &Context) -> Result<Listing<v1::ServiceView>, Status> {
    list(context, |namespace| {
        let mut client = context.api.services();
        async move {
            let request = allowing_partial(v1::ListServicesRequest { namespace });
            let response = client.list(request).await?.into_inner();
            Ok(Listing {
                items: response.services,
                unavailable: response.unavailable,
            })
        }
    })
    .await
}

/// The plans of those services.
pub(super) async fn plans(context: &Context) -> Result<Listing<v1::ChangePlan>, Status> {
    list(context, |namespace| {
        let mut client = context.api.changes();
        async move {
            let name = String::new();
            let request = allowing_partial(v1::ServiceRequest { namespace, name });
            let response = client.list(request).await?.into_inner();
            Ok(Listing {
                items: response.plans,
                unavailable: response.unavailable,
            })
        }
    })
    .await
}

/// The health of a service.
pub(super) fn health(view: &v1::ServiceView) -> (Tone, String) {
    let status = view.service.as_ref().and_then(|service| service.status.as_ref());
    health_of(status.unwrap_or(&v1::ServiceStatus::default()))
}

/// The health of a service or of one of its shards. Missing instances are expected while it starts or stops.
pub(super) fn health_of(status: &v1::ServiceStatus) -> (Tone, String) {
    use v1::Phase::{Initializing, Registered, Stopping, Terminating};
    let is_in_transition = matches!(status.phase(), Registered | Initializing | Stopping | Terminating);
    let tone = match status.health() {
        v1::Health::Ready => Tone::Good,
        v1::Health::Unknown | v1::Health::Idle => Tone::Neutral,
        _ if is_in_transition && status.reason.is_empty() => Tone::Busy,
        v1::Health::Degraded => Tone::Warn,
        v1::Health::NoneReady => Tone::Bad,
    };
    (tone, format::word(status.health().as_str_name()))
}

/// A status message, such as a reason or an event. It may end in a line of a log or in the output of a hook or a
/// probe, which is omitted unless the console shows data.
pub(super) fn message(context: &Context, text: &str) -> String {
    if context.shows_data() {
        text.to_owned()
    } else {
        without_output(text)
    }
}

fn without_output(text: &str) -> String {
    let colons = OUTPUT_MARKERS.iter().filter_map(|marker| {
        let end = text.find(marker)? + marker.len();
        Some(end + text[end..].find(": ")?)
    });
    match colons.min() {
        Some(colon) => format!("{}: (hidden)", &text[..colon]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::without_output;

    #[test]
    fn output_is_cut_from_a_message() {
        for kept in [
            "instance 3: exited with status 1; last log line",
            "db-0-1: hook promote failed: exit status: 2",
            "db-0: hook bootstrap is failing on db-0-0",
            "readiness probe failed",
        ] {
            let text = format!("{kept}: password: hunter2; timed out after 1s: x");
            assert_eq!(without_output(&text), format!("{kept}: (hidden)"));
        }
        let plain = "version 3 failed; rolled back to version 2 (instance failures: 3)";
        assert_eq!(without_output(plain), plain);
    }
}
