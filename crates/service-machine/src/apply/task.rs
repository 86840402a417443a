//! Commands for tasks, and for the services that wait for one.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@machine::apply`]).

use types::limits;

use super::{Edit, allocated, check_size, truncate_text};
use crate::task::{Prerequisite, StartRun};
use crate::{Desired, Spec, read};
use machine::apply::{CommandError, refusal};
use machine::outcome::{CommandResult, Empty, RefusalKind};

impl Edit<'_, '_> {
    pub(super) fn start_run(&mut self, request: &StartRun) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        check_size("token", request.token.len(), limits::SERVICE_TEXT_BYTES)?;
        if request.token.is_empty() {
            return Err(refusal(RefusalKind::Invalid, "a run requires a token").into());
        }
        if self.desired_spec()?.task.is_none() {
            return Err(refusal(
                RefusalKind::Stale,
                "the service is no task; its file lacks `[task]`",
            )
            .into());
        }
        let operations = read::operations(&self.context.overlay, self.space)?;
        if let Some(existing) = operations.iter().find(|existing| existing.token == request.token) {
            return Ok(allocated(existing.id, 0));
        }
        if self.service.desired() == Desired::Paused {
            return Err(refusal(RefusalKind::Stale, "the task is paused").into());
        }
        let id = self.new_operation(request.operation(self.service.restore_epoch))?;
        Ok(allocated(id, 0))
    }

    pub(super) fn set_prerequisite(&mut self, request: &Prerequisite) -> Result<CommandResult, CommandError> {
        let stored = self.service.prerequisite.as_ref();
        // A deposed leader's report can arrive late.
        let has_succeeded =
            stored.is_some_and(|stored| stored.succeeded && stored.version == request.version);
        if request.version == self.service.version && !has_succeeded {
            if request.succeeded || request.failed {
                self.record_event(0, "", "", &request.text);
            }
            self.service.prerequisite = Some(Prerequisite {
                text: truncate_text(&request.text),
                ..request.clone()
            });
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Rejects a spec that would turn a task into a service, or the reverse.
    pub(super) fn check_same_kind(&mut self, spec: &Spec) -> Result<(), CommandError> {
        if self.desired_spec()?.task.is_some() != spec.task.is_some() {
            let text = "`[task]` cannot be added or removed; delete the service first, or use another name";
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        Ok(())
    }
}
