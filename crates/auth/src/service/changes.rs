//! Validates changes to roles, bindings, tokens and revocations, and derives the entries to write. It is pure.

use proto::v1;
use tonic::Status;
use types::limits;

use crate::Now;
use crate::grants::Grants;
use crate::permission::{Permission, Resource, Verb};
use crate::policy::{Policy, builtin_bindings, builtin_roles};
use crate::principal::{ANONYMOUS, TOKEN_PREFIX};
use crate::records::{Binding, Changes, Class, Revocation, Role, Rule, Token};

type Decision = Result<Changes, Status>;

/// Time after its expiry at which a token's record is removed, in milliseconds. Until then its holder learns
/// that it has expired.
const EXPIRED_TOKEN_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// Checks the name of a role, a token or a secret.
pub fn check_name(what: &str, name: &str) -> Result<(), Status> {
    match machine::record::meta::name_error(name) {
        None => Ok(()),
        Some(_) => Err(Status::invalid_argument(format!(
            "the name of a {what} must be 1 to {} ASCII letters, digits, dots, dashes or underscores",
            limits::NAMESPACE_NAME_BYTES
        ))),
    }
}

fn check_pattern(pattern: &str) -> Result<(), Status> {
    check_name("namespace, service or secret", &pattern.replace('*', "x"))
}

pub(super) fn unknown(what: &str, name: &str, known: &[&str]) -> Status {
    Status::invalid_argument(format!(
        "unknown {what} `{name:.64}`; expected one of {}",
        known.join(", ")
    ))
}

/// Splits a subject into its kind, which must be one of `kinds`, and its name.
fn split_subject<'a>(subject: &'a str, kinds: &[&str], expected: &str) -> Result<(&'a str, &'a str), Status> {
    let is_plain = subject.len() <= limits::ACCESS_NAME_BYTES && !subject.contains(char::is_control);
    let parts = subject.split_once(':');
    parts
        .filter(|(kind, name)| is_plain && kinds.contains(kind) && !name.is_empty())
        .ok_or_else(|| {
            let limit = limits::ACCESS_NAME_BYTES;
            Status::invalid_argument(format!(
                "the subject must be {expected}, in at most {limit} bytes"
            ))
        })
}

pub(super) fn set_enabled(grants: &Grants, enabled: bool) -> Decision {
    let key = Class::Enabled.key(0, "");
    let changes = Changes::default();
    let needed = Permission::everywhere(Verb::Write, Resource::Access);
    match &grants.principal {
        _ if enabled == grants.policy.enabled => Ok(changes),
        _ if !enabled => Ok(changes.with_delete(key)),
        Ok(principal) if grants.policy.allows(principal, &needed) => Ok(changes.with_put(key, &())),
        _ => Err(Status::failed_precondition(format!(
            "turning authorization on would lock the caller out ({}); use an administrator's certificate or token",
            grants.lacks(needed.to_string())
        ))),
    }
}

fn rule(rule: &v1::AccessRule) -> Result<Rule, Status> {
    for (what, names, known) in [
        ("verb", &rule.verbs, Verb::NAMES),
        ("resource", &rule.resources, Resource::NAMES),
    ] {
        if names.is_empty() {
            return Err(Status::invalid_argument(format!(
                "a rule needs at least one {what}"
            )));
        }
        if let Some(name) = names
            .iter()
            .find(|name| *name != "*" && !known.contains(&name.as_str()))
        {
            return Err(unknown(what, name, known));
        }
    }
    let lists = [&rule.verbs, &rule.resources, &rule.namespaces, &rule.names];
    if lists.iter().any(|list| list.len() > limits::ROLE_RULES) {
        let text = format!(
            "each list of a rule can have at most {} items",
            limits::ROLE_RULES
        );
        return Err(Status::invalid_argument(text));
    }
    rule.namespaces
        .iter()
        .chain(&rule.names)
        .try_for_each(|pattern| check_pattern(pattern))?;
    let [verbs, resources, namespaces, names] = lists.map(Vec::clone);
    Ok(Rule {
        verbs,
        resources,
        namespaces,
        names,
    })
}

fn check_custom_role(name: &str) -> Result<(), Status> {
    if builtin_roles().contains_key(name) {
        return Err(Status::invalid_argument(format!(
            "role {name} is built in and cannot be changed"
        )));
    }
    check_name("role", name)
}

