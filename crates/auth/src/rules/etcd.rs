//! The rules of the etcd API. They admit a caller to a namespace. Crate `etcd` then checks the keys of every command
//! and query, so that locks, elections and nested transactions need no rules of their own.

use bytes::Bytes;
use prost::Message;

use super::{Demand, Rule};
use crate::grants::Requirement;

/// The leading fields of the Auth requests that name a user or a role.
#[derive(prost::Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

/// `AuthUserGrantRoleRequest` and `AuthUserRevokeRoleRequest`.
#[derive(prost::Message)]
struct UserRole {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(string, tag = "2")]
    role: String,
}

/// `AuthRoleGrantPermissionRequest`.
#[derive(prost::Message)]
struct Grant {
    #[prost(string, tag = "1")]
    role: String,
    #[prost(message, required, tag = "2")]
    permission: crate::records::EtcdPermission,
}

/// `AuthRoleRevokePermissionRequest`.
#[derive(prost::Message)]
struct Revoke {
    #[prost(string, tag = "1")]
    role: String,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    range_end: Vec<u8>,
}

/// `AlarmRequest`.
#[derive(prost::Message)]
struct Alarm {
    /// 0 lists, 1 raises and 2 disarms.
    #[prost(int32, tag = "1")]
    action: i32,
}

fn user(method: &'static str) -> Rule {
    Rule::requiring(method, Requirement::EtcdUser)
}

fn root(method: &'static str) -> Rule {
    Rule::requiring(method, Requirement::EtcdRoot)
}

fn users(methods: &[&'static str]) -> impl Iterator<Item = Rule> {
    methods.iter().copied().map(user)
}

fn role_range(role: &str, key: &[u8], range_end: &[u8]) -> String {
    format!(
        "role {role}, [\"{}\", \"{}\")",
        key.escape_ascii(),
        range_end.escape_ascii()
    )
}

fn auth() -> Vec<Rule> {
    let of_user = |request: Named| Demand::about(format!("user {}", request.name));
    let of_role = |request: Named| Demand::about(format!("role {}", request.name));
    let of_both = |request: UserRole| Demand::about(format!("user {}, role {}", request.user, request.role));
    vec![
        Rule::open("Authenticate"),
        root("AuthStatus"),
        root("AuthEnable").audited(),
        root("AuthDisable").audited(),
        root("UserList"),
        root("RoleList"),
        // A user may read itself and its own roles.
        user("UserGet"),
        user("RoleGet"),
        root("UserAdd").audited_as(of_user),
        root("UserDelete").audited_as(of_user),
        root("UserChangePassword").audited_as(of_user),
        root("UserGrantRole").audited_as(of_both),
        root("UserRevokeRole").audited_as(of_both),
        root("RoleAdd").audited_as(of_role),
        root("RoleDelete").audited_as(of_role),
        root("RoleGrantPermission").audited_as(|Grant { role, permission }| {
            let kind = ["read", "write", "read and write"].get(permission.kind as usize);
            let range = role_range(&role, &permission.key, &permission.range_end);
            Demand::about(format!("{range}, {}", kind.unwrap_or(&"nothing")))
        }),
        root("RoleRevokePermission").audited_as(|request: Revoke| {
            Demand::about(role_range(&request.role, &request.key, &request.range_end))
        }),
    ]
}

fn maintenance() -> Vec<Rule> {
    // Only root gets an entry among the changes, which others could otherwise evict.
    let describe = |message: Option<Bytes>| {
        let target = match message.and_then(|message| Alarm::decode(message).ok()) {
            Some(Alarm { action: 0 }) => return Demand::default().unaudited_if(true),
            Some(Alarm { action: 1 }) => "raise an alarm",
            Some(_) => "disarm an alarm",
            None => "",
        };
        Demand {
            requirements: vec![Requirement::EtcdRoot],
            ..Demand::about(target.to_owned())
        }
    };
    let alarm = Rule {
        describe: Some(Box::new(describe)),
        ..user("Alarm").audited()
    };
    vec![
        user("Status"),
        alarm,
        root("Defragment"),
        root("Hash"),
        root("HashKV"),
        Rule::requiring("Snapshot", Requirement::EtcdOwner)
            .audited()
            .observing(),
        root("MoveLeader").audited(),
        root("Downgrade"),
    ]
}

pub(super) fn services() -> impl Iterator<Item = (&'static str, Vec<Rule>)> {
    let long = |method| user(method).long_lived();
    let kv = users(&["Range", "Put", "Txn", "DeleteRange"]).map(|rule| Rule {
        is_checked_by_handler: true,
        ..rule
    });
    let kv = kv.chain([user("Compact"), user("RangeStream").observing()]);
    let lease = users(&["LeaseGrant", "LeaseRevoke", "LeaseTimeToLive", "LeaseLeases"])
        .chain([long("LeaseKeepAlive")]);
    let members = ["MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"].map(root);
    let election =
        users(&["Proclaim", "Leader", "Resign"]).chain([long("Campaign"), user("Observe").observing()]);
    let services = [
        ("etcdserverpb.KV", kv.collect()),
        // As in etcd, the stream opens for anyone, and each watch on it is granted or denied.
        ("etcdserverpb.Watch", vec![Rule::open("Watch").observing()]),
        ("etcdserverpb.Lease", lease.collect()),
        (
            "etcdserverpb.Cluster",
            users(&["MemberList"]).chain(members).collect(),
        ),
        ("etcdserverpb.Maintenance", maintenance()),
        ("etcdserverpb.Auth", auth()),
        ("v3lockpb.Lock", vec![long("Lock"), user("Unlock")]),
        ("v3electionpb.Election", election.collect()),
    ];
    services.into_iter().map(|(service, rules)| {
        let rules = rules.into_iter().map(|rule| Rule {
            is_etcd: true,
            // Other clients' requests must not cost a client its lease.
            is_rate_limited: rule.method != "LeaseKeepAlive",
            ..rule
        });
        (service, rules.collect())
    })
}
