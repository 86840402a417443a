//! `holdfast entity invocations` for those that have ended.

use super::invocations::State;
use super::{SERVICE_HINT, payload};
use crate::command::Session;
use crate::command::service::display::{missing, or_dash};
use crate::failure::Result;
use crate::output::{Severity, Text, cell, json, time};
use holdfast_client::{ServiceName, v1};
use serde_json::{Value, json};

fn state_of(finished: &v1::FinishedInvocation) -> State {
    match (&finished.error, finished.canceled) {
        (None, _) => State::Succeeded,
        (Some(_), true) => State::Cancelled,
        (Some(_), false) => State::Failed,
    }
}

/// Lists up to `limit` of them, the latest first.
pub async fn run(
    session: &Session,
    service: &ServiceName,
    prefix: String,
    state: State,
    limit: usize,
) -> Result {
    let request = v1::ListEntitiesRequest {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        prefix,
        finished: true,
        ..Default::default()
    };
    let listed = session.call(session.cluster.list_entities(request)).await;
    let mut all = listed.map_err(|error| missing(error, SERVICE_HINT))?.finished;
    all.retain(|finished| state == State::Finished || state == state_of(finished));
    all.truncate(limit);
    let invocations = all.iter().map(|finished| {
        let mut value = json(finished);
        value["state"] = state_of(finished).name().into();
        value
    });
    let shown = json!({"invocations": invocations.collect::<Value>(), "next": ""});
    let now_ms = env::Env::production().clock.wall_ms();
    payload::show(&session.output, &shown, |output| {
        let rows = all.iter().map(|finished| {
            let state = state_of(finished);
            let severity = if state == State::Succeeded {
                Severity::Good
            } else {
                Severity::Warn
            };
            vec![
                cell(&finished.entity),
                cell(finished.id),
                cell(&finished.method),
                or_dash(&finished.request_id),
                Text::styled(state.name(), severity),
                cell(format!(
                    "{} ago",
                    time(now_ms.saturating_sub(finished.ended_wall_ms))
                )),
                cell(time(finished.duration_ms)),
                cell(finished.steps),
                or_dash(finished.error.as_ref().map_or("", |error| &error.message)),
            ]
        });
        let header = [
            "ENTITY", "ID", "METHOD", "REQUEST", "STATUS", "ENDED", "DURATION", "STEPS", "ERROR",
        ];
        output.table(&header, rows.collect())
    })
}
