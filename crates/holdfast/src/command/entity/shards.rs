//! `holdfast entity shards`, and the summary of an application that the service commands show.

use super::SERVICE_HINT;
use super::show::parked_count;
use crate::command::Session;
use crate::command::service::display::{missing, or_dash};
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, json, size};
use holdfast_client::{ServiceName, v1};
use serde_json::Value;

/// Runs the command.
pub async fn run(session: &Session, service: &ServiceName) -> Result {
    let application = session.call(session.cluster.application(service)).await;
    let application = application.map_err(|error| missing(error, SERVICE_HINT))?;
    if application.options.is_none() && application.members.is_empty() && application.entities == 0 {
        let message = format!("service {service} has no [entities] table");
        return Err(Failure::failed(message).with_hint("see: holdfast service example --entities"));
    }
    session.output.show(&to_json(&application), |output| {
        let tables = [summary(output, &application), members(output, &application)];
        tables.join("\n\n")
    })
}

/// Whether any retained version of the service has an `[entities]` table.
pub fn is_application(view: &v1::ServiceView) -> bool {
    let specs = view.versions.iter().flat_map(|version| &version.spec);
    specs.chain(&view.spec).any(|spec| spec.entities.is_some())
}

/// Fetches the application of a service, if it is one and the caller may read it.
pub async fn application_of(session: &Session, view: &v1::ServiceView) -> Option<v1::Application> {
    if !is_application(view) {
        return None;
    }
    let service = ServiceName::new(&view.namespace, &view.name);
    session.call(session.cluster.application(&service)).await.ok()
}

/// Member IDs become hexadecimal strings, because they do not fit a double.
pub fn to_json(application: &v1::Application) -> Value {
    let mut value = json(application);
    for (index, member) in application.members.iter().enumerate() {
        value["members"][index]["id"] = member_id(member.id).into();
    }
    for (index, shard) in application.shards.iter().enumerate() {
        let owner = (shard.member != 0).then(|| member_id(shard.member));
        value["shards"][index]["member"] = owner.into();
    }
    value
}

fn member_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Renders what an application stores, and how many of its shards have a live owner.
pub fn summary(output: &Output, application: &v1::Application) -> String {
    let live = || application.members.iter().filter(|member| !member.expired);
    let shards = application.shards.iter();
    let owned = shards.filter(|shard| live().any(|member| member.id == shard.member));
    let owned = owned.count();
    let total = application.shards.len();
    let severity = match owned {
        0 => Severity::Bad,
        _ if owned < total => Severity::Warn,
        _ => Severity::Good,
    };
    let row = vec![
        cell(application.entities),
        cell(match application.quota_bytes {
            0 => size(application.stored_bytes),
            quota => format!("{} of {}", size(application.stored_bytes), size(quota)),
        }),
        cell(application.messages),
        parked_count(application.parked),
        cell(live().count()),
        Text::styled(format!("{owned}/{total}"), severity),
    ];
    let header = ["ENTITIES", "SIZE", "PENDING", "PARKED", "MEMBERS", "OWNED SHARDS"];
    output.table(&header, vec![row])
}

fn members(output: &Output, application: &v1::Application) -> String {
    let rows = application.members.iter().map(|member| {
        let state = match (member.expired, member.draining) {
            (true, _) => Text::styled("expired", Severity::Bad),
            (false, true) => Text::styled("draining", Severity::Warn),
            (false, false) => Text::styled("ready", Severity::Good),
        };
        let types = member.schemas.iter();
        let types: Vec<_> = types.map(|(name, schema)| format!("{name} v{schema}")).collect();
        let shards = application.shards.iter().enumerate();
        let shards = shards.filter(|(_, shard)| shard.member == member.id);
        vec![
            cell(member_id(member.id)),
            or_dash(&member.name),
            cell(&member.address),
            state,
            cell(member.active),
            or_dash(&types.join(", ")),
            or_dash(&ranges(shards.map(|(number, _)| number).collect())),
        ]
    });
    let header = ["MEMBER", "NAME", "ADDRESS", "STATE", "ACTIVE", "TYPES", "SHARDS"];
    output.table(&header, rows.collect())
}

/// Formats ascending numbers as `0-3,7`.
fn ranges(numbers: Vec<usize>) -> String {
    let runs = numbers.chunk_by(|before, after| before + 1 == *after);
    let runs = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    #[test]
    fn shards_of_an_expired_member_count_as_unowned() {
        let member = |id, expired| v1::ApplicationMember {
            id,
            address: format!("http://a:{id}"),
            expired,
            ..Default::default()
        };
        let owners = [1, 1, 1, 2, 1, 0].map(|member| v1::ShardOwner { member, epoch: 1 });
        let application = v1::Application {
            shards: owners.to_vec(),
            members: vec![member(1, false), member(2, true)],
            ..Default::default()
        };
        let output = Output::new(Format::Table);
        assert!(summary(&output, &application).ends_with("1         4/6"));
        assert_eq!(
            members(&output, &application),
            "MEMBER             NAME   ADDRESS      STATE     ACTIVE   TYPES   SHARDS\n\
             0000000000000001   -      http://a:1   ready     0        -       0-2,4\n\
             0000000000000002   -      http://a:2   expired   0        -       3"
        );
        let shown = to_json(&application);
        assert_eq!(shown["shards"][3]["member"], shown["members"][1]["id"]);
        assert_eq!(shown["shards"][5]["member"], Value::Null);
    }
}