fn check_role_exists(policy: &Policy, name: &str) -> Result<(), Status> {
    if policy.roles.contains_key(name) {
        Ok(())
    } else {
        Err(Status::not_found(format!("role {name:.128} does not exist")))
    }
}

pub(super) fn put_role(role: &v1::AccessRole) -> Decision {
    check_custom_role(&role.name)?;
    if !(1..=limits::ROLE_RULES).contains(&role.rules.len()) {
        let text = format!("a role must have 1 to {} rules", limits::ROLE_RULES);
        return Err(Status::invalid_argument(text));
    }
    let rules = role.rules.iter().map(rule).collect::<Result<_, _>>()?;
    Ok(Changes::default().with_put(Class::Role.key(0, &role.name), &Role { rules }))
}

pub(super) fn delete_role(policy: &Policy, name: &str, now_ms: u64) -> Decision {
    check_custom_role(name)?;
    check_role_exists(policy, name)?;
    if let Some(binding) = policy
        .bindings
        .values()
        .chain(
            policy
                .tokens
                .values()
                .filter(|token| token.expires_wall_ms > now_ms)
                .map(|token| &token.roles),
        )
        .flatten()
        .find(|binding| binding.role == name)
    {
        let text = format!("role {name} is bound to {}; unbind it first", binding.subject);
        return Err(Status::failed_precondition(text));
    }
    Ok(Changes::default().with_delete(Class::Role.key(0, name)))
}

/// The binding of the policy that grants the same as `binding`.
fn find_binding<'a>(policy: &'a Policy, binding: &Binding) -> Option<&'a Binding> {
    let bindings = policy.bindings.get(&binding.subject)?;
    bindings.iter().find(|known| known.name() == binding.name())
}

fn check_binding(policy: &Policy, binding: &Binding) -> Result<(), Status> {
    if binding.subject != ANONYMOUS {
        let expected = "user:NAME, group:NAME, token:NAME or anonymous";
        split_subject(&binding.subject, &["user", "group", "token"], expected)?;
    }
    if !binding.namespace.is_empty() {
        check_pattern(&binding.namespace)?;
    }
    check_role_exists(policy, &binding.role)
}

fn is_builtin(binding: &Binding) -> bool {
    builtin_bindings().any(|builtin| builtin.name() == binding.name())
}

pub(super) fn bind(policy: &Policy, binding: &Binding) -> Decision {
    check_binding(policy, binding)?;
    Ok(
        if is_builtin(binding) || find_binding(policy, binding) == Some(binding) {
            Changes::default()
        } else {
            Changes::default().with_put(Class::Binding.key(0, &binding.name()), binding)
        },
    )
}

/// Removes a binding, and takes its role from the tokens that were given it.
pub(super) fn unbind(policy: &Policy, binding: &Binding) -> Decision {
    if is_builtin(binding) {
        return Err(Status::invalid_argument(
            "this binding is built in and cannot be removed",
        ));
    }
    let mut changes = Changes::default();
    for (id, token) in &policy.tokens {
        let mut kept = token.clone();
        kept.roles.retain(|role| role.name() != binding.name());
        if kept != *token {
            changes = changes.with_put(Class::Token.key(0, id), &kept);
        }
    }
    if changes.put.is_empty() && find_binding(policy, binding).is_none() {
        let scope = match binding.namespace.as_str() {
            "" => "for all namespaces".to_owned(),
            pattern => format!("in namespace {pattern:.128}"),
        };
        let text = format!(
            "role {:.128} is not bound to {:.256} {scope}",
            binding.role, binding.subject
        );
        return Err(Status::not_found(text));
    }
    Ok(changes.with_delete(Class::Binding.key(0, &binding.name())))
}

