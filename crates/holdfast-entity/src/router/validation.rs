//! Classifies calls, and checks their names and sizes.

use crate::limits::{self, ENTITY_DEPTH, ENTITY_PAYLOAD_BYTES, ENTITY_REQUEST_ID_BYTES};
use crate::v1::{self, EntityCallKind};
use crate::{Error, ErrorKind};

/// Whether the call is answered once it is stored.
pub(crate) fn is_one_way(call: &v1::EntityCall) -> bool {
    matches!(call.kind(), EntityCallKind::CallSend | EntityCallKind::CallSignal)
}

pub(crate) fn is_write(call: &v1::EntityCall) -> bool {
    call.kind() == EntityCallKind::CallDurable || is_one_way(call)
}

pub(crate) fn check_size(what: &str, size: usize, limit: usize) -> Result<(), String> {
    if size > limit {
        return Err(format!("{what} has {size} bytes, but the limit is {limit}"));
    }
    Ok(())
}

/// Like [`check_size`], for the application's data.
pub(crate) fn check_data_size(what: &str, size: usize, limit: usize) -> Result<(), String> {
    check_size(what, size, limit)
        .map_err(|text| format!("{text}; keep large data in an object store or a database, and use its key"))
}

/// Checks the size of an argument, a response or a step's result.
pub(crate) fn check_payload(what: &str, size: usize) -> Result<(), Error> {
    check_data_size(what, size, ENTITY_PAYLOAD_BYTES).map_err(|text| Error::new(ErrorKind::Invalid, text))
}

/// Validates a call.
///
/// # Errors
///
/// `Invalid` for a wrong name or size; `Cycle` if the entity is in the chain of a call that waits for it.
pub fn check_call(call: &v1::EntityCall) -> Result<(), Error> {
    let check = || {
        let kind =
            EntityCallKind::try_from(call.kind).map_err(|_| format!("unknown kind of call {}", call.kind))?;
        limits::split(&call.entity)?;
        if kind != EntityCallKind::CallWake {
            limits::check_identifier("a method", &call.method)?;
        }
        check_data_size("the payload", call.payload.len(), ENTITY_PAYLOAD_BYTES)?;
        check_size(
            "the request ID",
            call.request_id.len().max(call.signaled_request_id.len()),
            ENTITY_REQUEST_ID_BYTES,
        )?;
        if call.chain.len() > ENTITY_DEPTH {
            return Err(format!(
                "a chain of calls can have at most {ENTITY_DEPTH} entities"
            ));
        }
        call.chain
            .iter()
            .try_for_each(|name| limits::split(name).map(drop))?;
        Ok(kind)
    };
    let kind = check().map_err(|message| Error::new(ErrorKind::Invalid, message))?;
    if !is_one_way(call) && kind != EntityCallKind::CallWake && call.chain.contains(&call.entity) {
        let message = format!("cycle of calls: {} -> {}", call.chain.join(" -> "), call.entity);
        return Err(Error::new(ErrorKind::Cycle, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(change: impl FnOnce(&mut v1::EntityCall)) -> Result<(), ErrorKind> {
        let mut call = v1::EntityCall {
            entity: "cart/1".into(),
            method: "add".into(),
            ..Default::default()
        };
        change(&mut call);
        check_call(&call).map_err(|error| error.kind)
    }

    #[test]
    fn malformed_calls_are_invalid() {
        assert_eq!(check(|call| call.payload = vec![0; ENTITY_PAYLOAD_BYTES]), Ok(()));
        let changes: [fn(&mut v1::EntityCall); 6] = [
            |call| call.entity = "cart".into(),
            |call| call.method = crate::EXPIRE.into(),
            |call| call.kind = 99,
            |call| call.payload = vec![0; ENTITY_PAYLOAD_BYTES + 1],
            |call| call.request_id = "x".repeat(ENTITY_REQUEST_ID_BYTES + 1),
            |call| call.chain = vec!["a/b".into(); ENTITY_DEPTH + 1],
        ];
        assert_eq!(changes.map(check), [Err(ErrorKind::Invalid); 6]);
    }

    #[test]
    fn only_a_call_that_waits_can_complete_a_cycle() {
        let in_chain = |kind: EntityCallKind| {
            check(|call| (call.chain, call.kind) = (vec!["cart/1".into(), "cart/2".into()], kind.into()))
        };
        assert_eq!(in_chain(EntityCallKind::CallDurable), Err(ErrorKind::Cycle));
        assert_eq!(in_chain(EntityCallKind::CallRead), Err(ErrorKind::Cycle));
        assert_eq!(in_chain(EntityCallKind::CallSend), Ok(()));
    }
}
