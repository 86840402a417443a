//! The evaluator: what one caller may do under one revision of the policy. Every path decides through it.

use std::sync::Arc;

use holdfast_tls::Home;
use machine::record::meta::service_of;
use node::KeySpace;

use crate::denial::Denial;
use crate::permission::{Permission, Resource, Verb};
use crate::policy::{KeyAccess, Policy};
use crate::principal::{Principal, PrincipalKind};

/// What a call needs before its handler runs, or at some point during it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requirement {
    /// Some role, whichever.
    AnyRole,
    /// A permission.
    Permission(Permission),
    /// The right to act as the agent of the host with this name.
    Host(String),
    /// This permission, or that of being some host's agent. The handler then checks the host.
    PermissionOrAgent(Permission),
    /// Being an etcd user of the call's namespace, or having access to its keys.
    EtcdUser,
    /// Having a certificate that was issued for the call's namespace, or etcd's root role.
    EtcdOwner,
    /// What etcd reserves for its root role.
    EtcdRoot,
}

/// What one caller may do under one revision of the policy.
#[derive(Debug)]
pub struct Grants {
    /// The policy.
    pub policy: Arc<Policy>,
    /// Whether the permissions of `holdfast.v1` are enforced.
    pub enforced: bool,
    /// Whether the call is subject to access control at all: it is enforced, or the call's namespace has etcd's
    /// authentication turned on.
    pub is_restricted: bool,
    /// The caller, or the reason that its credential is not accepted.
    pub principal: Result<Principal, Denial>,
    /// What it may do in the namespace of an etcd call. Other calls have no access to keys.
    pub keys: KeyAccess,
    /// The name of the key space of an etcd call.
    space: Option<Arc<str>>,
    is_etcd_user: bool,
    /// Whether the caller's certificate was issued for that key space.
    is_at_home: bool,
}

impl Grants {
    /// Evaluates a caller. `space` is the key space of an etcd call.
    pub fn new(
        policy: Arc<Policy>,
        required: bool,
        principal: Result<Principal, Denial>,
        space: Option<&KeySpace>,
    ) -> Grants {
        let enforced = required || policy.enabled;
        let etcd = space.map(|space| policy.etcd(space.id.0));
        let etcd = etcd.filter(|etcd| etcd.settings.enabled);
        let is_restricted = enforced || etcd.is_some();
        let caller = principal.as_ref().ok().zip(space);
        let user = caller.and_then(|(principal, space)| match principal.kind {
            PrincipalKind::Certificate | PrincipalKind::Controller => etcd?.access(principal.name()),
            PrincipalKind::EtcdUser(namespace) if namespace == space.id.0 => etcd?.access(principal.name()),
            PrincipalKind::EtcdUser(_) | PrincipalKind::Token | PrincipalKind::Anonymous => None,
        });
        let by_role = match caller {
            Some((principal, space)) if enforced || principal.kind == PrincipalKind::Controller => {
                role_access(&policy, principal, &space.name)
            }
            _ => {
                let is_open = space.is_some() && !is_restricted;
                KeyAccess::whole(is_open, is_open, is_open)
            }
        };
        let is_at_home = caller.is_some_and(|(principal, space)| {
            Home::among(&principal.groups).is_some_and(|home| home.is(&space.name, space.id.0))
        });
        let whole = if is_at_home {
            KeyAccess::whole(true, true, by_role.is_root)
        } else {
            by_role
        };
        Grants {
            keys: user.into_iter().fold(whole, KeyAccess::with_user),
            is_at_home,
            is_etcd_user: user.is_some(),
            space: space.map(|space| space.name.clone()),
            enforced,
            is_restricted,
            principal,
            policy,
        }
    }

    /// Whether the caller has the certificate of a controller.
    pub(crate) fn is_controller(&self) -> bool {
        self.principal
            .as_ref()
            .is_ok_and(|principal| principal.kind == PrincipalKind::Controller)
    }

    /// Whether the caller has the certificate of the call's namespace, and is not that namespace's root.
    pub fn is_tenant(&self) -> bool {
        self.is_at_home && !self.keys.is_root
    }

    /// Whether the caller has a client certificate with which it may change the policy.
    pub(crate) fn is_certified_administrator(&self) -> bool {
        let permission = Permission::everywhere(Verb::Write, Resource::Access);
        self.principal.as_ref().is_ok_and(|principal| {
            principal.kind == PrincipalKind::Certificate && self.policy.allows(principal, &permission)
        })
    }

