//! Read-only service commands: list, get, describe, ca, history and diff.

use super::super::{Session, now_ms};
use super::display::{missing, or_dash};
use super::{apply, table};
use crate::command::entity::shards;
use crate::command::site::view::ServiceSites;
use crate::failure::{Failure, Result, guard_hint};
use crate::output::{Output, Text, cell, date};
use crate::progress::service::ready_count;
use futures::{StreamExt, TryStreamExt};
use holdfast_client::{ErrorKind, ServiceName, ignore_not_found, v1};
use serde::Serialize;
use spec::{Change, File};

/// Maximum number of concurrent requests that `service list` makes.
const LIST_CONCURRENCY: usize = 16;

#[derive(Serialize)]
struct VersionSpec<'a> {
    namespace: &'a str,
    name: &'a str,
    version: u64,
    spec: &'a v1::Spec,
}

#[derive(Serialize)]
struct Description<'a> {
    #[serde(flatten)]
    view: &'a v1::ServiceView,
    #[serde(skip_serializing_if = "Option::is_none")]
    application: Option<serde_json::Value>,
}

#[derive(Serialize)]
struct History {
    versions: Vec<v1::Version>,
}

#[derive(Serialize)]
struct Difference {
    from: u64,
    to: u64,
    changes: Vec<Change>,
}

/// Fetches the full state of a service.
pub async fn find(session: &Session, service: &ServiceName) -> Result<v1::ServiceView> {
    let found = session.call(session.cluster.service(service)).await;
    found.map_err(|error| missing(error, "list them with: holdfast service list"))
}

/// Converts the response to a request for a part of a service. A NotFound error gets `advice` as its hint,
/// unless the service itself does not exist.
pub async fn with_service_hint<T>(
    session: &Session,
    service: &ServiceName,
    response: std::result::Result<T, holdfast_client::Error>,
    hint: String,
) -> Result<T> {
    match response {
        Err(error) if error.kind == ErrorKind::NotFound => {
            find(session, service).await?;
            Err(missing(error, hint))
        }
        Err(error) if error.is_guard_denial() => Err(Failure::from(error).with_hint(guard_hint(service))),
        response => response.map_err(Failure::from),
    }
}

/// `holdfast service list`.
pub async fn list(session: &Session, namespace: Option<&str>) -> Result {
    let list = visible(session, namespace).await?;
    if let Some(name) = namespace.filter(|_| list.services.is_empty())
        && may_read(session, "namespaces").await?.allowed
    {
        let known = session.call(session.cluster.namespaces()).await?;
        if !known.iter().any(|known| known.name == name) {
            return Err(Failure::failed(format!("namespace {name} not found"))
                .with_hint("list them with: holdfast namespace"));
        }
    }
    // The list has no instances, so the READY column costs one request per service. JSON output omits it.
    let ready = if session.output.is_json() {
        Vec::new()
    } else {
        session.call(ready_counts(session, &list.services)).await?
    };
    session
        .output
        .show(&list, |output| table::services(output, &list, &ready))
}

async fn may_read(session: &Session, resource: &str) -> Result<v1::CanIResponse> {
    let request = v1::CanIRequest {
        verb: "read".to_owned(),
        resource: resource.to_owned(),
        namespace: "*".to_owned(),
        name: String::new(),
    };
    Ok(session.call(session.cluster.can_i(request)).await?)
}

/// The services of one namespace, or of all in which the caller may list them. An unavailable one is among them too, with only
/// its name and partition, so that no script takes it for deleted.
pub async fn visible(session: &Session, namespace: Option<&str>) -> Result<v1::ListServicesResponse> {
    let mut namespaces = match namespace {
        Some(name) => vec![name.to_owned()],
        None => may_read(session, "services").await?.namespaces,
    };
    if namespaces.is_empty() {
        // All of them, or the denial that explains why there is none.
        namespaces.push(String::new());
    }
    let responses = futures::stream::iter(&namespaces).map(|name| session.cluster.available_services(name));
    let responses: Vec<_> = session
        .call(responses.buffered(LIST_CONCURRENCY).try_collect())
        .await?;
    let mut list = v1::ListServicesResponse::default();
    for response in responses {
        list.services.extend(response.services);
        list.unavailable.extend(response.unavailable);
    }
    for service in &list.unavailable {
        list.services.push(v1::ServiceView {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            partition: service.partition,
            ..v1::ServiceView::default()
        });
    }
    list.services
        .sort_by_cached_key(|view| format!("{}/{}", view.namespace, view.name));
    Ok(list)
}

/// The number of ready instances of each service. A service that is unavailable, or was deleted concurrently, has none.
async fn ready_counts(
    session: &Session,
    services: &[v1::ServiceView],
) -> std::result::Result<Vec<usize>, holdfast_client::Error> {
    let counts = futures::stream::iter(services).map(|listed| async move {
        if listed.service.is_none() {
            return Ok(0);
        }
        let name = ServiceName::new(&listed.namespace, &listed.name);
        let view = ignore_not_found(session.cluster.service(&name).await)?;
        Ok(view.as_ref().map_or(0, ready_count))
    });
    counts.buffered(LIST_CONCURRENCY).try_collect().await
}

/// `holdfast service get`: prints a file that can be applied.
pub async fn get(session: &Session, service: &ServiceName, version: Option<u64>) -> Result {
    let view = find(session, service).await?;
    let desired = view.service.as_ref().map_or(0, |service| service.version);
    let found = version_of(&view, version.unwrap_or(desired))?;
    let empty_spec = v1::Spec::default();
    let spec = found.spec.as_ref().unwrap_or(&empty_spec);
    let shown = VersionSpec {
        namespace: &view.namespace,
        name: &view.name,
        version: found.number,
        spec,
    };
    let file = File {
        name: Some(view.name.clone()),
        namespace: Some(view.namespace.clone()),
        ..File::from_spec(spec)
    };
    let text = toml::to_string(&file)
        .map_err(|error| Failure::failed(format!("cannot format service {service} as TOML: {error}")))?;
    session.output.show(&shown, |_| text.trim_end().to_owned())
}

