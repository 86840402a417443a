//! Publishes the events that `kubectl describe` shows.

use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType, Recorder};
use kubernetes::api::request;

/// Kubernetes' limit on the size of an event's text.
const MAX_NOTE_BYTES: usize = 1024;

/// Publishes events, and only logs its failures.
pub struct Events(kube::Client);

impl Events {
    pub fn new(client: &kube::Client) -> Events {
        Events(client.clone())
    }

    pub async fn publish(&self, object: &ObjectReference, is_warning: bool, reason: &str, note: &str) {
        tracing::info!(namespace = object.namespace, name = object.name, reason, "{note}");
        let event = Event {
            type_: if is_warning {
                EventType::Warning
            } else {
                EventType::Normal
            },
            reason: reason.to_owned(),
            note: Some(note[..note.floor_char_boundary(MAX_NOTE_BYTES)].to_owned()),
            action: "Reconcile".to_owned(),
            secondary: None,
        };
        // A recorder that is kept would count an event as a repetition of one with another text.
        let recorder = Recorder::new(self.0.clone(), "holdfast-operator".into());
        if let Err(error) = request("publish an event", || recorder.publish(&event, object)).await {
            tracing::warn!("{error}");
        }
    }
}
