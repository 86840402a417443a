//! A certificate's home: the namespace that its etcd requests go to, and whose keys it may use.
//!
//! It is an organization of the form `holdfast:namespace:NAME` or `holdfast:namespace:NAME:ID`. With the id, the
//! certificate gives no access to a later namespace of that name.

use std::fmt;

use crate::Certificate;

const PREFIX: &str = "holdfast:namespace:";

/// The namespace that a certificate was issued for. It is displayed as the organization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Home<'a> {
    /// The namespace's name.
    pub name: &'a str,
    /// Its id, unless the certificate is for any namespace of that name.
    pub id: Option<u32>,
}

impl<'a> Home<'a> {
    /// The first home among a certificate's organizations.
    pub fn among(organizations: &'a [String]) -> Option<Home<'a>> {
        let text = organizations
            .iter()
            .find_map(|group| group.strip_prefix(PREFIX))?;
        let with_id = text
            .split_once(':')
            .and_then(|(name, id)| Some((name, id.parse().ok()?)));
        // Text that is not an id stays in the name, which then matches no namespace.
        Some(with_id.map_or(Home { name: text, id: None }, |(name, id)| Home {
            name,
            id: Some(id),
        }))
    }

    /// Whether it is the namespace with this name and id.
    pub fn is(self, name: &str, id: u32) -> bool {
        self.name == name && self.id.is_none_or(|own| own == id)
    }
}

impl fmt::Display for Home<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.name)?;
        self.id.map_or(Ok(()), |id| write!(f, ":{id}"))
    }
}

impl Certificate {
    /// The namespace that it was issued for, if any.
    pub fn home(&self) -> Option<Home<'_>> {
        Home::among(&self.organizations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_with_an_id_is_only_that_namespace() {
        for (group, expected) in [
            ("holdfast:namespace:a", [true, true, false]),
            ("holdfast:namespace:a:7", [true, false, false]),
            ("holdfast:namespace:a:x", [false, false, false]),
        ] {
            let groups = ["other".to_owned(), group.to_owned()];
            let home = Home::among(&groups).expect("a home");
            assert_eq!(
                [home.is("a", 7), home.is("a", 8), home.is("b", 7)],
                expected,
                "{group}"
            );
            assert_eq!(home.to_string(), group);
        }
    }
}
