//! The rule of each gRPC method: what it requires, and whether it is audited. A test in crate `server` fails if a
//! method is served without one.
//!
//! A rule decodes the request with the same generated type as the handler, so both see the same fields.

mod applications;
mod cluster;
mod entities;
mod etcd;
mod native;
mod sites;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::grants::Requirement;
use crate::permission::{Permission, Resource, Verb};

/// What one request requires, and how the audit log describes it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Demand {
    pub(crate) requirements: Vec<Requirement>,
    pub(crate) namespace: String,
    pub(crate) target: String,
    /// Whether it changes nothing or is one step of a larger change, although its method is a change.
    pub(crate) is_unaudited: bool,
}

impl Demand {
    /// A demand that only describes its target.
    fn about(target: String) -> Demand {
        Demand {
            target,
            ..Demand::default()
        }
    }

    fn needs(permission: Permission, target: String) -> Demand {
        Demand {
            namespace: permission.namespace.clone().unwrap_or_default(),
            requirements: vec![Requirement::Permission(permission)],
            ..Demand::about(target)
        }
    }

    fn unaudited_if(self, is_unaudited: bool) -> Demand {
        Demand { is_unaudited, ..self }
    }
}

/// Derives the demand from a request's first message, which is `None` if it could not be read.
type Describe = Box<dyn Fn(Option<Bytes>) -> Demand + Send + Sync>;

/// How the gate treats one method.
#[derive(Default)]
pub(crate) struct Rule {
    pub(crate) service: &'static str,
    pub(crate) method: &'static str,
    /// Whether it is served to anyone, without evaluating the caller.
    pub(crate) is_public: bool,
    /// Whether it belongs to the etcd API, and so addresses a key space and fails with etcd's errors.
    pub(crate) is_etcd: bool,
    /// What every request requires.
    pub(crate) requirement: Option<Requirement>,
    pub(crate) describe: Option<Describe>,
    /// Whether it is audited: an administrative change, or an export of data.
    pub(crate) is_change: bool,
    /// Whether the change is committed once its stream opens, and continues if the caller stops following it.
    pub(crate) is_committed_on_open: bool,
    /// Whether it streams or blocks, and so must end when it loses a permission.
    pub(crate) is_long_lived: bool,
    /// Whether a long-lived method of the etcd API writes no keys, and so may lose the permission to.
    pub(crate) is_read_only: bool,
    /// Whether its handler checks the caller once it has the request, so that the gate need not do so again.
    pub(crate) is_checked_by_handler: bool,
    pub(crate) is_rate_limited: bool,
    /// Whether a node serves it before it has received the cluster map.
    pub(crate) is_diagnostic: bool,
    /// Whether a node that cannot confirm its policy serves it to the client certificate of a last known administrator.
    pub(crate) shows_health: bool,
}

impl Rule {
    /// A method that anyone may call. Its handler evaluates the caller.
    fn open(method: &'static str) -> Rule {
        Rule {
            method,
            ..Rule::default()
        }
    }

    /// A method that is served without evaluating the caller.
    fn public(method: &'static str) -> Rule {
        Rule {
            is_public: true,
            ..Rule::open(method)
        }
    }

    fn requiring(method: &'static str, requirement: Requirement) -> Rule {
        Rule {
            requirement: Some(requirement),
            ..Rule::open(method)
        }
    }

    /// A method that needs a cluster-wide permission.
    fn global(method: &'static str, verb: Verb, resource: Resource) -> Rule {
        Rule::requiring(
            method,
            Requirement::Permission(Permission::everywhere(verb, resource)),
        )
    }

    /// A method whose requirements depend on the request. Only an administrator gets past the gate with a request
    /// that cannot be decoded, and the handler then rejects it.
    fn by_request<M: prost::Message + Default + 'static>(
        method: &'static str,
        describe: impl Fn(M) -> Demand + Send + Sync + 'static,
    ) -> Rule {
        let malformed = || {
            let permission = Permission::everywhere(Verb::Write, Resource::Access);
            Demand::needs(permission, "a malformed or oversized request".to_owned())
        };
        let describe = move |message: Option<Bytes>| {
            message
                .and_then(|message| M::decode(message).ok())
                .map_or_else(malformed, &describe)
        };
        Rule {
            describe: Some(Box::new(describe)),
            ..Rule::open(method)
        }
    }

    /// Marks a method that reveals only the health of nodes and Raft groups.
    fn showing_health(self) -> Rule {
        Rule {
            shows_health: true,
            ..self
        }
    }

    /// Audits the method, with a description of the request that does not affect its requirements.
    fn audited_as<M: prost::Message + Default + 'static>(self, describe: fn(M) -> Demand) -> Rule {
        let describe = move |message: Option<Bytes>| {
            let request = message.and_then(|message| M::decode(message).ok());
            request.map(describe).unwrap_or_default()
        };
        Rule {
            describe: Some(Box::new(describe)),
            ..self.audited()
        }
    }

    fn audited(self) -> Rule {
        Rule {
            is_change: true,
            ..self
        }
    }

    fn long_lived(self) -> Rule {
        Rule {
            is_long_lived: true,
            ..self
        }
    }

    /// A change that streams its progress.
    fn with_progress(self) -> Rule {
        Rule {
            is_committed_on_open: true,
            ..self.long_lived()
        }
    }

    /// A long-lived method that only reads keys.
    fn observing(self) -> Rule {
        Rule {
            is_read_only: true,
            ..self.long_lived()
        }
    }
}

/// The rules by service and method.
static RULES: LazyLock<BTreeMap<&'static str, Vec<Rule>>> = LazyLock::new(|| {
    let public = Rule::public;
    let infrastructure = [
        ("grpc.health.v1.Health", vec![public("Check"), public("Watch")]),
        (
            "grpc.reflection.v1.ServerReflection",
            vec![public("ServerReflectionInfo")],
        ),
        (
            "grpc.reflection.v1alpha.ServerReflection",
            vec![public("ServerReflectionInfo")],
        ),
    ];
    let services = infrastructure
        .into_iter()
        .chain(etcd::services())
        .chain(native::services());
    let named = services.map(|(service, rules)| {
        let rules = rules.into_iter().map(|rule| Rule { service, ..rule });
        (service, rules.collect())
    });
    named.collect()
});

/// The rule for a path of the form `/service/Method`.
pub(crate) fn find(path: &str) -> Option<&'static Rule> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    RULES.get(service)?.iter().find(|rule| rule.method == method)
}

/// A method that has a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Method {
    /// `/service/Method`.
    pub path: String,
    /// Whether it is served to anyone, without evaluating the caller.
    pub is_public: bool,
    /// Whether it ends when its caller loses a permission.
    pub is_long_lived: bool,
}

/// All methods that have a rule.
pub fn methods() -> impl Iterator<Item = Method> {
    RULES.values().flatten().map(|rule| Method {
        path: format!("/{}/{}", rule.service, rule.method),
        is_public: rule.is_public,
        is_long_lived: rule.is_long_lived,
    })
}
