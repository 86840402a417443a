//! Tests of version gating and priority of commands.

use super::*;
use crate::outcome::Empty;
use crate::record::meta::{DeleteNamespace, MetaCommand, Namespace};
use crate::record::snapshot;
use crate::service::command::Restart;
use crate::service::{Change as ServiceChange, ServiceCommand};

fn of(body: Body) -> Command {
    Command {
        body: Some(body),
        ..Command::default()
    }
}

fn meta(change: Change) -> Command {
    of(Body::Meta(MetaCommand { change: Some(change) }))
}

fn service(change: Option<ServiceChange>) -> Command {
    of(Body::Service(Box::new(ServiceCommand {
        change,
        ..ServiceCommand::default()
    })))
}

#[test]
fn commands_are_gated_by_cluster_version() {
    let snapshots = |change| meta(Change::Snapshots(snapshot::Command { change: Some(change) }));
    for (command, since) in [
        (of(Body::Tick(Tick::default())), 1),
        (meta(Change::PutNamespace(Namespace::default())), 1),
        (snapshots(snapshot::Change::Begin(Default::default())), 2),
        (of(Body::Restore(Restore::default())), 3),
        (snapshots(snapshot::Change::SetLimits(Default::default())), 4),
        (meta(Change::DeleteNamespace(DeleteNamespace::default())), 4),
        (of(Body::NamespaceDelete(Empty {})), 4),
        (service(None), 5),
    ] {
        assert_eq!(
            command.min_cluster_version(),
            ClusterVersion(since),
            "{command:?}"
        );
    }
}

#[test]
fn commands_from_a_newer_build_are_unknown() {
    let begin = Restore {
        step: Some(RestoreStep::Begin(RestoreBegin::default())),
        ..Restore::default()
    };
    let restart = ServiceChange::Restart(Restart::default());
    for (command, is_known) in [
        (Command::default(), false),
        (of(Body::Tick(Tick::default())), true),
        (of(Body::Meta(MetaCommand::default())), false),
        (meta(Change::PutNamespace(Namespace::default())), true),
        (of(Body::Restore(Restore::default())), false),
        (of(Body::Restore(begin)), true),
        (service(None), false),
        (service(Some(restart)), true),
    ] {
        assert_eq!(command.is_known(), is_known, "{command:?}");
    }
}

#[test]
fn ticks_and_keep_alives_are_urgent() {
    for (body, is_urgent) in [
        (Body::Tick(Tick::default()), true),
        (Body::LeaseKeepAlive(LeaseId::default()), true),
        (Body::LeaseRenew(LeaseIds::default()), true),
        (Body::LeaseRevoke(LeaseId::default()), false),
        (Body::Put(PutRequest::default()), false),
    ] {
        assert_eq!(of(body.clone()).is_urgent(), is_urgent, "{body:?}");
    }
}
