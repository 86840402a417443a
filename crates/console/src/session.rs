//! Login sessions, which keep a visitor's service token in this process and give the browser a random id.
//!
//! Browsers send a cookie to every port of a host, and so to users' services. The id is useless outside this
//! console, and logging out invalidates it. A session grants nothing itself: the gate checks its token on each call.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::HeaderValue;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use tokio::time::Instant;

/// Time from login until a session ends.
pub(crate) const LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of sessions. A login beyond it ends the oldest.
const MAX_SESSIONS: usize = 4096;
/// Maximum number of sessions of one token, so that one user cannot end the sessions of all others.
const MAX_SESSIONS_PER_TOKEN: usize = 32;

/// One login.
#[derive(Clone)]
pub(crate) struct Session {
    /// The `authorization` metadata of the visitor's calls.
    pub(crate) authorization: HeaderValue,
    /// The value that the visitor's forms must contain.
    pub(crate) form_token: String,
    started: Instant,
}

/// The sessions of one node, by the hash of their id, so that the time of a lookup reveals nothing about an id.
#[derive(Default)]
pub(crate) struct Sessions {
    open: Mutex<BTreeMap<Vec<u8>, Session>>,
    /// When each principal with a client certificate, which needs no session, was last recorded as logging in.
    visits: Mutex<BTreeMap<String, Instant>>,
}

impl Sessions {
    /// Starts a session and returns its id.
    pub(crate) fn open(&self, authorization: HeaderValue, now: Instant) -> String {
        let mut sessions = self.open.lock();
        sessions.retain(|_, session| now < session.started + LIFETIME);
        evict_oldest(&mut sessions, MAX_SESSIONS_PER_TOKEN, |session| {
            session.authorization == authorization
        });
        evict_oldest(&mut sessions, MAX_SESSIONS, |_| true);
        let id = random_token();
        let session = Session {
            authorization,
            form_token: random_token(),
            started: now,
        };
        sessions.insert(hash(&id), session);
        id
    }

    pub(crate) fn get(&self, id: &str, now: Instant) -> Option<Session> {
        let session = self.open.lock().get(&hash(id)).cloned();
        session.filter(|session| now < session.started + LIFETIME)
    }

    /// Whether a request with a client certificate counts as a login: it is the first within a session's lifetime.
    pub(crate) fn is_new_visit(&self, principal: &str, now: Instant) -> bool {
        let mut visits = self.visits.lock();
        visits.retain(|_, started| now < *started + LIFETIME);
        !visits.contains_key(principal)
            && visits.len() < MAX_SESSIONS
            && visits.insert(principal.to_owned(), now).is_none()
    }

    pub(crate) fn close(&self, id: &str) {
        self.open.lock().remove(&hash(id));
    }
}

/// Removes the oldest of the selected sessions if there are `limit` of them.
fn evict_oldest(sessions: &mut BTreeMap<Vec<u8>, Session>, limit: usize, select: impl Fn(&Session) -> bool) {
    let selected = || sessions.iter().filter(|(_, session)| select(session));
    let oldest = selected().min_by_key(|(_, session)| session.started);
    let evicted = oldest.filter(|_| selected().count() >= limit);
    if let Some(key) = evicted.map(|(key, _)| key.clone()) {
        sessions.remove(&key);
    }
}

/// Hashes a secret for comparison.
pub(crate) fn hash(secret: &str) -> Vec<u8> {
    digest(&SHA256, secret.as_bytes()).as_ref().to_vec()
}

/// 256 bits from the operating system. The generator of `Env` is not cryptographic.
pub(crate) fn random_token() -> String {
    let mut bytes = [0; 32];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.expect("the operating system provides random numbers");
    URL_SAFE_NO_PAD.encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_ends_at_logout_or_expiry() {
        let sessions = Sessions::default();
        let now = Instant::now();
        let [first, second] = [(); 2].map(|()| sessions.open(HeaderValue::from_static("a"), now));
        sessions.close(&first);
        assert!(sessions.get(&first, now).is_none());
        assert!(sessions.get(&second, now + LIFETIME / 2).is_some());
        assert!(sessions.get(&second, now + LIFETIME).is_none());
    }

    #[test]
    fn repeated_logins_end_only_the_sessions_of_the_same_token() {
        let sessions = Sessions::default();
        let now = Instant::now();
        let other = sessions.open(HeaderValue::from_static("other"), now);
        let login = |n| sessions.open(HeaderValue::from_static("a"), now + Duration::from_millis(n));
        let ids: Vec<String> = (0..5000).map(login).collect();
        assert!(sessions.get(&other, now).is_some());
        let live = ids.iter().filter(|id| sessions.get(id, now).is_some());
        assert!(live.eq(&ids[ids.len() - MAX_SESSIONS_PER_TOKEN..]));
    }
}