/// `holdfast service describe`.
pub async fn describe(session: &Session, service: &ServiceName) -> Result {
    let view = find(session, service).await?;
    let sites = ServiceSites::fetch(session, &view).await;
    let hosts = super::hosts::HostNames::fetch(session).await;
    let application = shards::application_of(session, &view).await;
    // The caller may not be allowed to list the plans.
    let plans = session.call(session.cluster.changes(Some(service))).await;
    let plans = plans.unwrap_or_default();
    let description = Description {
        view: &view,
        application: application.as_ref().map(shards::to_json),
    };
    sites.show(&session.output, &description, |output| {
        table::service(
            output,
            &view,
            &sites,
            &hosts,
            &plans,
            application.as_ref(),
            now_ms(),
        )
    })
}

/// `holdfast service history`.
pub async fn history(session: &Session, service: &ServiceName) -> Result {
    let view = find(session, service).await?;
    let text = versions(&session.output, &view);
    let history = History {
        versions: view.versions,
    };
    session.output.show(&history, |_| text)
}

/// Prints the CA of a service's instances.
pub async fn ca(session: &Session, service: &ServiceName) -> Result {
    let ca = find(session, service).await?.tls_ca;
    if ca.is_empty() {
        return Err(Failure::failed(format!(
            "no instance of service {service} has a certificate from the cluster"
        ))
        .with_hint("a recipe's instances get one when they start, if the cluster has TLS"));
    }
    session
        .output
        .show(&serde_json::json!({ "ca": ca }), |_| ca.trim_end().to_owned())
}

fn versions(output: &Output, view: &v1::ServiceView) -> String {
    let service = view.service.clone().unwrap_or_default();
    let good = service.status.as_ref().map_or(0, |status| status.good);
    let mut rows: Vec<Vec<Text>> = Vec::new();
    let has_principals = view.versions.iter().any(|version| !version.principal.is_empty());
    let mut before: Option<&v1::Version> = None;
    for version in &view.versions {
        let marks = [
            (version.number == service.version, "desired"),
            (version.number == good, "last good"),
        ];
        let marks: Vec<&str> = marks
            .iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, mark)| *mark)
            .collect();
        let fields = before.map(|before| {
            let fields = between(before, version).into_iter().map(|change| change.field);
            fields.collect::<Vec<_>>().join(", ")
        });
        let mut row = vec![cell(version.number), cell(date(version.created_wall_ms))];
        row.extend(has_principals.then(|| or_dash(&version.principal)));
        row.extend([
            cell(marks.join(", ")),
            cell(fields.unwrap_or_else(|| "-".to_owned())),
        ]);
        rows.push(row);
        before = Some(version);
    }
    let mut header = vec!["VERSION", "APPLIED", "BY", "STATE", "CHANGED"];
    header.retain(|column| has_principals || *column != "BY");
    output.table(&header, rows)
}

fn between(before: &v1::Version, after: &v1::Version) -> Vec<Change> {
    let spec = |version: &v1::Version| version.spec.clone().unwrap_or_default();
    spec::changes(&spec(before), &spec(after))
}

fn version_of(view: &v1::ServiceView, number: u64) -> Result<&v1::Version> {
    let found = view.versions.iter().find(|version| version.number == number);
    let service = ServiceName::new(&view.namespace, &view.name);
    found.ok_or_else(|| {
        Failure::failed(format!("service {service} has no version {number}"))
            .with_hint(format!("list them with: holdfast service history {service}"))
    })
}

/// `holdfast service diff`. By default, compares the desired version with the one before it.
pub async fn diff(session: &Session, service: &ServiceName, from: Option<u64>, to: Option<u64>) -> Result {
    let view = find(session, service).await?;
    let desired = view.service.as_ref().map_or(0, |service| service.version);
    let to = version_of(&view, to.unwrap_or(desired))?;
    let older = view
        .versions
        .iter()
        .map(|version| version.number)
        .filter(|number| *number < to.number);
    let Some(from) = from.or(older.max()) else {
        return Err(
            Failure::failed(format!("version {} is the oldest retained version", to.number))
                .with_hint(format!("print it with: holdfast service get {service}")),
        );
    };
    let difference = Difference {
        from,
        to: to.number,
        changes: between(version_of(&view, from)?, to),
    };
    session.output.show(&difference, |output| {
        if difference.changes.is_empty() {
            format!("versions {from} and {} are identical", to.number)
        } else {
            apply::table(output, &difference.changes, false)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    #[test]
    fn history_lists_changed_fields() {
        let version = |number, command: &str| {
            let launch = v1::Launch {
                command: vec![command.to_owned()],
                ..Default::default()
            };
            v1::Version {
                number,
                spec: Some(v1::Spec {
                    launch: Some(launch),
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let status = v1::ServiceStatus {
            good: 1,
            ..Default::default()
        };
        let view = v1::ServiceView {
            service: Some(v1::Service {
                version: 2,
                status: Some(status),
                ..Default::default()
            }),
            versions: vec![version(1, "a"), version(2, "b")],
            ..Default::default()
        };
        assert_eq!(
            versions(&Output::new(Format::Table), &view),
            "VERSION   APPLIED               STATE       CHANGED\n\
             1         1970-01-01 00:00:00   last good   -\n\
             2         1970-01-01 00:00:00   desired     command"
        );
        assert!(version_of(&view, 3).is_err());
    }
}
