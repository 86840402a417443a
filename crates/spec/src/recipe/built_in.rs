//! The recipes in the binary, from the repository's `recipes/` directory.

/// A recipe's name, and the names and contents of its files.
type BuiltIn = (&'static str, &'static [(&'static str, &'static str)]);

macro_rules! recipe {
    ($name:literal: $($file:literal),*) => {
        ($name, &[$(($file, include_str!(concat!("../../../../recipes/", $name, "/", $file)))),*])
    };
}

pub const RECIPES: [BuiltIn; 5] = [
    recipe!("postgres": "recipe.toml", "run.sh", "server.sh", "config.sh", "roles.sh", "copy.sh", "backup.sh", "upgrade.sh",
        "stream.sh", "relocate.sh", "accounts.sh", "logical.sh", "collations.sh", "source.sh", "pooler.sh", "client.sh"),
    recipe!("mariadb": "recipe.toml", "run.sh", "backup.sh", "copy.sh", "events.sh", "watch.sh", "rotation.sh", "stream.sh",
        "members.sh", "probe.sh", "client.sh"),
    recipe!("redis": "recipe.toml", "run.sh", "server.sh", "aside.sh", "rotation.sh", "members.sh", "probe.sh", "client.sh"),
    recipe!("redis-sentinel": "recipe.toml", "run.sh", "server.sh", "aside.sh", "rotation.sh", "passwords.sh",
        "sentinel.sh", "client.sh"),
    recipe!("redis-cluster": "recipe.toml", "run.sh", "server.sh", "aside.sh", "rotation.sh", "passwords.sh",
        "majority.sh", "client.sh"),
];

/// Earlier versions of these recipes can lose data, so the cluster updates the services that run them.
pub const OLDEST_SAFE_VERSION: u32 = 4;

/// The digests of the components of each released version. A component that has one still runs that version's own code.
pub const RELEASED: [(&str, u32, &[&str]); 10] = [
    ("postgres", 1, &["5a8a212db1d1819a"]),
    ("postgres", 2, &["3d5bbe4a0ad4e1ca", "c7c7b3867d89bddd"]),
    ("mariadb", 1, &["d49652efcb73cae2"]),
    ("mariadb", 2, &["6b1527589705dec0"]),
    ("redis", 1, &["6d6e51f8f89e8a2f"]),
    ("redis", 2, &["d636b5de11ab280c"]),
    (
        "redis-sentinel",
        1,
        &["66b01c4751c0b073", "000b7dc66dfb0fa4", "b50bfcdb7e18cbbc"],
    ),
    (
        "redis-sentinel",
        2,
        &["377cb2600c909abb", "f68d36e4137bfec8", "b50bfcdb7e18cbbc"],
    ),
    ("redis-cluster", 1, &["5c9bcbbe2cfda153"]),
    ("redis-cluster", 2, &["dd443515e6d60908"]),
];
