//! Read-only calls. They run in their entity's task, or beside it while that is in a handler that makes steps.

use super::batch::{check_effects, to_error};
use super::journal::Journal;
use super::table::Call;
use super::{Runtime, not_owner};
use crate::error::Outcome;
use crate::{Effects, Error, ErrorKind, HandlerError, Invocation, TypeInfo, v1};
use std::sync::Arc;

/// Fails if an entity's state is too new for this code.
pub(super) fn check_schema(
    name: &str,
    state: Option<&v1::EntityState>,
    info: &TypeInfo,
) -> Result<(), Error> {
    let stored = state.map_or(0, |state| state.schema);
    let known = info.schema;
    if stored > known && !info.name.is_empty() {
        let message = format!("{name} has state of schema {stored}, but its owner's code has schema {known}");
        return Err(Error::new(ErrorKind::Schema, message));
    }
    Ok(())
}

pub(super) fn stopped(name: &str, reason: &str) -> Error {
    Error::new(ErrorKind::Stopped, format!("{name} is stopped: {reason}"))
}

impl Runtime {
    /// Runs the handler of a read-only call. `task` is its entity's name if it runs in that entity's task.
    pub(super) async fn read(
        self: &Arc<Self>,
        call: &v1::EntityCall,
        state: Option<&v1::EntityState>,
        task: Option<&Arc<str>>,
    ) -> Outcome {
        let journal = Journal::unrecorded(self, task);
        let invocation = Invocation {
            is_read_only: true,
            ..super::actor::for_call(call, self.invocation(&call.entity, state, &journal))
        };
        let result = self.invoke(invocation, &journal).await;
        journal.close();
        if matches!(result, Err(HandlerError::Unimplemented(_)))
            && self.defers_to_other_code(&call.entity, &call.method)
        {
            return Err(super::actor::other_code());
        }
        let check = |mut effects: Effects| {
            check_effects(&effects, self.type_of(&call.entity)?).map_err(HandlerError::Invalid)?;
            let response = std::mem::take(&mut effects.response);
            let changed = || {
                format!(
                    "{} changes the entity, so it cannot be called read-only",
                    call.method
                )
            };
            (effects == Effects::default())
                .then_some(response)
                .ok_or_else(|| HandlerError::Invalid(changed()))
        };
        result.and_then(check).map_err(to_error)
    }

    /// Answers a read-only call from a copy of its own. It ends when its caller has gone.
    pub(super) async fn read_aside(self: Arc<Self>, mut call: Call) {
        let name = &call.request.entity;
        let read = async {
            let request = v1::LoadEntity {
                entity: name.clone(),
                journals: true,
                signals: true,
                children: true,
                ..Default::default()
            };
            let loaded = self.shared.store.load(request).await?;
            if loaded.epoch == 0 {
                return Err(not_owner());
            }
            if !loaded.stopped.is_empty() {
                return Err(stopped(name, &loaded.stopped));
            }
            check_schema(name, loaded.state.as_ref(), self.type_of(name)?)?;
            self.read(&call.request, loaded.state.as_ref(), None).await
        };
        let outcome = tokio::select! {
            biased;
            outcome = read => outcome,
            () = call.reply.closed() => return,
        };
        call.respond(outcome);
    }
}
