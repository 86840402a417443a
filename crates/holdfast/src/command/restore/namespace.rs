//! `holdfast restore --namespace`: restores one namespace or service into a running cluster. A controller
//! does the work, and aborts it if this command disconnects.

use super::super::Session;
use super::{Args, replayed};
use crate::command::confirm::confirm;
use crate::failure::{Failure, Result};
use crate::output::{Output, cell, count, date, size, time};
use crate::progress::View;
use env::Clock;
use holdfast_client::v1;
use serde::Serialize;
use types::ClusterId;

/// The JSON output of a restore.
#[derive(Serialize)]
struct Done {
    namespace: String,
    new_name: String,
    #[serde(flatten)]
    status: v1::NamespaceRestore,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let is_confirmed = args.yes;
    let mut request = request(args)?;
    // A time or a revision needs the log archive, from which the restore can be undone.
    if request.in_place && !request.dry_run && request.to_ms == 0 && request.to_revision == 0 {
        request.set = confirm_set(&session, &request, is_confirmed).await?;
    }
    let namespace = request.namespace.clone();
    let in_place = request.in_place;
    let new_name = if in_place {
        &request.namespace
    } else {
        &request.new_name
    }
    .clone();
    let view = View::new(&format!("restore {namespace} as {new_name}"));
    let followed = follow(&session, request, &view).await;
    view.end();
    let status = followed?;
    for reason in &status.passed_over {
        eprintln!("skipped: {reason}");
    }
    if status.replaced_revision != 0 {
        eprintln!(
            "to undo this: holdfast restore --namespace {namespace} --in-place --to-revision {}",
            status.replaced_revision
        );
    }
    let omitted: &[String] = if in_place { &[] } else { &status.omitted_services };
    for service in omitted {
        let copy = service.replacen(&namespace, &new_name, 1);
        eprintln!(
            "not included: service {service}; restore it with: holdfast restore --namespace {service} --as {copy}"
        );
    }
    let done = Done {
        namespace,
        new_name,
        status,
    };
    session.output.show(&done, |output| table(output, &done))
}

fn request(args: Args) -> Result<v1::RestoreNamespaceRequest> {
    Ok(v1::RestoreNamespaceRequest {
        from: args.repository()?.to_owned(),
        cluster_id: args.cluster.unwrap_or_default().0,
        set: args.set_id().map_or(0, |set| set.0),
        to_ms: args.to.unwrap_or(0),
        to_revision: args.to_revision.unwrap_or(0),
        until_ms: args.at.unwrap_or(0),
        namespace: args.namespace.unwrap_or_default(),
        new_name: args.new_name.unwrap_or_default(),
        dry_run: args.dry_run,
        in_place: args.in_place,
    })
}

/// Returns the number of the set that a restore in place would use, once the user has agreed to it.
async fn confirm_set(
    session: &Session,
    request: &v1::RestoreNamespaceRequest,
    is_confirmed: bool,
) -> Result<u64> {
    let preview = v1::RestoreNamespaceRequest {
        dry_run: true,
        ..request.clone()
    };
    let mut stream = session.call(session.cluster.restore_namespace(preview)).await?;
    let found = stream.next().await?.unwrap_or_default();
    if !is_confirmed {
        let name = &request.namespace;
        let taken = date(found.taken_ms);
        confirm(
            &format!("namespace {name} will lose its writes since {taken} UTC"),
            name,
        )?;
    }
    Ok(found.set)
}

/// Shows progress and returns the final status.
async fn follow(
    session: &Session,
    request: v1::RestoreNamespaceRequest,
    view: &View,
) -> Result<v1::NamespaceRestore> {
    let hint = if request.in_place {
        "if `holdfast namespace` shows it as restoring, it rejects its clients until you run this command again"
    } else {
        "check the result with `holdfast namespace` or `holdfast service list`; a retry starts from scratch"
    };
    let started = session.call(session.cluster.restore_namespace(request)).await;
    let mut stream = started?;
    let mut last = v1::NamespaceRestore::default();
    while let Some(status) = stream.next().await.map_err(|error| stream_failure(error, hint))? {
        // Without a terminal, print only state changes: there can be thousands of steps.
        if matches!(view, View::Bar(_)) || status.state != last.state {
            view.step(&progress(&status));
        }
        last = status;
    }
    Ok(last)
}

