//! The values of the access control entries that the meta partition stores. Tags and classes are never reused.

use bytes::Bytes;
use machine::record::auth::{Entry, EntryKey};

/// The type of an entry's value. Each is documented as "name: value".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Class {
    /// No name: empty. Exists while authorization is turned on.
    Enabled = 1,
    /// The role's name: [`Role`].
    Role = 2,
    /// [`Binding::name`]: [`Binding`].
    Binding = 3,
    /// The token's id: [`Token`].
    Token = 4,
    /// `user:NAME` or `serial:HEX`: [`Revocation`].
    Revocation = 5,
    /// In a namespace, no name: [`RateLimit`].
    RateLimit = 6,
    /// In a namespace, no name: [`EtcdSettings`].
    EtcdSettings = 7,
    /// In a namespace, the user's name: [`EtcdUser`].
    EtcdUser = 8,
    /// In a namespace, the role's name: [`EtcdRole`].
    EtcdRole = 9,
    /// The key's id: [`SigningKey`].
    SigningKey = 10,
    /// In a namespace, the secret's name: [`Secret`].
    Secret = 11,
    /// The token's id: [`JoinToken`].
    JoinToken = 12,
    /// In a namespace, `NAME/VERSION`: the encrypted value. The policy in memory leaves these out.
    SecretValue = 100,
}

impl Class {
    /// The key of an entry of this class. `namespace` is 0 for a cluster-wide one.
    pub fn key(self, namespace: u32, name: &str) -> EntryKey {
        EntryKey {
            class: self as u32,
            namespace,
            name: name.to_owned(),
        }
    }
}

/// A set of changes to the entries, which is committed atomically.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    /// Entries to delete, before the others are written.
    pub delete: Vec<EntryKey>,
    /// Entries to write.
    pub put: Vec<Entry>,
}

impl Changes {
    /// Also writes an entry.
    #[must_use]
    pub fn with_put(mut self, key: EntryKey, value: &impl prost::Message) -> Changes {
        let value = value.encode_to_vec().into();
        self.put.push(Entry { key, value });
        self
    }

    /// Also deletes an entry.
    #[must_use]
    pub fn with_delete(mut self, key: EntryKey) -> Changes {
        self.delete.push(key);
        self
    }
}

/// A role of `holdfast.v1`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Role {
    #[prost(message, repeated, tag = "1")]
    pub rules: Vec<Rule>,
}

/// See `holdfast.v1.AccessRule`. A verb or a resource that this build does not know matches nothing.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Rule {
    #[prost(string, repeated, tag = "1")]
    pub verbs: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub resources: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    pub namespaces: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub names: Vec<String>,
}

/// See `holdfast.v1.RoleBinding`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Binding {
    #[prost(string, tag = "1")]
    pub subject: String,
    #[prost(string, tag = "2")]
    pub role: String,
    #[prost(string, tag = "3")]
    pub namespace: String,
    /// Whether `Access.Bind` has created it. An older binding of a token's name may have come with a token instead.
    #[prost(bool, tag = "4")]
    pub is_explicit: bool,
    /// The id of the token that it belongs to, if it is one of [`Token::roles`].
    #[prost(string, tag = "5")]
    pub token_id: String,
}

impl Binding {
    /// The name of its entry. Only the subject can contain a slash.
    pub fn name(&self) -> String {
        format!("{}/{}/{}", self.subject, self.role, self.namespace)
    }
}

/// A service token. Its secret is 256 random bits, so a fast hash protects it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Token {
    #[prost(string, tag = "1")]
    pub name: String,
    /// BLAKE3 of the complete bearer token.
    #[prost(bytes = "vec", tag = "2")]
    pub hash: Vec<u8>,
    #[prost(uint64, tag = "3")]
    pub created_wall_ms: u64,
    #[prost(uint64, tag = "4")]
    pub expires_wall_ms: u64,
    #[prost(string, tag = "5")]
    pub created_by: String,
    /// The roles that only this token has.
    #[prost(message, repeated, tag = "6")]
    pub roles: Vec<Binding>,
}

