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
        "stream.sh", "relocate.sh", "accounts.sh", "logical.sh", "pooler.sh", "client.sh"),
    recipe!("mariadb": "recipe.toml", "run.sh", "backup.sh", "copy.sh", "events.sh", "stream.sh", "client.sh"),
    recipe!("redis": "recipe.toml", "run.sh", "server.sh", "aside.sh", "client.sh"),
    recipe!("redis-sentinel": "recipe.toml", "run.sh", "server.sh", "aside.sh", "sentinel.sh", "client.sh"),
    recipe!("redis-cluster": "recipe.toml", "run.sh", "server.sh", "aside.sh", "majority.sh", "client.sh"),
];
