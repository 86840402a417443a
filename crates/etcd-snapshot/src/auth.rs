//! The users and roles in a snapshot, as etcd's `authpb` messages.

/// The state of etcd's Auth API.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Auth {
    /// Whether authentication is turned on.
    pub enabled: bool,
    /// The users, sorted by name.
    pub users: Vec<User>,
    /// The roles, sorted by name.
    pub roles: Vec<Role>,
}

/// etcd's `authpb.User`.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub struct User {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A bcrypt hash.
    #[prost(string, tag = "2")]
    pub password_hash: String,
    /// The names of its roles, sorted.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// How it authenticates.
    #[prost(message, required, tag = "4")]
    pub options: UserOptions,
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "User({:?}, {:?})", self.name, self.roles)
    }
}

/// etcd's `authpb.UserAddOptions`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct UserOptions {
    /// Whether the user authenticates only by certificate.
    #[prost(bool, tag = "1")]
    pub no_password: bool,
}

/// etcd's `authpb.Role`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Role {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The permissions, sorted by key.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// etcd's `authpb.Permission`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Permission {
    /// 0 read, 1 write, 2 both.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    /// The first key.
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    /// The end of the range, or empty for a single key.
    #[prost(bytes = "vec", tag = "3")]
    pub range_end: Vec<u8>,
}