/// What a join token for whole hosts allows, and who has used it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HostToken {
    #[prost(string, repeated, tag = "1")]
    pub roles: Vec<String>,
    #[prost(uint32, tag = "2")]
    pub max_uses: u32,
    /// By the host's name, a hash of its public keys.
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub uses: std::collections::BTreeMap<String, Vec<u8>>,
}

/// A token that is exchanged for a certificate.
#[derive(Clone, PartialEq, prost::Message)]
pub struct JoinToken {
    /// BLAKE3 of the token, without its CA certificates.
    #[prost(bytes = "vec", tag = "1")]
    pub hash: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub expires_wall_ms: u64,
    #[prost(string, tag = "3")]
    pub kind: String,
    #[prost(string, tag = "4")]
    pub name: String,
    #[prost(string, repeated, tag = "5")]
    pub hosts: Vec<String>,
    /// The public key for which it has been used. Empty until then.
    #[prost(bytes = "vec", tag = "6")]
    pub used_by: Vec<u8>,
    /// Set for a host token, whose `name` may be empty.
    #[prost(message, optional, tag = "8")]
    pub host: Option<HostToken>,
    /// The cluster that created it. A restored one has another id, and cannot know whether it has been used.
    #[prost(uint64, tag = "7")]
    pub cluster: u64,
}

/// A revocation of certificates.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Revocation {
    /// Whether the peer port enforces it too. Older revocations were not checked against the running controllers.
    #[prost(bool, tag = "1")]
    pub covers_peers: bool,
}

/// See `holdfast.v1.RateLimit`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RateLimit {
    #[prost(uint32, tag = "1")]
    pub requests_per_second: u32,
    #[prost(uint32, tag = "2")]
    pub burst: u32,
}

/// The state of etcd's Auth API in one namespace.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct EtcdSettings {
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// The number of changes so far, from which etcd's `authRevision` is derived.
    #[prost(uint64, tag = "2")]
    pub changes: u64,
    /// Tokens that were issued at an earlier policy revision are invalid.
    #[prost(uint64, tag = "3")]
    pub tokens_since: u64,
}

/// A user of etcd's Auth API.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EtcdUser {
    /// A bcrypt hash, as in etcd.
    #[prost(string, tag = "1")]
    pub password_hash: String,
    /// Whether the user authenticates only by certificate.
    #[prost(bool, tag = "2")]
    pub no_password: bool,
    /// Sorted.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// Tokens that were issued at an earlier policy revision are invalid.
    #[prost(uint64, tag = "4")]
    pub tokens_since: u64,
}

/// A role of etcd's Auth API.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EtcdRole {
    #[prost(message, repeated, tag = "1")]
    pub permissions: Vec<EtcdPermission>,
}

/// Wire-compatible with etcd's `authpb.Permission`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EtcdPermission {
    /// 0 read, 1 write, 2 both.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
}

/// The public key with which a controller's tokens for etcd users are verified. The private key never leaves
/// the memory of its process.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SigningKey {
    /// An Ed25519 key.
    #[prost(bytes = "vec", tag = "1")]
    pub public_key: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The policy revision from which it was published.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// A secret, without its values.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Secret {
    /// The retained versions, oldest first.
    #[prost(message, repeated, tag = "1")]
    pub versions: Vec<SecretVersion>,
}

/// One version of a secret.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SecretVersion {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(uint64, tag = "2")]
    pub wall_ms: u64,
    #[prost(string, tag = "3")]
    pub principal: String,
    /// The id of the key that encrypts the value, in hexadecimal.
    #[prost(string, tag = "4")]
    pub key_id: String,
    /// If the value is a CA's key, its certificate in PEM. Reading it needs no keyring.
    #[prost(string, tag = "5")]
    pub certificate: String,
}
