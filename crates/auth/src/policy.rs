//! The access control entries at one revision, indexed for evaluation.

mod builtin;
mod etcd;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use holdfast_tls::Revocations;
use machine::record::auth::Entry;
use prost::{DecodeError, Message};

pub use self::builtin::{ADMINS_GROUP, AGENTS_GROUP, LOAD_BALANCERS_GROUP};
pub(crate) use self::builtin::{builtin_bindings, builtin_roles};
pub use self::etcd::{EtcdPolicy, KeyAccess, ROOT};
use crate::permission::{Permission, Resource, Verb, matches};
use crate::principal::{ANONYMOUS, Principal, PrincipalKind};
use crate::records::{
    Binding, Class, JoinToken, RateLimit, Revocation, Role, Rule, Secret, SigningKey, Token,
};

/// The access control entries at one revision, together with the built-in roles and bindings.
#[derive(Debug, Default)]
pub struct Policy {
    /// The revision of the entries.
    pub revision: u64,
    /// Whether authorization is turned on for the cluster.
    pub enabled: bool,
    pub(crate) roles: BTreeMap<String, Role>,
    /// By subject.
    pub(crate) bindings: BTreeMap<String, Vec<Binding>>,
    /// By id.
    pub(crate) tokens: BTreeMap<String, Token>,
    pub(crate) revoked: BTreeSet<String>,
    /// The same, indexed.
    pub(crate) revocations: Revocations,
    /// Those that the peer port enforces.
    pub(crate) peer_revocations: Revocations,
    /// By id.
    pub(crate) join_tokens: BTreeMap<String, JoinToken>,
    /// By namespace id.
    pub rate_limits: BTreeMap<u32, RateLimit>,
    etcd: BTreeMap<u32, EtcdPolicy>,
    /// The keys that verify the tokens of etcd users, by id.
    pub signing_keys: BTreeMap<String, SigningKey>,
    /// By namespace id and name.
    pub secrets: BTreeMap<(u32, String), Secret>,
}

impl Policy {
    /// Indexes the entries of a revision.
    pub fn new(revision: u64, entries: impl IntoIterator<Item = Entry>) -> Result<Policy, DecodeError> {
        let mut policy = Policy {
            revision,
            roles: builtin_roles(),
            ..Policy::default()
        };
        builtin_bindings().for_each(|binding| policy.add_binding(binding));
        entries.into_iter().try_for_each(|entry| policy.add(entry))?;
        policy.etcd.values_mut().for_each(EtcdPolicy::index);
        Ok(policy)
    }

    fn add(&mut self, Entry { key, value }: Entry) -> Result<(), DecodeError> {
        let namespace = key.namespace;
        let name = key.name;
        match Class::try_from(key.class as i32) {
            Ok(Class::Enabled) => self.enabled = true,
            Ok(Class::Role) => drop(self.roles.insert(name, Role::decode(value)?)),
            Ok(Class::Binding) => self.add_binding(Binding::decode(value)?),
            Ok(Class::Token) => drop(self.tokens.insert(name, Token::decode(value)?)),
            Ok(Class::JoinToken) => drop(self.join_tokens.insert(name, JoinToken::decode(value)?)),
            Ok(Class::Revocation) => {
                if Revocation::decode(value)?.covers_peers {
                    self.peer_revocations.add(&name);
                }
                self.revocations.add(&name);
                self.revoked.insert(name);
            }
            Ok(Class::RateLimit) => drop(self.rate_limits.insert(namespace, RateLimit::decode(value)?)),
            Ok(class @ (Class::EtcdSettings | Class::EtcdUser | Class::EtcdRole)) => {
                self.etcd.entry(namespace).or_default().add(class, name, value)?;
            }
            Ok(Class::SigningKey) => drop(self.signing_keys.insert(name, SigningKey::decode(value)?)),
            Ok(Class::Secret) => drop(self.secrets.insert((namespace, name), Secret::decode(value)?)),
            Ok(Class::SecretValue) | Err(_) => {}
        }
        Ok(())
    }

    fn add_binding(&mut self, binding: Binding) {
        self.bindings
            .entry(binding.subject.clone())
            .or_default()
            .push(binding);
    }

    /// The etcd users and roles of a namespace.
    pub fn etcd(&self, namespace: u32) -> &EtcdPolicy {
        static EMPTY: LazyLock<EtcdPolicy> = LazyLock::new(EtcdPolicy::default);
        self.etcd.get(&namespace).unwrap_or(&EMPTY)
    }

    /// Whether any namespace has etcd's authentication turned on.
    pub(crate) fn has_etcd_auth(&self) -> bool {
        self.etcd.values().any(|etcd| etcd.settings.enabled)
    }

    /// Whether a certificate with this common name would have roles, or be an etcd user, because of that name.
    pub(crate) fn knows_user(&self, name: &str) -> bool {
        self.bindings.contains_key(&format!("user:{name}"))
            || self.etcd.values().any(|etcd| etcd.users.contains_key(name))
    }

    /// The bindings that apply to a principal. Everyone has those of `anonymous`.
    pub(crate) fn bindings_of<'a>(&'a self, principal: &'a Principal) -> impl Iterator<Item = &'a Binding> {
        let own = Some(&*principal.subject).filter(|subject| *subject != ANONYMOUS);
        let direct = own
            .into_iter()
            .chain([ANONYMOUS])
            .map(|subject| self.bindings.get(subject));
        let groups = principal
            .groups
            .iter()
            .map(|group| self.bindings.get(&format!("group:{group}")));
        let of_token = self.tokens.get(&principal.token_id).map(|token| &token.roles);
        direct.chain(groups).chain([of_token]).flatten().flatten()
    }

    /// Whether a principal has a permission. Nothing is allowed unless a binding grants it.
    pub fn allows(&self, principal: &Principal, permission: &Permission) -> bool {
        let grants = |binding: &Binding| {
            let mut rules = self
                .roles
                .get(&binding.role)
                .into_iter()
                .flat_map(|role| &role.rules);
            binding.covers(permission) && rules.any(|rule| rule.allows(permission))
        };
        principal.kind == PrincipalKind::Controller || self.bindings_of(principal).any(grants)
    }
}

impl Binding {
    /// A binding for some namespaces does not let their tenant raise its own quota or rate limit.
    fn covers(&self, permission: &Permission) -> bool {
        let is_setting = permission.resource == Resource::Namespaces && permission.verb != Verb::Read;
        self.namespace.is_empty()
            || (permission.resource.is_namespaced()
                && !is_setting
                && matches(&self.namespace, permission.namespace.as_deref()))
    }
}

impl Rule {
    fn allows(&self, permission: &Permission) -> bool {
        let lists = |list: &[String], name: &str| list.iter().any(|listed| listed == name || listed == "*");
        let selects = |patterns: &[String], applies: bool, text: &Option<String>| {
            patterns.is_empty()
                || (applies && patterns.iter().any(|pattern| matches(pattern, text.as_deref())))
        };
        let resource = permission.resource;
        lists(&self.verbs, permission.verb.name())
            && lists(&self.resources, resource.name())
            && selects(&self.namespaces, resource.is_namespaced(), &permission.namespace)
            && selects(&self.names, resource.is_named(), &permission.name)
    }
}
