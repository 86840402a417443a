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
  holdfast entity invocations shop --state waiting
  holdfast entity invocations shop --state failed

A handler becomes an invocation with its first step. Of those that have ended, the last 1,000 that succeeded and the
last 1,000 others are kept.")]
pub struct Args {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// List only those of entities whose names have this prefix
    prefix: Option<String>,
    /// List only those in this state [default: running, sleeping and waiting]
    #[arg(long, value_enum)]
    state: Option<State>,
    /// Also show the steps of each one that has not ended
    #[arg(long)]
    journal: bool,
    #[command(flatten)]
    page: Page,
}

/// What an invocation is doing, or how it has ended.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum State {
    /// Performing a step, or due to continue
    Running,
    /// In a sleep, or before a retry
    Sleeping,
    /// Waiting for a signal or for another entity
    Waiting,
    /// Waiting for an operator
    Parked,
    /// Any of the following
    Finished,
    /// Ended with a response
    Succeeded,
    /// Ended with an error or a rejection
    Failed,
    /// Ended with an error after it was cancelled
    Cancelled,
}

impl State {
    fn of(running: &v1::EntityMessage) -> State {
        match &running.invocation {
            Some(open) if open.waiting || !open.awaited_signals.is_empty() => State::Waiting,
            _ if running.delay_ms > 0 => State::Sleeping,
            _ => State::Running,
        }
    }

    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Runs the command.
pub async fn run(session: &Session, args: Args) -> Result {
    let service = &args.service;
    let prefix = args.prefix.unwrap_or_default();
    let selection = match args.state {
        Some(state @ (State::Finished | State::Succeeded | State::Failed | State::Cancelled)) => {
            return super::history::run(session, service, prefix, state, args.page.limit as usize).await;
        }
        Some(State::Parked) => Selection::Parked,
        Some(State::Running | State::Sleeping | State::Waiting) | None => Selection::Running,
    };
    let is_parked = selection == Selection::Parked;
    let selected = |info: &v1::EntityInfo| -> Vec<v1::EntityMessage> {
        let parked = info
            .parked
            .iter()
            .filter(|message| is_parked && message.invocation.is_some());
        let running = info
            .running
            .iter()
            .filter(|running| args.state.is_none_or(|state| state == State::of(running)));
        parked.chain(running).cloned().collect()
    };
    let list = args
        .page
        .fetch_where(session, service, prefix, selection, |info| {
            !selected(info).is_empty()
        })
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
        running.extend(
            selected(&info)
                .into_iter()
                .map(|message| (info.entity.clone(), message)),
        );
    }
    let invocations = running.iter().map(|(entity, message)| {
        let mut value = if args.journal {
            message_json(message)
        } else {
            message_summary_json(message)
        };
        value["entity"] = entity.as_str().into();
        value["state"] = if is_parked {
            State::Parked
        } else {
            State::of(message)
        }
        .name()
        .into();
        value["stopped"] = stopped.contains(entity).into();
        value
    });
    let shown = json!({"invocations": invocations.collect::<Value>(), "next": list.next});
    payload::show(&session.output, &shown, |output| {
        let header = [
            "ENTITY", "ID", "METHOD", "REQUEST", "STATUS", "AGE", "STEPS", "FAILURES", "PROGRESS", "ERROR",
        ];
        let table = output.table(
            &header,
            running
                .iter()
                .map(|(entity, message)| {
                    let status = match stopped.contains(entity) {
                        true => Text::styled("stopped", Severity::Bad),
                        false if is_parked => Text::styled("parked", Severity::Warn),
                        false => status(message),
                    };
                    row(entity, message, status)
                })
                .collect(),
        );
        let journals = running
            .iter()
            .filter(|_| args.journal)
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

fn row(entity: &str, message: &v1::EntityMessage, status: Text) -> Vec<Text> {
    let invocation = message.invocation.as_ref();
    vec![
        cell(entity),
        cell(message.id),
        cell(&message.method),
        or_dash(&message.request_id),
        status,
        cell(time(invocation.map_or(0, |open| open.age_ms))),
        cell(invocation.map_or(0, |open| open.next_step)),
        cell(message.attempts),
        or_dash(&abbreviated(invocation.map_or(&[], |open| &open.progress))),
        or_dash(&message.error),
    ]
}

/// What a running invocation is doing.
pub fn status(message: &v1::EntityMessage) -> Text {
    let invocation = message.invocation.as_ref();
    let signals = invocation
        .map(|open| open.awaited_signals.join(" or "))
        .unwrap_or_default();
    let text = match message.delay_ms {
        0 if !signals.is_empty() => format!("waits for {signals}"),
        delay_ms if !signals.is_empty() => format!("waits for {signals}, for up to {}", time(delay_ms)),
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
    let invocation = message.invocation.as_ref()?;
    let rows: Vec<_> = invocation.journal.iter().map(step_row).collect();
    let title = format!(
        "JOURNAL of invocation {} of {}",
        message.id,
        crate::output::one_line(entity)
    );
    let table = (!rows.is_empty()).then(|| output.table(&["STEP", "KIND", "WHAT", "RESULT"], rows));
    let last = invocation.next_step.saturating_sub(1);
    let omitted = invocation
        .omitted_from
        .map(|first| format!("steps {first} to {last} are not shown, because the journal is too large"));
    let parts: Vec<String> = table.into_iter().chain(omitted).collect();
    (!parts.is_empty()).then(|| format!("{title}\n{}", parts.join("\n")))
}

fn step_row(step: &v1::JournalStep) -> Vec<Text> {
    let kind = match step.kind() {
        Kind::JournalCall => "call",
        Kind::JournalRead => "read",
        Kind::JournalRun => "run",
        Kind::JournalSleep => "sleep",
        Kind::JournalBackoff => "backoff",
        Kind::JournalWait => "wait",
        Kind::JournalSend => "send",
        Kind::JournalChild => "child",
        Kind::JournalPatch | Kind::JournalDeprecatedPatch => "patch",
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
