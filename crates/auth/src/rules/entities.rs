//! The rules of entities.

use proto::v1;

use super::Rule;
use super::native::{on_service, service};
use crate::permission::Resource::Entities;
use crate::permission::Verb::{Attach, Delete, Operate, Read, Write};

fn selected(message: u64) -> String {
    match message {
        0 => "all parked messages".to_owned(),
        id => format!("parked message {id}"),
    }
}

fn cancelled(request: &v1::CancelMessagesRequest) -> String {
    match request.message {
        0 if request.method.is_empty() => "all pending messages".to_owned(),
        0 => format!("the pending messages for {}", request.method),
        id if request.force => format!("message {id}, forced"),
        id => format!("message {id}"),
    }
}

/// The rules of `Entities`. A call is data, like a write to a key, and is not audited.
pub(super) fn callers() -> Vec<Rule> {
    vec![
        service!("Call", CallEntityRequest, Write Entities),
        service!("GetRoutes", ApplicationRequest, Write Entities),
        service!("GetApplication", ApplicationRequest, Read Entities),
        service!("List", ListEntitiesRequest, Read Entities),
        service!("Get", EntityRequest, Read Entities),
        service!("Delete", EntityRequest, Delete Entities, |r| ", entity {}", r.entity),
        service!("Resume", EntityRequest, Operate Entities, |r| ", entity {}", r.entity),
        service!("RetryParked", ParkedMessagesRequest, Operate Entities, |r| ", entity {}, {}", r.entity, selected(r.message)),
        service!("DropParked", ParkedMessagesRequest, Operate Entities, |r| ", entity {}, {}", r.entity, selected(r.message)),
        service!("GetResult", EntityRequestId, Write Entities),
        service!("CancelRequest", EntityRequestId, Write Entities),
        service!("CancelMessages", CancelMessagesRequest, Operate Entities, |r| ", entity {}, {}", r.entity, cancelled(&r)),
    ]
}

/// The rules of `EntityStore`. A batch starts with the fields of `ApplicationRequest`, so its entries need not be
/// decoded twice. The rate limit does not apply, because members would lose their leases.
pub(super) fn members() -> Vec<Rule> {
    vec![
        service!("Attach", MemberHeartbeat, Attach Entities).long_lived(),
        service!("Load", ApplicationRequest, Attach Entities),
        service!("Commit", ApplicationRequest, Attach Entities),
        service!("Scan", ScanEntitiesRequest, Attach Entities),
        service!("CheckReplay", CheckReplayRequest, Attach Entities),
    ]
}
