//! Permissions: a verb on a kind of resource, in a namespace and for a name.

use std::fmt;

use machine::record::meta::DEFAULT_NAMESPACE;

macro_rules! named_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl $name {
            /// The names of all values.
            pub const NAMES: &[&str] = &[$($text),*];

            /// The name in roles and messages.
            pub fn name(self) -> &'static str {
                Self::NAMES[self as usize]
            }

            /// The value with a name.
            pub fn parse(name: &str) -> Option<$name> {
                match name {
                    $($text => Some($name::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

named_enum! {
    /// What a request does.
    Verb {
        /// Gets, lists or watches.
        Read = "read",
        /// Creates or changes.
        Write = "write",
        /// Applies a service's specification, which runs code on hosts.
        Apply = "apply",
        /// Scales, restarts, rolls back, drains or switches over.
        Operate = "operate",
        /// Deletes.
        Delete = "delete",
        /// Refers to a secret in a specification.
        Use = "use",
        /// Reports a service's load.
        Report = "report",
        /// Connects as the agent of the host that has the caller's name, or as a member of an entity application.
        Attach = "attach",
        /// Reads the data in a backup or a snapshot.
        Restore = "restore",
        /// Runs a command in a service's instance.
        Exec = "exec",
    }
}

named_enum! {
    /// A kind of resource.
    Resource {
        /// The key-values, leases and locks of the etcd API.
        Keys = "keys",
        /// A namespace's etcd users and roles, and the calls that etcd reserves for its root role.
        EtcdUsers = "etcd-users",
        /// Services, with their instances, volumes, operations and endpoints.
        Services = "services",
        /// The output of a service's instances.
        Logs = "logs",
        /// The jobs of a service.
        Jobs = "jobs",
        /// The entities of a service. `write` calls them.
        Entities = "entities",
        /// The backups of a service.
        Backups = "backups",
        /// Cluster policies of the guard, and the reset and the overrides of a service's guard.
        Guard = "guard",
        /// The certificate and private key for a service's host names.
        Certificates = "certificates",
        /// Secrets.
        Secrets = "secrets",
        /// The existence, quota, retention and rate limit of a namespace.
        Namespaces = "namespaces",
        /// Nodes and partitions.
        Cluster = "cluster",
        /// Hosts and sites.
        Hosts = "hosts",
        /// Snapshot jobs, sets and schedules.
        Snapshots = "snapshots",
        /// Roles, bindings, tokens and revocations.
        Access = "access",
        /// The audit log.
        Audit = "audit",
    }
}

impl Resource {
    /// Whether resources of this kind belong to a namespace.
    pub fn is_namespaced(self) -> bool {
        self <= Resource::Namespaces
    }

    /// Whether rules can select resources of this kind by name.
    pub fn is_named(self) -> bool {
        (Resource::Services..=Resource::Secrets).contains(&self)
    }
}

/// What a request needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Permission {
    pub(crate) verb: Verb,
    pub(crate) resource: Resource,
    /// `None` for a cluster-wide resource, or for all namespaces.
    pub(crate) namespace: Option<String>,
    /// `None` for all names.
    pub(crate) name: Option<String>,
}

impl Permission {
    /// A permission on a cluster-wide resource, or in all namespaces.
    pub fn everywhere(verb: Verb, resource: Resource) -> Permission {
        Permission {
            verb,
            resource,
            namespace: None,
            name: None,
        }
    }

    /// A permission on all resources of a kind in a namespace. An empty `namespace` is the default one.
    pub fn within(verb: Verb, resource: Resource, namespace: &str) -> Permission {
        Permission {
            namespace: Some(namespace_or_default(namespace).to_owned()),
            ..Permission::everywhere(verb, resource)
        }
    }

    /// A permission on one service or secret.
    pub fn on(verb: Verb, resource: Resource, namespace: &str, name: &str) -> Permission {
        Permission {
            name: Some(name.to_owned()),
            ..Permission::within(verb, resource, namespace)
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{} {}`", self.verb.name(), self.resource.name())?;
        if let Some(name) = &self.name {
            write!(f, " on {name:.128}")?;
        }
        match &self.namespace {
            Some(namespace) => write!(f, " in namespace {namespace:.128}"),
            None if self.resource.is_namespaced() => write!(f, " in all namespaces"),
            None => Ok(()),
        }
    }
}

/// Returns the namespace of a request, in which empty means the default namespace.
pub fn namespace_or_default(namespace: &str) -> &str {
    match namespace {
        "" => DEFAULT_NAMESPACE,
        named => named,
    }
}

/// Whether `text` matches a pattern in which `*` stands for any text. `None` stands for every text.
pub(crate) fn matches(pattern: &str, text: Option<&str>) -> bool {
    let Some(text) = text else { return pattern == "*" };
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text
        .strip_prefix(prefix)
        .and_then(|text| text.strip_suffix(suffix));
    let find_parts = |inner| {
        let mut parts = middle.split('*');
        parts.try_fold(inner, |unread: &str, part| Some(unread.split_once(part)?.1))
    };
    inner.and_then(find_parts).is_some()
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn star_matches_any_text_and_nothing_else_is_special() {
        for (pattern, text, expected) in [
            ("web", "web", true),
            ("web", "web2", false),
            ("team-*", "team-", true),
            ("team-*", "my-team-a", false),
            ("*-prod", "a-prod", true),
            ("a*a", "a", false),
            ("a*b*c", "a-c-b-c", true),
            ("a*b*c*d", "a-c-b-d", false),
            ("w.b", "web", false),
            ("web", "*", false),
        ] {
            assert_eq!(matches(pattern, Some(text)), expected, "{pattern} {text}");
        }
        assert!(matches("*", None) && !matches("team-*", None));
    }
}
