//! The tables of `holdfast service topology`.

use crate::command::service::display::{health, or_dash, state};
use crate::command::service::table::{addresses, note, number_or};
use crate::command::site::view::ServiceSites;
use crate::output::{Output, Severity, Text, cell, date};
use holdfast_client::v1;

/// Number of changes of primary that the table shows, over all groups. JSON output has all.
const CHANGES: usize = 10;

/// Renders the groups, their instances, pending hooks and recent changes of primary. Omits empty tables.
pub fn topology(output: &Output, groups: &[v1::GroupInfo], sites: &ServiceSites) -> String {
    let mut changes: Vec<_> = groups
        .iter()
        .flat_map(|group| group.changes.iter().map(move |change| (group, change)))
        .collect();
    changes.sort_by_key(|(_, change)| change.wall_ms);
    let recent = changes.iter().skip(changes.len().saturating_sub(CHANGES));
    let member_header = [
        &["NAME", "INSTANCE", "ROLE", "STATE", "HOST"],
        sites.header(),
        &["ADDRESSES", "POSITION", "LAG", "NOTE"],
    ]
    .concat();
    let tables: [(&[&str], Vec<Vec<Text>>); 4] = [
        (
            &[
                "COMPONENT",
                "SHARD",
                "STAGE",
                "HEALTH",
                "VERSION",
                "TERM",
                "PRIMARY",
                "REASON",
            ],
            groups.iter().map(group_row).collect(),
        ),
        (
            &member_header,
            groups
                .iter()
                .flat_map(|group| &group.members)
                .map(|member| member_row(member, sites))
                .collect(),
        ),
        (
            &["PENDING HOOK", "ON", "STARTED", "FAILURES", "OUTPUT"],
            groups.iter().flat_map(hook_rows).collect(),
        ),
        (
            &[
                "PRIMARY CHANGED",
                "TERM",
                "FROM",
                "TO",
                "LAG",
                "POSITIONS",
                "REASON",
            ],
            recent.map(|(group, change)| change_row(group, change)).collect(),
        ),
    ];
    let tables = tables.into_iter().filter(|(_, rows)| !rows.is_empty());
    let tables = tables.map(|(header, rows)| output.table(header, rows));
    let tables: Vec<String> = sites.table(output).into_iter().chain(tables).collect();
    tables.join("\n\n")
}

/// The name of a member, or its ID if it has left the group.
pub fn member_name(group: &v1::GroupInfo, id: u64) -> String {
    let has_id =
        |member: &&v1::MemberInfo| member.instance.as_ref().is_some_and(|instance| instance.id == id);
    match group.members.iter().find(has_id) {
        Some(member) => member.name.clone(),
        None => number_or(id, "-"),
    }
}

fn group_row(group: &v1::GroupInfo) -> Vec<Text> {
    let status = group.status.clone().unwrap_or_default();
    vec![
        cell(&group.component),
        cell(group.shard),
        cell(if group.maintenance {
            format!("{}, in maintenance", group.stage)
        } else {
            group.stage.clone()
        }),
        health(&status),
        cell(group.version),
        cell(number_or(group.term, "-")),
        cell(member_name(group, group.primary)),
        Text::styled(status.reason, Severity::Warn),
    ]
}

fn member_row(member: &v1::MemberInfo, sites: &ServiceSites) -> Vec<Text> {
    let instance = member.instance.clone().unwrap_or_default();
    let number = |number: Option<u64>| or_dash(&number.map(|number| number.to_string()).unwrap_or_default());
    let mut row = vec![
        cell(&member.name),
        cell(instance.id),
        or_dash(&instance.role),
        state(&instance),
        or_dash(&member.host_name),
    ];
    row.extend(sites.cells(&instance));
    row.extend([
        or_dash(&addresses(&instance)),
        number(member.position),
        number(member.lag),
        cell(notes(member, &instance)),
    ]);
    row
}

fn notes(member: &v1::MemberInfo, instance: &v1::Instance) -> String {
    let archive = member.archive.clone().unwrap_or_default();
    let is_primary = instance.role() == v1::InstanceRole::Primary;
    let notes = [
        Some(note(instance).to_string()),
        member.restart_pending.then(|| "restart pending".to_owned()),
        (member.refusing && is_primary).then(|| "refusing connections".to_owned()),
        (member.linked == Some(false) && is_primary).then(|| "not connected to its source".to_owned()),
        (archive.pending > 1).then(|| format!("{} files to archive", archive.pending)),
        Some(archive.error),
    ];
    let notes: Vec<String> = notes
        .into_iter()
        .flatten()
        .filter(|note| !note.is_empty())
        .collect();
    notes.join("; ")
}

/// The group's lifecycle hook, and its members' role hooks that are taking long.
fn hook_rows(group: &v1::GroupInfo) -> impl Iterator<Item = Vec<Text>> {
    let running = group.members.iter().filter_map(|member| {
        let hook = member.running_hook.as_ref()?;
        Some(vec![
            cell(&hook.name),
            cell(&member.name),
            cell(date(hook.started_wall_ms)),
            cell("-"),
            cell(&hook.output),
        ])
    });
    hook_row(group).into_iter().chain(running)
}

fn hook_row(group: &v1::GroupInfo) -> Option<Vec<Text>> {
    let hook = group.hook.as_ref()?;
    let severity = if hook.failures > 0 {
        Severity::Bad
    } else {
        Severity::Plain
    };
    Some(vec![
        cell(&hook.name),
        cell(member_name(group, hook.instance)),
        cell(date(hook.started_wall_ms)),
        Text::styled(hook.failures, severity),
        cell(hook.output.trim()),
    ])
}

fn change_row(group: &v1::GroupInfo, change: &v1::PrimaryChange) -> Vec<Text> {
    let positions = change.positions.iter();
    let positions: Vec<String> = positions
        .map(|(id, at)| format!("{}={at}", member_name(group, *id)))
        .collect();
    vec![
        cell(date(change.wall_ms)),
        cell(change.term),
        cell(member_name(group, change.from)),
        cell(member_name(group, change.to)),
        cell(change.lag),
        or_dash(&positions.join(" ")),
        cell(&change.reason),
    ]
}
