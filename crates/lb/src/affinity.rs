//! Session affinity by header or by cookie. Clients without the cookie are issued one.

use holdfast_client::v1;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::Algorithm;

/// The service's balancing policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BalancePolicy {
    /// The same algorithm for every request.
    Any(Algorithm),
    /// Affinity by a header. Requests without it go to the least loaded instance.
    Header(HeaderName),
    /// Affinity by a cookie.
    Cookie(String),
}

impl BalancePolicy {
    /// Parses the service's traffic settings. An unrecognized affinity falls back to least load.
    pub fn from_traffic(traffic: &v1::Traffic) -> BalancePolicy {
        match traffic.balance() {
            v1::Balance::LeastLoad => BalancePolicy::Any(Algorithm::LeastLoad),
            v1::Balance::RoundRobin => BalancePolicy::Any(Algorithm::RoundRobin),
            v1::Balance::TwoChoices => BalancePolicy::Any(Algorithm::TwoChoices),
            v1::Balance::Affinity => match traffic.affinity.split_once(':') {
                Some(("header", name)) => name
                    .parse()
                    .map_or(BalancePolicy::Any(Algorithm::LeastLoad), BalancePolicy::Header),
                Some(("cookie", name)) => BalancePolicy::Cookie(name.to_owned()),
                _ => BalancePolicy::Any(Algorithm::LeastLoad),
            },
        }
    }

    /// Returns the algorithm for a request and the cookie to issue, if any. `fresh` generates the value of a
    /// new cookie.
    pub fn algorithm(&self, headers: &HeaderMap, fresh: impl FnOnce() -> u64) -> (Algorithm, Option<Cookie>) {
        match self {
            BalancePolicy::Any(rule) => (*rule, None),
            BalancePolicy::Header(name) => {
                let value = headers.get(name);
                let rule = value.map_or(Algorithm::LeastLoad, |value| {
                    Algorithm::Affinity(xxh3_64(value.as_bytes()))
                });
                (rule, None)
            }
            BalancePolicy::Cookie(name) => match cookie(headers, name) {
                Some(value) => (Algorithm::Affinity(xxh3_64(value)), None),
                None => {
                    let value = format!("{:016x}", fresh());
                    let rule = Algorithm::Affinity(xxh3_64(value.as_bytes()));
                    (
                        rule,
                        Some(Cookie {
                            name: name.clone(),
                            value,
                        }),
                    )
                }
            },
        }
    }
}

/// An affinity cookie to issue to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cookie {
    name: String,
    value: String,
}

impl Cookie {
    /// Adds a `Set-Cookie` header to a response, unless the instance already sets a cookie with this name.
    pub fn add_to(&self, response: &mut HeaderMap, is_tls: bool) {
        let existing = response.get_all(header::SET_COOKIE).into_iter();
        let by_instance = existing
            .filter_map(|line| parse_cookie(line.as_bytes()))
            .any(|(name, _)| name == self.name.as_bytes());
        let secure = if is_tls { "; Secure" } else { "" };
        let line = format!(
            "{}={}; Path=/; HttpOnly; SameSite=Lax{secure}",
            self.name, self.value
        );
        if let (false, Ok(line)) = (by_instance, HeaderValue::from_str(&line)) {
            response.append(header::SET_COOKIE, line);
        }
    }
}

fn cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h [u8]> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    let mut pairs = lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .filter_map(parse_cookie);
    pairs
        .find(|(cookie_name, _)| *cookie_name == name.as_bytes())
        .map(|(_, value)| value)
}

/// Parses the leading `name=value` of a cookie.
fn parse_cookie(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let first = line.split(|byte| *byte == b';').next()?;
    let middle = first.iter().position(|byte| *byte == b'=')?;
    Some((first[..middle].trim_ascii(), first[middle + 1..].trim_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(affinity: &str) -> BalancePolicy {
        BalancePolicy::from_traffic(&v1::Traffic {
            balance: v1::Balance::Affinity.into(),
            affinity: affinity.to_owned(),
            ..Default::default()
        })
    }

    fn headers(name: HeaderName, lines: &[&'static str]) -> HeaderMap {
        lines
            .iter()
            .map(|line| (name.clone(), HeaderValue::from_static(line)))
            .collect()
    }

    #[test]
    fn same_header_value_maps_to_the_same_key() {
        let policy = policy("header:X-User");
        let rule = |lines: &[&'static str]| {
            policy.algorithm(&headers(HeaderName::from_static("x-user"), lines), || 7)
        };
        assert_eq!(rule(&["ann"]), (Algorithm::Affinity(xxh3_64(b"ann")), None));
        assert_eq!(rule(&[]), (Algorithm::LeastLoad, None));
        assert_eq!(self::policy("X-User"), BalancePolicy::Any(Algorithm::LeastLoad));
    }

    #[test]
    fn issued_cookie_maps_to_the_same_key() {
        let policy = policy("cookie:at");
        let (rule, cookie) = policy.algorithm(&headers(header::COOKIE, &["a=b; att=1", "c"]), || 0x1f);
        let mut response = HeaderMap::new();
        cookie.expect("a cookie is issued").add_to(&mut response, false);
        let line = response[header::SET_COOKIE].to_str().expect("text").to_owned();
        assert_eq!(line, "at=000000000000001f; Path=/; HttpOnly; SameSite=Lax");
        for lines_with_cookie in [
            &["at=000000000000001f"][..],
            &["a=b", "c=d; at = 000000000000001f ;e=f"],
        ] {
            assert_eq!(
                policy.algorithm(&headers(header::COOKIE, lines_with_cookie), || 8),
                (rule, None)
            );
        }
    }

    #[test]
    fn cookie_set_by_the_instance_takes_precedence() {
        let (_, cookie) = policy("cookie:at").algorithm(&HeaderMap::new(), || 1);
        let cookie = cookie.expect("a cookie is issued");
        for (existing, lines) in [("at=mine; Path=/", 1), ("other=at=1", 2)] {
            let mut response =
                HeaderMap::from_iter([(header::SET_COOKIE, HeaderValue::from_static(existing))]);
            cookie.add_to(&mut response, false);
            assert_eq!(
                response.get_all(header::SET_COOKIE).iter().count(),
                lines,
                "{existing}"
            );
        }
    }
}
