//! OpenTelemetry spans of entity calls. They name an entity's type but never its id, which is a user's key.

use node::Core;
use proto::v1;
use telemetry::{Span, TRACEPARENT, TRACESTATE};
use tonic::metadata::MetadataMap;

/// Maximum number of calls that get a span for one commit. Each is a member's claim, so the cost must be bounded.
const COMMIT_SPANS: usize = 256;

/// Starts the span of a call that is forwarded to its owner, and gives the call the context for its handler. If
/// there is no span, that is the caller's own context.
pub(crate) fn call(core: &Core, metadata: &MetadataMap, call: &mut v1::EntityCall) -> Span {
    let mut span = if call.traceparent.is_empty() {
        let text = |name| metadata.get(name).and_then(|value| value.to_str().ok());
        if let Some(traceparent) = text(TRACEPARENT) {
            call.traceparent = traceparent.to_owned();
            call.tracestate = text(TRACESTATE).unwrap_or_default().to_owned();
        }
        Span::client("entity.call")
    } else {
        let traceparent = call.traceparent.as_bytes();
        let tracestate = call.tracestate.as_bytes();
        core.tracer().follow("entity.call", traceparent, tracestate)
    };
    if let Some(id) = span.id() {
        call.traceparent = id.traceparent();
        call.tracestate = span.tracestate();
        // The names of a valid call are short identifiers.
        if holdfast_entity::check_call(call).is_ok() {
            span.set_text(
                "holdfast.entity.type",
                call.entity.split('/').next().unwrap_or_default(),
            );
            span.set_text("holdfast.entity.method", &call.method);
        }
    }
    span
}

/// Starts a span for each sampled call whose effects a commit contains, with the position of the call's update. The
/// calls share one proposal, so the first span is the parent of its spans and the others link to the first.
pub(crate) fn commit(core: &Core, updates: &[v1::EntityUpdate]) -> Vec<(usize, Span)> {
    if !core.tracer().is_on() {
        return Vec::new();
    }
    let parents = updates.iter().enumerate().flat_map(|(position, update)| {
        let parents = update.traceparents.iter();
        parents.map(move |parent| (position, parent))
    });
    let mut spans = Vec::new();
    let mut first = None;
    for (position, parent) in parents.take(COMMIT_SPANS) {
        let mut span = core.tracer().follow("entity.commit", parent.as_bytes(), &[]);
        span.set_number("holdfast.entity.updates", updates.len() as u64);
        span.link(first);
        first = first.or(span.id());
        spans.extend(span.is_recording().then_some((position, span)));
    }
    spans
}