    /// Checks a requirement.
    pub fn check(&self, requirement: &Requirement) -> Result<(), Denial> {
        let applies = match requirement {
            Requirement::EtcdUser | Requirement::EtcdOwner | Requirement::EtcdRoot => self.is_restricted,
            _ => self.enforced,
        };
        if !applies {
            return Ok(());
        }
        let principal = self.principal.as_ref().map_err(Denial::clone)?;
        let allows = |permission: &Permission| self.policy.allows(principal, permission);
        let on_hosts = |verb| Permission::everywhere(verb, Resource::Hosts);
        let keys = &self.keys;
        let missing = match requirement {
            Requirement::AnyRole if principal.kind == PrincipalKind::Controller => return Ok(()),
            Requirement::AnyRole if self.policy.bindings_of(principal).next().is_some() => return Ok(()),
            Requirement::AnyRole => "a role".to_owned(),
            Requirement::Permission(permission) | Requirement::PermissionOrAgent(permission) => {
                let for_agents = matches!(requirement, Requirement::PermissionOrAgent(_));
                if allows(permission) || (for_agents && allows(&on_hosts(Verb::Attach))) {
                    return Ok(());
                }
                permission.to_string()
            }
            Requirement::Host(host) => {
                let verb = if principal.name() == host {
                    Verb::Attach
                } else {
                    Verb::Write
                };
                match verb {
                    _ if allows(&on_hosts(verb)) => return Ok(()),
                    Verb::Attach => on_hosts(verb).to_string(),
                    _ => format!(
                        "{}, which it needs to act as the agent of host {host:.128}",
                        on_hosts(verb)
                    ),
                }
            }
            Requirement::EtcdUser if self.is_etcd_user || keys.is_root => return Ok(()),
            Requirement::EtcdUser if !keys.read.is_empty() || !keys.write.is_empty() => return Ok(()),
            Requirement::EtcdUser => self.in_space(Verb::Read, Resource::Keys),
            Requirement::EtcdOwner if self.is_at_home => return Ok(()),
            Requirement::EtcdOwner | Requirement::EtcdRoot if keys.is_root => return Ok(()),
            Requirement::EtcdOwner | Requirement::EtcdRoot => self.in_space(Verb::Write, Resource::EtcdUsers),
        };
        Err(self.lacks(missing))
    }

    /// Checks that the caller may read, or with [`Verb::Write`] write, the keys of a request's range.
    pub fn check_keys(&self, verb: Verb, key: &[u8], range_end: &[u8]) -> Result<(), Denial> {
        let granted = match verb {
            Verb::Read => &self.keys.read,
            _ => &self.keys.write,
        };
        if granted.contains(key, range_end) {
            return Ok(());
        }
        let show = |key: &[u8]| key[..key.len().min(128)].escape_ascii().to_string();
        let range = match range_end {
            [] => format!("\"{}\"", show(key)),
            end => format!("[\"{}\", \"{}\")", show(key), show(end)),
        };
        Err(self.lacks(format!("{} for {range}", self.in_space(verb, Resource::Keys))))
    }

    /// The caller's name as an etcd user of the call's namespace, if it is one.
    pub fn etcd_user(&self) -> Option<&str> {
        self.principal
            .as_ref()
            .ok()
            .filter(|_| self.is_etcd_user)
            .map(Principal::name)
    }

    /// The denial for a caller that lacks something.
    pub fn lacks(&self, missing: String) -> Denial {
        match &self.principal {
            Ok(principal) if principal.kind == PrincipalKind::Anonymous => Denial::Anonymous(missing),
            Ok(principal) => Denial::Missing {
                principal: principal.subject.to_string(),
                missing,
            },
            Err(denial) => denial.clone(),
        }
    }

    fn in_space(&self, verb: Verb, resource: Resource) -> String {
        let space = self.space.as_deref().unwrap_or_default();
        match service_of(space) {
            Some((namespace, name)) if verb == Verb::Read => {
                Permission::on(verb, Resource::Services, namespace, name)
            }
            Some((namespace, name)) => Permission::on(Verb::Apply, Resource::Services, namespace, name),
            None if verb == Verb::Read && is_journal(space) => {
                return format!("`read keys` and `write keys` in the request journal {space:.128}");
            }
            None => Permission::within(verb, resource, space),
        }
        .to_string()
    }
}

/// Whether a namespace has the name of a request journal. That holds the credentials and responses of a service's users, so
/// only those who may write it can read it.
fn is_journal(space: &str) -> bool {
    let parsed = || {
        let (length, names) = space.strip_prefix("requests.")?.split_once('.')?;
        let (namespace, service) = names.split_at_checked(length.parse().ok()?)?;
        Some(types::id::journal_namespace(
            namespace,
            service.strip_prefix('.')?,
        ))
    };
    parsed().is_some_and(|name| name == space)
}

/// The access that roles give to a key space. That of a service follows the permissions on the service.
fn role_access(policy: &Policy, principal: &Principal, space: &str) -> KeyAccess {
    match service_of(space) {
        Some((namespace, name)) => {
            let may = |verb| {
                policy.allows(
                    principal,
                    &Permission::on(verb, Resource::Services, namespace, name),
                )
            };
            KeyAccess::whole(may(Verb::Read), may(Verb::Apply), false)
        }
        None => {
            let mut permission = Permission::within(Verb::Read, Resource::Keys, space);
            let mut may = |verb, resource| {
                permission.verb = verb;
                permission.resource = resource;
                policy.allows(principal, &permission)
            };
            let may_write = may(Verb::Write, Resource::Keys);
            KeyAccess::whole(
                may(Verb::Read, Resource::Keys) && (may_write || !is_journal(space)),
                may_write,
                may(Verb::Write, Resource::EtcdUsers),
            )
        }
    }
}

#[cfg(test)]
mod tests;
