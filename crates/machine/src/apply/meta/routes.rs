//! Changes to what services may use: their claims of host names and listen addresses, and their namespace's allowances.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::limits;

use super::super::{CommandError, refusal};
use super::Edit;
use crate::outcome::{CommandResult, Empty, Refusal, RefusalKind};
use crate::record::key::Kind;
use crate::record::meta::{self as records, AllowHostNames, ClaimRoutes, Namespace, SetAllowances};

impl Edit<'_, '_> {
    pub(super) fn claim_routes(&mut self, request: &ClaimRoutes) -> Result<CommandResult, CommandError> {
        let all = records::namespaces(&self.context.overlay)?;
        let service = all.iter().find(|service| service.id == request.space);
        let missing = || refusal(RefusalKind::NotFound, "the service does not exist");
        let service = service.ok_or_else(missing)?;
        let next = Namespace {
            routes: records::grant_routes(&all, service, &request.wanted),
            ..service.clone()
        };
        self.replace_namespace(service, &next)?;
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn allow_host_names(
        &mut self,
        request: &AllowHostNames,
    ) -> Result<CommandResult, CommandError> {
        let is_valid = |pattern: &String| {
            pattern == "*" || records::is_host_name(pattern.strip_prefix("*.").unwrap_or(pattern))
        };
        if request.patterns.len() > limits::ALLOWED_HOST_NAMES || !request.patterns.iter().all(is_valid) {
            let text = format!(
                "expected at most {} patterns, each a lower-case host name, `*.DOMAIN` or `*`",
                limits::ALLOWED_HOST_NAMES
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let name = &request.namespace;
        let all = records::namespaces(&self.context.overlay)?;
        let stored = find_namespace(&all, name)?;
        let namespace = Namespace {
            allowed_host_names: request.patterns.clone(),
            ..stored.clone()
        };
        self.replace_namespace(stored, &namespace)?;
        for service in &all {
            if records::service_of(&service.name).is_some_and(|(parent, _)| parent == name) {
                let mut next = service.clone();
                if let Some(routes) = &mut next.routes {
                    routes.host_names.retain(|held| namespace.allows_host_name(held));
                }
                self.replace_namespace(service, &next)?;
            }
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn set_allowances(&mut self, request: &SetAllowances) -> Result<CommandResult, CommandError> {
        let is_valid = |pattern: &String| {
            (1..=limits::SERVICE_TEXT_BYTES).contains(&pattern.len())
                && !pattern.strip_suffix('*').unwrap_or(pattern).contains('*')
                && pattern.chars().all(|c| c.is_ascii_graphic())
        };
        let mut lists = request.allowances.lists().into_iter();
        if lists.any(|list| list.len() > limits::ALLOWANCES || !list.iter().all(is_valid)) {
            let text = format!(
                "expected at most {} patterns of each kind, each a name, or a prefix followed by `*`",
                limits::ALLOWANCES
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let all = records::namespaces(&self.context.overlay)?;
        let stored = find_namespace(&all, &request.namespace)?;
        let namespace = Namespace {
            allowances: Some(request.allowances.clone()),
            ..stored.clone()
        };
        self.replace_namespace(stored, &namespace)?;
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn replace_namespace(
        &mut self,
        stored: &Namespace,
        next: &Namespace,
    ) -> Result<(), CommandError> {
        if next != stored {
            self.put(Kind::NamespaceEntry, u64::from(next.id), next)?;
            self.changed();
        }
        Ok(())
    }
}

/// Finds a namespace, but not a service's key space.
pub(super) fn find_namespace<'a>(all: &'a [Namespace], name: &str) -> Result<&'a Namespace, Refusal> {
    let found = all
        .iter()
        .find(|stored| stored.name == name && records::service_of(name).is_none());
    found.ok_or_else(|| refusal(RefusalKind::NotFound, format!("namespace {name} does not exist")))
}
