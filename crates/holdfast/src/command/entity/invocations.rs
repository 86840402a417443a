//! `holdfast entity invocations`, and the journals that `holdfast entity get` shows.

use super::payload;
use super::show::{Page, Selection, abbreviated, message_json, message_summary_json, note_truncation};
use crate::command::Session;
use crate::command::service::display::or_dash;
use crate::failure::Result;
use crate::output::{Output, Severity, Text, cell, json, time};
use holdfast_client::v1::JournalStepKind as Kind;
use holdfast_client::{ErrorKind, ServiceName, v1};
use serde_json::{Value, json};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity invocations shop
  holdfast entity invocations shop order/ --journal

A handler becomes an invocation with its first step. `holdfast entity parked list` shows those that are parked.")]
pub struct Args {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// List only those of entities whose names have this prefix
    prefix: Option<String>,
    /// Also show each one's steps
    #[arg(long)]
    journal: bool,
    #[command(flatten)]
    page: Page,
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let service = &args.service;
    let list = args
        .page
        .fetch(
            session,
            service,
            args.prefix.unwrap_or_default(),
            Selection::Running,
        )
        .await?;
    let mut running = Vec::new();
    let mut stopped = std::collections::BTreeSet::new();
    for mut info in list.entities {
        if args.journal {
            match session.call(session.cluster.entity(service, &info.entity)).await {
                Ok(whole) => info = whole,
                Err(error) if error.kind == ErrorKind::NotFound => continue,
                Err(error) => return Err(error.into()),
            }
        }
        stopped.extend((!info.stopped.is_empty()).then(|| info.entity.clone()));
        running.extend(info.running.map(|message| (info.entity, message)));
    }
    let invocations = running.iter().map(|(entity, message)| {
        let mut value = if args.journal {
            message_json(message)
        } else {
            message_summary_json(message)
        };
        value["entity"] = entity.as_str().into();
        value["stopped"] = stopped.contains(entity).into();
        value
    });
    let shown = json!({"invocations": invocations.collect::<Value>(), "next": list.next});
    payload::show(&session.output, &shown, |output| {
        let header = [
            "ENTITY", "ID", "METHOD", "REQUEST", "STATUS", "AGE", "STEPS", "FAILURES", "ERROR",
        ];
        let table = output.table(
            &header,
            running
                .iter()
                .map(|(entity, message)| row(entity, message, stopped.contains(entity)))
                .collect(),
        );
        let journals = running
            .iter()
            .filter_map(|(entity, message)| journal(output, entity, message));
        [table]
            .into_iter()
            .chain(journals)
            .collect::<Vec<_>>()
            .join("\n\n")
    })?;
    note_truncation(&session.output, &list.next);
    Ok(())
}

fn row(entity: &str, message: &v1::EntityMessage, is_stopped: bool) -> Vec<Text> {
    let invocation = message.invocation.as_ref();
    vec![
        cell(entity),
        cell(message.id),
        cell(&message.method),
        or_dash(&message.request_id),
        if is_stopped {
            Text::styled("stopped", Severity::Bad)
        } else {
            status(message)
        },
        cell(time(invocation.map_or(0, |open| open.age_ms))),
        cell(invocation.map_or(0, |open| open.next_step)),
        cell(message.attempts),
        or_dash(&message.error),
    ]
}

/// What a running invocation is doing.
pub fn status(message: &v1::EntityMessage) -> Text {
    let invocation = message.invocation.as_ref();
    let text = match message.delay_ms {
        _ if invocation.is_some_and(|open| open.waiting) => "waits for a call".to_owned(),
        0 => "running".to_owned(),
        delay_ms => format!("continues in {}", time(delay_ms)),
    };
    if invocation.is_some_and(|open| open.canceled) {
        Text::styled(format!("{text}, cancelled"), Severity::Warn)
    } else {
        cell(text)
    }
}

/// Renders the steps of an invocation, if it has any.
pub fn journal(output: &Output, entity: &str, message: &v1::EntityMessage) -> Option<String> {
    let steps = &message.invocation.as_ref()?.journal;
    let rows: Vec<_> = steps.iter().map(step_row).collect();
    let title = format!(
        "JOURNAL of invocation {} of {}",
        message.id,
        crate::output::one_line(entity)
    );
    (!rows.is_empty()).then(|| {
        format!(
            "{title}\n{}",
            output.table(&["STEP", "KIND", "WHAT", "RESULT"], rows)
        )
    })
}

fn step_row(step: &v1::JournalStep) -> Vec<Text> {
    let kind = match step.kind() {
        Kind::JournalCall => "call",
        Kind::JournalRead => "read",
        Kind::JournalRun => "run",
        Kind::JournalSleep => "sleep",
        Kind::JournalBackoff => "backoff",
    };
    let result = match (&step.result, step.kind()) {
        (
            Some(v1::OwnerResponse {
                error: Some(error), ..
            }),
            _,
        ) => Text::styled(
            format!(
                "{}: {}",
                v1::name(error.kind().as_str_name()),
                abbreviated(error.message.as_bytes())
            ),
            Severity::Warn,
        ),
        (Some(response), _) => or_dash(&abbreviated(&response.payload)),
        (None, Kind::JournalSleep | Kind::JournalBackoff) if step.delay_ms == 0 => cell("ended"),
        (None, Kind::JournalSleep | Kind::JournalBackoff) => cell(format!("ends in {}", time(step.delay_ms))),
        (None, _) => cell("pending"),
    };
    vec![
        cell(step.number),
        cell(kind),
        or_dash(format!("{} {}", step.target, step.method).trim()),
        result,
    ]
}

/// A step, with its result as the application has written it.
pub fn step_json(step: &v1::JournalStep) -> Value {
    let mut value = json(step);
    // It does not fit a double.
    value["digest"] = format!("{:016x}", step.digest).into();
    if let Some(result) = &step.result {
        value["result"] = json!({"error": json(&result.error)});
        payload::set(&mut value["result"], "payload", &result.payload);
    }
    value
}
