//! Namespace creation, update and deletion. Names are unique and ids are never reused.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::limits;

use super::super::{CommandError, refusal, refusal_with_detail};
use super::Edit;
use super::routes::find_namespace;
use crate::command::NamespaceSettings;
use crate::outcome::{Allocated, CommandResult, Empty, Refusal, RefusalKind};
use crate::record::Space;
use crate::record::key::{self, Kind};
use crate::record::meta::{self as records, DEFAULT_NAMESPACE, DeleteNamespace, Namespace, SetClientPort};
use crate::record::snapshot::{self, PutSchedule};

impl Edit<'_, '_> {
    pub(super) fn put_namespace(&mut self, request: &Namespace) -> Result<CommandResult, CommandError> {
        if request.id == 0 {
            return self.create_namespace(request);
        }
        let existing = records::namespace(&self.context.overlay, request.id)?;
        let missing = || {
            refusal(
                RefusalKind::NotFound,
                format!("there is no namespace {}", request.id),
            )
        };
        let mut namespace = existing.ok_or_else(missing)?;
        if !request.name.is_empty() && request.name != namespace.name {
            return Err(refusal(RefusalKind::Invalid, "a namespace cannot be renamed").into());
        }
        if request.generation != 0 && request.generation != namespace.generation {
            let text = format!(
                "namespace {} is at generation {}",
                namespace.name, namespace.generation
            );
            return Err(refusal_with_detail(RefusalKind::Stale, text, namespace.generation as i64).into());
        }
        check_settings(request.settings.as_ref())?;
        if namespace.settings != request.settings {
            namespace.settings = request.settings;
            namespace.generation += 1;
            self.put(Kind::NamespaceEntry, u64::from(namespace.id), &namespace)?;
            self.changed();
        }
        Ok(CommandResult::Allocated(Allocated {
            id: u64::from(namespace.id),
            generation: namespace.generation,
        }))
    }

    fn create_namespace(&mut self, request: &Namespace) -> Result<CommandResult, CommandError> {
        let name = &request.name;
        let (namespace, service) = records::service_of(name).unzip();
        for part in [namespace.unwrap_or(name)].into_iter().chain(service) {
            if let Some(error) = records::name_error(part) {
                return Err(refusal(RefusalKind::Invalid, error).into());
            }
        }
        check_settings(request.settings.as_ref())?;
        // The records are keyed by id. An index of names would be a new record, and so a new cluster version.
        let mut count = 0;
        let mut has_parent = false;
        let mut existing = None;
        records::visit_namespaces(&self.context.overlay, |other| {
            count += 1;
            has_parent |= namespace == Some(other.name.as_str());
            if other.name == *name {
                existing.get_or_insert(other.id);
            }
        })?;
        if let Some(parent) = namespace
            && !has_parent
        {
            let text = format!("namespace {parent} does not exist");
            return Err(refusal(RefusalKind::NotFound, text).into());
        }
        if let Some(id) = existing {
            let text = format!("namespace {name} exists");
            return Err(refusal_with_detail(RefusalKind::AlreadyExists, text, i64::from(id)).into());
        }
        if count >= limits::NAMESPACES {
            let text = format!("the cluster has {} namespaces, the limit", limits::NAMESPACES);
            return Err(refusal(RefusalKind::LimitReached, text).into());
        }
        let id = self.cluster.next_namespace;
        self.cluster.next_namespace += 1;
        let namespace = Namespace {
            id,
            generation: 1,
            routes: None,
            ..request.clone()
        };
        self.put(Kind::NamespaceEntry, u64::from(id), &namespace)?;
        self.changed();
        Ok(CommandResult::Allocated(Allocated {
            id: u64::from(id),
            generation: 1,
        }))
    }

    /// The caller checks the nodes' addresses. This decides between concurrent requests for one port.
    pub(super) fn set_client_port(&mut self, request: &SetClientPort) -> Result<CommandResult, CommandError> {
        let all = records::namespaces(&self.context.overlay)?;
        let stored = find_namespace(&all, &request.namespace)?;
        let has_port = |other: &&Namespace| other.id != stored.id && other.client_port == request.port;
        if request.port != 0
            && let Some(other) = all.iter().find(has_port)
        {
            let text = format!("namespace {} already uses port {}", other.name, request.port);
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let namespace = Namespace {
            client_port: request.port,
            ..stored.clone()
        };
        self.replace_namespace(stored, &namespace)?;
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn delete_namespace(
        &mut self,
        request: &DeleteNamespace,
    ) -> Result<CommandResult, CommandError> {
        let name = &request.name;
        if name == DEFAULT_NAMESPACE {
            let text =
                "namespace default stays: it is that of clients that name none. Delete its keys instead";
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let namespaces = records::namespaces(&self.context.overlay)?;
        let is_child = |existing: &&Namespace| {
            records::service_of(&existing.name).is_some_and(|(parent, _)| parent == name)
        };
        if let Some(service) = namespaces.iter().find(is_child) {
            let text = format!("namespace {name} has services: delete {} first", service.name);
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        let Some(existing) = namespaces.into_iter().find(|existing| existing.name == *name) else {
            let text = format!("namespace {name} does not exist");
            return Err(refusal(RefusalKind::NotFound, text).into());
        };
        // Remove the schedule first, because `PutSchedule` requires the namespace to exist.
        let remove_schedule = snapshot::Change::PutSchedule(PutSchedule {
            namespace: existing.id,
            ..PutSchedule::default()
        });
        self.snapshots(&snapshot::Command {
            change: Some(remove_schedule),
        })?;
        let id = u64::from(existing.id);
        let entry = key::number(Space::PARTITION, Kind::NamespaceEntry, id);
        self.context.overlay.remove(entry)?;
        super::remove_auth_entries(self.context, |id| id == existing.id)?;
        self.cluster.alarms.retain(|alarm| alarm.namespace != existing.id);
        self.changed();
        Ok(CommandResult::Allocated(Allocated {
            id,
            generation: existing.generation,
        }))
    }
}

fn check_settings(settings: Option<&NamespaceSettings>) -> Result<(), Refusal> {
    if settings.is_some_and(|settings| settings.retain_revisions < 0) {
        return Err(refusal(RefusalKind::Invalid, "retain_revisions is negative"));
    }
    Ok(())
}
