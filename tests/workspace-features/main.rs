//! Cargo chooses the features of dependencies from the packages that a command selects, so testing one crate alone would
//! compile most dependencies again. `make unit` also selects this package, whose dependencies enable the same features as the
//! whole workspace does. It has no library, so `cargo test --lib` builds nothing for it.

fn main() {}
