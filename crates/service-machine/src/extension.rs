//! Connects services to the core of the state machine.

use bytes::Bytes;
use machine::apply::{CommandError, Context};
use machine::command::Properties;
use machine::extension::{Extension, ExtensionCommand};
use machine::invariant::Violations;
use machine::outcome::CommandResult;
use machine::record::Space;
use machine::{Machine, View, ViewError};
use prost::Message;
use types::epoch::CLUSTER_VERSION_OLDEST;

use crate::Spec;
use crate::backup::STREAMS_BACKUPS;
use crate::command::{Change, ServiceCommand};

/// The handler of services' commands, for [`Machine::services`].
pub const EXTENSION: &dyn Extension = &Services;

/// The core with services, but without entities, for tests. Controllers run the machine of crate `state-machine`.
pub const MACHINE: Machine = Machine {
    services: Some(EXTENSION),
    ..Machine::CORE
};

#[derive(Debug)]
struct Services;

impl Extension for Services {
    fn decode(&self, payload: &Bytes) -> Option<Box<dyn ExtensionCommand>> {
        let command = ServiceCommand::decode(payload.clone()).ok()?;
        command.change.as_ref()?;
        Some(Box::new(command))
    }

    fn check(&self, view: &dyn View, space: Space, violations: &mut Violations) -> Result<(), ViewError> {
        crate::invariant::check(view, space, violations)
    }
}

impl ExtensionCommand for ServiceCommand {
    fn properties(&self) -> Properties {
        let any_part = |spec: &Spec, has: fn(&Spec) -> bool| {
            let components = spec.components.iter().map(|component| &component.spec);
            components.chain([spec]).any(has)
        };
        let has_tls = |part: &Spec| !part.launch.tls.is_empty();
        let limits_lag = |part: &Spec| part.roles.as_ref().is_some_and(|roles| roles.max_lag_ms != 0);
        let refuses_volumes = |part: &Spec| part.launch.refuses_volumes();
        let streams = |part: &Spec| part.declines_backups() || part.hooks.values().any(|hook| hook.stream);
        Properties {
            min_cluster_version: match &self.change {
                _ if self.check.is_some() => crate::safety::CHECKS_EVERY_CHANGE,
                Some(Change::Apply(apply)) if apply.spec.components.iter().any(|one| one.fixed_shards) => {
                    crate::safety::CHECKS_EVERY_CHANGE
                }
                Some(Change::Apply(apply))
                    if any_part(&apply.spec, limits_lag) || any_part(&apply.spec, refuses_volumes) =>
                {
                    crate::safety::CHECKS_EVERY_CHANGE
                }
                Some(Change::Apply(apply)) if any_part(&apply.spec, has_tls) => crate::ISSUES_CERTIFICATES,
                Some(Change::Apply(apply)) if any_part(&apply.spec, streams) => STREAMS_BACKUPS,
                Some(Change::StartBackup(start)) if start.is_scheduled => STREAMS_BACKUPS,
                Some(Change::StartRestore(_)) => STREAMS_BACKUPS,
                _ => CLUSTER_VERSION_OLDEST,
            },
            is_urgent: false,
            is_idempotent: self.is_repeatable(),
            // The other commands are small, and the service's owner needs them to keep it running.
            adds_data: matches!(self.change, Some(Change::Apply(_) | Change::Begin(_))),
        }
    }

    fn apply(&self, context: &mut Context<'_>, space: Space) -> Result<CommandResult, CommandError> {
        crate::apply::apply(context, space, self)
    }
}

#[cfg(test)]
mod tests {
    use machine::command::Body;
    use machine::testing::{SPACE, command};
    use machine::{ApplyError, Batch, LogPosition, MemView};

    use super::*;

    #[test]
    fn unknown_and_malformed_commands_stop_the_replica() {
        for body in [
            ServiceCommand::default().into(),
            Body::Service(Bytes::from_static(b"\x0a\x7f")),
        ] {
            let batch = Batch {
                commands: vec![command(SPACE, body)],
                ..Batch::default()
            };
            assert_eq!(MACHINE.properties(&batch.commands[0]), None);
            let applied = MACHINE.apply(&MemView::default(), LogPosition::default(), &batch);
            assert!(matches!(applied, Err(ApplyError::Unsupported(_))), "{applied:?}");
        }
    }
}
