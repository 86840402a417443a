//! The services' part of a debug bundle.
//!
//! Only the fields listed here are copied, so a new one cannot leak by omission. Specifications hold commands and
//! environment values. Free text, such as reasons and events, can quote a program's output. Neither is listed.

use crate::command::unavailable;
use crate::output::json;
use futures::{StreamExt, stream};
use holdfast_client::{Client, Error, ServiceName, v1};
use serde_json::Value;
use std::pin::pin;
use std::time::Duration;

/// Maximum number of services that are read concurrently.
const READ_CONCURRENCY: usize = 8;

const VIEW_FIELDS: &str = "namespace name partition revision now_ms";
const UNAVAILABLE_FIELDS: &str = "namespace name partition";
const SERVICE_FIELDS: &str = "generation desired version scaled restarts created_wall_ms";
const STATUS_FIELDS: &str = "phase health instances serving good";
const ROLLOUT_FIELDS: &str = "from to mode begun_ms failures ready_ms back canary";
const INSTANCE_FIELDS: &str = "id component shard ordinal role state wish cause version incarnation host zone site \
                               node since_ms start_ms silent_ms failures_ms was_ready pinned moving";

/// The status of all services.
pub(super) struct Services {
    pub(super) services: Vec<Value>,
    /// Why some of them have no `instances`, or only a name.
    pub(super) incomplete: Option<String>,
}

/// Lists the services, then reads their instances for at most `timeout`.
pub(super) async fn collect(client: &Client, timeout: Duration) -> Result<Services, Error> {
    let response = client.available_services("").await?;
    let listed = &response.services;
    let mut services: Vec<Value> = listed.iter().map(summarize).collect();
    let reads = stream::iter(listed.iter().enumerate()).map(|(index, view)| async move {
        let name = ServiceName::new(view.namespace.as_str(), view.name.as_str());
        (index, client.service(&name).await)
    });
    let reads = reads.buffer_unordered(READ_CONCURRENCY);
    let mut reads = pin!(reads.take_until(tokio::time::sleep(timeout)));
    let mut unread = listed.len();
    let mut cause = "timed out".to_owned();
    while let Some((index, response)) = reads.next().await {
        match response {
            Ok(view) => {
                let instances = view.instances.iter();
                let instances = instances.map(|instance| select(&json(instance), INSTANCE_FIELDS));
                services[index] = summarize(&view);
                services[index]["instances"] = instances.collect();
                unread -= 1;
            }
            Err(error) => cause = error.to_string(),
        }
    }
    let mut incomplete = unavailable::describe("the records", &response.unavailable);
    if unread > 0 {
        incomplete.push(format!(
            "the instances of {unread} of {} services: {cause}",
            listed.len()
        ));
    }
    let names = response.unavailable.iter();
    services.extend(names.map(|service| select(&json(service), UNAVAILABLE_FIELDS)));
    Ok(Services {
        services,
        incomplete: (!incomplete.is_empty()).then(|| incomplete.join("; ")),
    })
}

fn summarize(view: &v1::ServiceView) -> Value {
    let view = json(view);
    let service = &view["service"];
    let mut summary = select(&view, VIEW_FIELDS);
    summary["service"] = select(service, SERVICE_FIELDS);
    summary["status"] = select(&service["status"], STATUS_FIELDS);
    summary["rollout"] = select(&service["status"]["rollout"], ROLLOUT_FIELDS);
    summary
}

/// Copies the space-separated `fields` of an object. Returns null for anything else.
fn select(object: &Value, fields: &str) -> Value {
    let selected = fields.split(' ').map(|name| (name, object[name].clone()));
    if object.is_object() {
        selected.collect()
    } else {
        Value::Null
    }
}