/// Adds a token, and removes the records of those that expired long ago.
pub(super) fn create_token(
    policy: &Policy,
    request: &v1::CreateTokenRequest,
    id: &str,
    token: &Token,
    now: Now,
) -> Decision {
    check_name("token", &request.name)?;
    if request.ttl_ms > limits::TOKEN_TTL_MS {
        return Err(Status::invalid_argument("a token must expire within ten years"));
    }
    let binding = Binding {
        subject: format!("token:{}", request.name),
        role: request.role.clone(),
        namespace: request.namespace.clone(),
        ..Binding::default()
    };
    let mut changes = Changes::default();
    let mut roles = Vec::new();
    if request.role.is_empty() {
        if !request.namespace.is_empty() {
            return Err(Status::invalid_argument(
                "a namespace restricts a role, but no role is given",
            ));
        }
        // This is a rotation.
        let live = policy
            .tokens
            .values()
            .filter(|old| old.name == token.name && old.expires_wall_ms > token.created_wall_ms);
        roles.extend(
            live.max_by_key(|old| old.created_wall_ms)
                .into_iter()
                .flat_map(|old| old.roles.clone()),
        );
    } else {
        check_binding(policy, &binding)?;
        changes = move_roles_to_tokens(policy, &token.name);
        roles.push(binding);
    }
    for (old_id, old) in policy.tokens.iter().filter(|(_, old)| {
        now.is_surely_after(old.expires_wall_ms.saturating_add(EXPIRED_TOKEN_RETENTION_MS))
    }) {
        // A token whose name has bindings stays, as evidence of whose they may be.
        if implicit_bindings(policy, &old.name).next().is_none() {
            changes.delete.push(Class::Token.key(0, old_id));
        }
    }
    Ok(changes.with_put(Class::Token.key(0, id), &with_roles(id, token, roles)))
}

/// The bindings of a token's name that may have been created together with a token.
fn implicit_bindings<'a>(policy: &'a Policy, name: &str) -> impl Iterator<Item = &'a Binding> + use<'a> {
    let bindings = policy.bindings.get(&format!("token:{name}"));
    bindings
        .into_iter()
        .flatten()
        .filter(|binding| !binding.is_explicit)
}

fn with_roles(id: &str, token: &Token, roles: impl IntoIterator<Item = Binding>) -> Token {
    let mut token = token.clone();
    token.roles.extend(roles.into_iter().map(|role| Binding {
        token_id: id.to_owned(),
        ..role
    }));
    token
}

/// Gives the roles that older releases bound to a name to its existing tokens, so that a new one does not get them.
fn move_roles_to_tokens(policy: &Policy, name: &str) -> Changes {
    let moved: Vec<Binding> = implicit_bindings(policy, name).cloned().collect();
    let mut changes = Changes::default();
    for (id, token) in policy
        .tokens
        .iter()
        .filter(|(_, token)| token.name == name && !moved.is_empty())
    {
        changes = changes.with_put(Class::Token.key(0, id), &with_roles(id, token, moved.clone()));
    }
    if !changes.put.is_empty() {
        changes
            .delete
            .extend(moved.iter().map(|binding| Class::Binding.key(0, &binding.name())));
    }
    changes
}

/// Deletes tokens. A later token of the same name must not inherit their roles, so the last one takes those along.
pub(super) fn revoke_token(policy: &Policy, selector: &str) -> Decision {
    if policy.join_tokens.contains_key(selector) {
        return Ok(Changes::default().with_delete(Class::JoinToken.key(0, selector)));
    }
    let id_in_token = selector
        .strip_prefix(TOKEN_PREFIX)
        .and_then(|rest| rest.split_once('_'));
    let (revoked, kept): (Vec<_>, Vec<_>) = policy.tokens.iter().partition(|(id, token)| {
        *id == selector || token.name == selector || id_in_token.is_some_and(|(own, _)| *id == own)
    });
    if revoked.is_empty() {
        return Err(Status::not_found("no token has this ID or name"));
    }
    let mut changes = Changes::default();
    for (id, token) in revoked {
        changes.delete.push(Class::Token.key(0, id));
        if kept.iter().all(|(_, other)| other.name != token.name) {
            let bindings = policy
                .bindings
                .get(&format!("token:{}", token.name))
                .into_iter()
                .flatten();
            changes
                .delete
                .extend(bindings.map(|binding| Class::Binding.key(0, &binding.name())));
        }
    }
    Ok(changes)
}

/// The subject of a revocation, in the form in which it is stored.
pub(super) fn revocation_subject(request: &v1::SetRevokedRequest) -> Result<String, Status> {
    Ok(
        match split_subject(&request.subject, &["user", "serial"], "user:NAME or serial:HEX")? {
            ("serial", serial) => {
                let digits = serial.replace(':', "").to_ascii_lowercase();
                if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                    return Err(Status::invalid_argument("a serial number must be hexadecimal"));
                }
                format!("serial:{}", digits.trim_start_matches('0'))
            }
            _ => request.subject.clone(),
        },
    )
}

pub(super) fn set_revoked(subject: &str, revoked: bool) -> Changes {
    let key = Class::Revocation.key(0, subject);
    if revoked {
        Changes::default().with_put(key, &Revocation { covers_peers: true })
    } else {
        Changes::default().with_delete(key)
    }
}

#[cfg(test)]
mod tests;
