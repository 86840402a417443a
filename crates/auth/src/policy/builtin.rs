//! The built-in roles and bindings. They are not stored, so a new release can extend them.

use std::collections::BTreeMap;

use crate::records::{Binding, Role, Rule};

/// The certificate organization that has the role `admin`.
pub const ADMINS_GROUP: &str = "holdfast:admins";
/// The certificate organization that has the role `agent`.
pub const AGENTS_GROUP: &str = "holdfast:agents";
/// The certificate organization that has the role `holdfast:load-balancer`.
pub const LOAD_BALANCERS_GROUP: &str = "holdfast:load-balancers";
/// The certificate organization that has the role `holdfast:etcd-client`.
const ETCD_CLIENTS_GROUP: &str = "holdfast:etcd-clients";

fn rule(verbs: &str, resources: &str) -> Rule {
    let list = |names: &str| names.split(' ').map(str::to_owned).collect();
    Rule {
        verbs: list(verbs),
        resources: list(resources),
        ..Rule::default()
    }
}

pub(crate) fn builtin_roles() -> BTreeMap<String, Role> {
    let view = rule(
        "read",
        "keys services logs jobs entities backups guard secrets namespaces cluster hosts snapshots",
    );
    let operate = vec![
        view.clone(),
        rule("write", "keys jobs snapshots"),
        rule("apply operate report delete", "services"),
        rule("write operate delete attach", "entities"),
        rule("write restore delete", "backups"),
        rule("write use delete", "secrets"),
        rule("operate", "hosts"),
    ];
    let roles = [
        ("viewer", vec![view]),
        ("operator", operate),
        ("admin", vec![rule("*", "*")]),
        ("agent", vec![rule("attach", "hosts")]),
        (
            "holdfast:etcd-client",
            vec![Rule {
                namespaces: vec!["default".to_owned()],
                ..rule("read write", "keys")
            }],
        ),
        (
            "holdfast:load-balancer",
            vec![rule("read report", "services"), rule("read", "certificates")],
        ),
    ];
    roles
        .map(|(name, rules)| (name.to_owned(), Role { rules }))
        .into()
}

pub(crate) fn builtin_bindings() -> impl Iterator<Item = Binding> {
    [
        (ADMINS_GROUP, "admin"),
        (AGENTS_GROUP, "agent"),
        (ETCD_CLIENTS_GROUP, "holdfast:etcd-client"),
        (LOAD_BALANCERS_GROUP, "holdfast:load-balancer"),
    ]
    .into_iter()
    .map(|(group, role)| Binding {
        subject: format!("group:{group}"),
        role: role.to_owned(),
        ..Binding::default()
    })
}
