//! The names of entities, the shard that a name belongs to, and the limits that members and controllers both enforce.

/// Maximum length of an entity's type or of a method, in bytes.
pub const ENTITY_TYPE_BYTES: usize = 64;
/// Maximum length of an entity's ID, in bytes.
pub const ENTITY_ID_BYTES: usize = 256;
/// Maximum length of a call's request ID or of a timer's name, in bytes.
pub const ENTITY_REQUEST_ID_BYTES: usize = 128;
/// Maximum size of an entity's state, in bytes.
pub const ENTITY_STATE_BYTES: usize = 256 * 1024;
/// Maximum size of the payload of an entity's call, response, message or timer, in bytes.
pub const ENTITY_PAYLOAD_BYTES: usize = 256 * 1024;
/// Number of an entity's pending and parked messages and timers at which callers cannot add more. It is also the maximum
/// number of its parked messages, and half the maximum number of its timers.
pub const ENTITY_MAILBOX_MESSAGES: usize = 256;
/// Size of the payloads in an entity's mailbox at which callers cannot add more, in bytes.
pub const ENTITY_MAILBOX_BYTES: usize = 512 * 1024;
/// Default size of an application's messages and invocations at which callers cannot add more, in bytes.
pub const ENTITY_BACKLOG_BYTES: u64 = 1024 * 1024 * 1024;
/// Number of an invocation's steps, including reads and retries, at which the next fails. As many more remain for compensating.
pub const ENTITY_JOURNAL_STEPS: u32 = 10_000;
/// Size of an invocation's journal at which its next step fails, in bytes. As much more remains for compensating.
pub const ENTITY_JOURNAL_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum size of the progress that an invocation publishes, in bytes.
pub const ENTITY_PROGRESS_BYTES: usize = 4 * 1024;
/// Number of an application's succeeded invocations that its history keeps, and of the other finished ones.
pub const ENTITY_HISTORY: u64 = 1000;
/// Maximum number of calls that one handler of an entity has in flight. Further ones wait.
pub const ENTITY_CONCURRENT_CALLS: usize = 128;
/// Maximum of the limit on how many steps with one name run at once.
pub const ENTITY_STEP_CONCURRENCY: u32 = 256;
/// Maximum number of handlers that a member declares. With more, a rolling update does not consider them.
pub const ENTITY_METHODS: usize = 1024;
/// Maximum number of entities that a member reports as still running after their shards have moved.
pub const ENTITY_FINISHING: usize = 4096;
/// Delay before the first retry of an entity's message or step, in milliseconds. Each further one waits four times as long.
pub const ENTITY_RETRY_MIN_MS: u64 = 250;
/// Longest delay before a retry of an entity's message or step, in milliseconds.
pub const ENTITY_RETRY_MAX_MS: u64 = 60 * 1000;
/// Time after which a parked timer is retried, in milliseconds.
pub const ENTITY_PARKED_TIMER_MS: u64 = 30 * 1000;
/// Maximum number of messages, timers and other actions in one commit of an entity.
pub const ENTITY_ACTIONS: usize = 256;
/// Maximum number of an entity's calls and messages that are committed together.
pub const ENTITY_UPDATE_HANDLERS: usize = 32;
/// Maximum number of entities in one load or commit.
pub const ENTITY_BATCH: usize = 1024;
/// Maximum size of one commit of entities, in bytes.
pub const ENTITY_COMMIT_BYTES: usize = 1536 * 1024;
/// Maximum number of an entity's watchers.
pub const ENTITY_WATCHERS: usize = 64;
/// Maximum depth of a supervision tree, and of a chain of calls between entities.
pub const ENTITY_DEPTH: usize = 16;
/// Maximum number of restarts that a supervision policy allows per window.
pub const ENTITY_RESTARTS: usize = 100;
/// Maximum length of the stored description of a handler's failure, in bytes.
pub const ENTITY_ERROR_BYTES: usize = 1024;
/// Maximum number of an application's shards.
pub const ENTITY_SHARDS: usize = 1024;
/// Maximum number of an application's members.
pub const ENTITY_MEMBERS: usize = 256;
/// Maximum number of an application's entity types.
pub const ENTITY_TYPES: usize = 256;
/// Default time for which the response to a request ID that its caller has chosen is remembered at least, in milliseconds.
pub const ENTITY_CHOSEN_RETENTION_MS: u64 = 24 * 60 * 60 * 1000;
/// The same for a generated request ID.
pub const ENTITY_RESPONSE_RETENTION_MS: u64 = 5 * 60 * 1000;
/// Maximum of `entities.request_retention`, in milliseconds.
pub const ENTITY_RESPONSE_RETENTION_MAX_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Time after its last heartbeat at which a member loses its shards, in milliseconds.
pub const ENTITY_MEMBER_LEASE_MS: u64 = 4 * 1000;
/// Time in which a member whose stream has broken must attach again, in milliseconds.
pub const ENTITY_MEMBER_GRACE_MS: u64 = 400;
/// Lifetime of a ticket for direct calls of entities, in milliseconds.
pub const ENTITY_TICKET_MS: u64 = 30 * 1000;
/// How far ahead a member finds the messages and timers of its entities, in milliseconds.
pub const ENTITY_SCAN_HORIZON_MS: u64 = 1500;

