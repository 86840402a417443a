//! Describes the order in which the groups of each component carry out a combined edit.

use service_machine::Spec;

use crate::operation::{GroupView, Operation};

/// One sentence for each component with roles in which more than one operation is due, or whose restart interrupts its writes.
/// `restarts` asks for a restart too.
pub fn order(old: &Spec, new: &Spec, restarts: bool) -> Vec<String> {
    let sentence = |name: &str| {
        let (old, new) = (old.part(name)?, new.part(name)?);
        let operations = view(old, new, restarts)?.operations().collect::<Vec<_>>();
        let words: Vec<String> = operations.iter().map(|next| describe(*next, old, new)).collect();
        let is_restart = |next: &Operation| matches!(next, Operation::Roll | Operation::RestartForOption);
        let has_spare = new.scaling.min > new.roles.as_ref()?.acks + 1;
        let interrupts = operations.iter().any(is_restart) && !has_spare;
        let remark = if interrupts {
            "; no member is spare, so writes wait during a restart"
        } else {
            ""
        };
        (words.len() > 1 || interrupts).then(|| format!("{name}: {}{remark}", words.join(", then ")))
    };
    let names = new.components.iter().map(|component| component.name.as_str());
    names.filter_map(sentence).collect()
}

fn view(old: &Spec, new: &Spec, restarts: bool) -> Option<GroupView> {
    let has_stale = restarts || new.restarts_any(old);
    Some(GroupView {
        acks: old.roles.as_ref()?.acks,
        desired_acks: new.roles.as_ref()?.acks,
        has_too_few: new.scaling.min > old.scaling.min,
        has_too_many: new.scaling.min < old.scaling.min,
        has_stale,
        has_pending_option: !has_stale && new.files != old.files,
        upgrades: old.data_version != 0 && new.data_version > old.data_version,
        ..GroupView::default()
    })
}

fn describe(operation: Operation, old: &Spec, new: &Spec) -> String {
    let acks = new.roles.as_ref().map_or(0, |roles| roles.acks);
    let (from, to) = (old.scaling.min, new.scaling.min);
    match operation {
        Operation::Retire => "hand off the data".to_owned(),
        Operation::Pause => "stop".to_owned(),
        Operation::LowerAcks => format!("lower acks to {acks}"),
        Operation::Grow => format!("grow from {from} to {to}"),
        Operation::RaiseAcks => format!("raise acks to {acks}"),
        Operation::Shrink => format!("shrink from {from} to {to}"),
        Operation::Roll if to == 1 => "restart the only member".to_owned(),
        Operation::Roll => "restart each member, the primary last".to_owned(),
        Operation::RestartForOption => "restart for the options that need it".to_owned(),
        Operation::Upgrade => format!("upgrade the data to version {}", new.data_version),
        Operation::Move => "move".to_owned(),
    }
}
