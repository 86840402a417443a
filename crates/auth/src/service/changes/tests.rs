//! Which token has which role.

use std::collections::BTreeMap;

use machine::record::auth::{Entry, EntryKey};

use super::*;
use crate::principal::{Principal, PrincipalKind};

#[derive(Default)]
struct Cluster {
    entries: BTreeMap<EntryKey, Entry>,
}

impl Cluster {
    fn policy(&self) -> Policy {
        Policy::new(1, self.entries.values().cloned()).unwrap()
    }

    fn commit(&mut self, changes: Decision) {
        let changes = changes.unwrap();
        changes
            .delete
            .iter()
            .for_each(|key| drop(self.entries.remove(key)));
        self.entries
            .extend(changes.put.into_iter().map(|entry| (entry.key.clone(), entry)));
    }

    /// Creates a token of bob that lasts for 10 ms.
    fn create(&mut self, id: &str, role: &str, ms: u64) {
        let is_confirmed = true;
        self.create_at(id, role, Now { ms, is_confirmed });
    }

    fn create_at(&mut self, id: &str, role: &str, now: Now) {
        let request = v1::CreateTokenRequest {
            name: "bob".into(),
            role: role.into(),
            ..Default::default()
        };
        let token = Token {
            name: "bob".into(),
            created_wall_ms: now.ms,
            expires_wall_ms: now.ms + 10,
            ..Token::default()
        };
        self.commit(create_token(&self.policy(), &request, id, &token, now));
    }

    fn roles(&self, id: &str) -> Vec<String> {
        let principal = Principal {
            token_id: id.into(),
            ..Principal::new(PrincipalKind::Token, "token:bob")
        };
        self.policy()
            .bindings_of(&principal)
            .map(|binding| binding.role.clone())
            .collect()
    }
}

fn binding(role: &str) -> Binding {
    Binding {
        subject: "token:bob".into(),
        role: role.into(),
        is_explicit: true,
        ..Binding::default()
    }
}

#[test]
fn role_belongs_to_its_token_and_survives_a_rotation() {
    let mut cluster = Cluster::default();
    cluster.create("old", "viewer", 1);
    cluster.create("admin", "admin", 2);
    assert_eq!(cluster.roles("old"), ["viewer"]);
    cluster.create("after expiry", "", 20);
    assert_eq!(cluster.roles("after expiry"), [""; 0]);
    cluster.create("viewer", "viewer", 21);
    cluster.create("rotated", "", 22);
    cluster.commit(revoke_token(&cluster.policy(), "viewer"));
    assert_eq!(cluster.roles("rotated"), ["viewer"]);
    cluster.commit(unbind(&cluster.policy(), &binding("viewer")));
    assert_eq!(cluster.roles("rotated"), [""; 0]);
}

#[test]
fn only_a_confirmed_time_deletes_expired_tokens() {
    let mut cluster = Cluster::default();
    let later_ms = 2 * EXPIRED_TOKEN_RETENTION_MS;
    cluster.create("old", "viewer", 1);
    cluster.create_at("by a wrong clock", "viewer", Now::unconfirmed(later_ms));
    assert!(cluster.policy().tokens.contains_key("old"));
    cluster.create("new", "viewer", later_ms);
    assert!(!cluster.policy().tokens.contains_key("old"));
}

#[test]
fn existing_tokens_keep_their_roles_and_bindings_reach_all() {
    // Format 13 stored a token's role as a binding of its name.
    let mut cluster = Cluster::default();
    cluster.create("released", "", 1);
    let implicit = Binding {
        is_explicit: false,
        ..binding("admin")
    };
    cluster.commit(bind(&cluster.policy(), &implicit));
    cluster.commit(bind(&cluster.policy(), &binding("agent")));
    cluster.create("new", "viewer", 2);
    assert_eq!(cluster.roles("released"), ["agent", "admin"]);
    assert_eq!(cluster.roles("new"), ["agent", "viewer"]);
}