fn stream_failure(error: holdfast_client::Error, hint: &str) -> Failure {
    let unclear = error.kind == holdfast_client::ErrorKind::Unknown;
    let failure = Failure::from(error);
    if unclear { failure.with_hint(hint) } else { failure }
}

/// The progress of the current phase, in percent.
fn progress(status: &v1::NamespaceRestore) -> v1::Progress {
    let (done, all) = match status.state() {
        v1::RestoreState::Fetching => (status.bytes_fetched, status.bytes),
        _ => (status.keys_restored, status.keys),
    };
    let text = match status.state() {
        v1::RestoreState::Fetching => format!("% fetching {}", size(status.bytes)),
        v1::RestoreState::Filling => format!("% writing {}", count(status.keys as usize, "key")),
        _ => status.state.clone(),
    };
    v1::Progress {
        done: (done.min(all) * 100).checked_div(all).unwrap_or(0) as u32,
        total: 100,
        text,
    }
}

fn table(output: &Output, done: &Done) -> String {
    let status = &done.status;
    let now_ms = env::SystemClock::default().wall_ms();
    let age = time(now_ms.saturating_sub(status.taken_ms));
    let is_service = done.namespace.contains('/');
    let mut rows = vec![
        vec![cell("source cluster"), cell(ClusterId(status.cluster_id))],
        vec![
            cell("taken"),
            cell(format!("{} UTC, {age} ago", date(status.taken_ms))),
        ],
        vec![
            cell(if is_service { "service" } else { "namespace" }),
            // Only the replay tells the revision at a time.
            cell(match status.revision {
                0 => done.namespace.clone(),
                revision => format!("{} at revision {revision}", done.namespace),
            }),
        ],
    ];
    if status.restored_to_ms != 0 {
        rows.insert(
            2,
            vec![cell("replayed through"), cell(replayed(status.restored_to_ms))],
        );
    }
    let with = if is_service && status.keys_restored > 0 {
        format!(", with new instances and {} entities", status.keys_restored)
    } else if is_service {
        ", with new instances".to_owned()
    } else {
        format!(", with {}", count(status.keys_restored as usize, "key"))
    };
    rows.push(match status.state() {
        v1::RestoreState::Done => vec![cell("restored as"), cell(format!("{}{with}", done.new_name))],
        _ => vec![
            cell("to download"),
            cell(format!("{} (the entire partition)", size(status.bytes))),
        ],
    });
    output.table(&[&format!("SET {}", status.set), ""], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    #[test]
    fn table_describes_the_result() {
        let status = v1::NamespaceRestore {
            state: "done".to_owned(),
            set: 7,
            revision: 40,
            keys: 9,
            keys_restored: 9,
            ..Default::default()
        };
        let done = Done {
            namespace: "a".to_owned(),
            new_name: "b".to_owned(),
            status,
        };
        let text = table(&Output::new(Format::Table), &done);
        for part in ["SET 7", "a at revision 40", "b, with 9 keys"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn progress_follows_the_current_phase() {
        let status = |state: &str| v1::NamespaceRestore {
            state: state.to_owned(),
            bytes: 400,
            bytes_fetched: 100,
            keys: 10,
            keys_restored: 5,
            ..Default::default()
        };
        assert_eq!(progress(&status("fetching")).done, 25);
        assert_eq!(progress(&status("filling")).done, 50);
        assert_eq!(progress(&v1::NamespaceRestore::default()).done, 0);
    }
}