/// The message of the rejection with which a cancelled request or step ends.
pub const CANCELLED: &str = "the request was cancelled";
/// The message of the rejection with which a wait for a signal ends at its timeout.
pub const TIMED_OUT: &str = "no signal arrived in time";
/// The start of the name of the timer that is one run of a schedule.
pub const SCHEDULED_RUN: &str = "$run:";

/// Returns the delay before the next attempt of a message or a step that has failed `earlier` times before this one.
pub fn retry_delay_ms(earlier: u32) -> u64 {
    let factor = 4_u64.saturating_pow(earlier);
    ENTITY_RETRY_MIN_MS
        .saturating_mul(factor)
        .min(ENTITY_RETRY_MAX_MS)
}

/// Splits `TYPE/ID`.
///
/// # Errors
///
/// A description of what is wrong with the name.
pub fn split(name: &str) -> Result<(&str, &str), String> {
    let (kind, id) = name.split_once('/').ok_or("an entity's name must be TYPE/ID")?;
    check_identifier("an entity's type", kind)?;
    if !(1..=ENTITY_ID_BYTES).contains(&id.len()) || id.contains(char::is_control) {
        return Err(format!(
            "an entity's ID must be 1 to {ENTITY_ID_BYTES} bytes without control characters"
        ));
    }
    Ok((kind, id))
}

/// Validates the name of a type or a method.
///
/// # Errors
///
/// A description of the rule, which starts with `what`.
pub fn check_identifier(what: &str, name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if (1..=ENTITY_TYPE_BYTES).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "{what} must be 1 to {ENTITY_TYPE_BYTES} ASCII letters, digits, dashes or underscores"
    ))
}

/// Returns the shard of an entity, among `shards`: the 64-bit FNV-1a hash of its name, with the upper half folded into the
/// lower by XOR, modulo `shards`. Callers and controllers must agree on it, so it never changes.
pub fn shard(name: &str, shards: usize) -> usize {
    let hash = name_hash(name);
    ((hash ^ (hash >> 32)) % shards.max(1) as u64) as usize
}

/// Returns the 64-bit FNV-1a hash of an entity's name.
pub fn name_hash(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_validated() {
        assert_eq!(split("cart/a/b c"), Ok(("cart", "a/b c")));
        let long = format!("cart/{}", "x".repeat(ENTITY_ID_BYTES + 1));
        for name in ["cart", "/1", "cart/", "my cart/1", "cart/\n", "$x/1", &long] {
            assert!(split(name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn shards_are_stable_and_even() {
        // FNV-1a of "a" is af63dc4c8601ec8c.
        assert_eq!(shard("a", 1024), (0xdc4c ^ 0xec8c) % 1024);
        let mut counts = [0; 64];
        (0..64_000).for_each(|id| counts[shard(&format!("cart/{id}"), 64)] += 1);
        assert!(
            counts.iter().all(|count| (800..1200).contains(count)),
            "{counts:?}"
        );
    }
}
