//! Raises and disarms alarms. Both are idempotent.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::limits;

use super::super::{CommandError, refusal};
use super::Edit;
use crate::outcome::{CommandResult, Empty, RefusalKind};
use crate::record::meta::{self as records, AlarmKind, SetAlarm};

impl Edit<'_, '_> {
    pub(super) fn set_alarm(&mut self, request: &SetAlarm) -> Result<CommandResult, CommandError> {
        let Some(alarm) = request.alarm.filter(|alarm| alarm.kind() != AlarmKind::None) else {
            return Err(refusal(RefusalKind::Invalid, "the alarm type must be NOSPACE or CORRUPT").into());
        };
        match (self.cluster.alarms.binary_search(&alarm), request.raised) {
            (Ok(_), true) | (Err(_), false) => {}
            (Ok(index), false) => {
                self.cluster.alarms.remove(index);
                self.changed();
            }
            (Err(index), true) => {
                if records::namespace(&self.context.overlay, alarm.namespace)?.is_none() {
                    let text = format!("there is no namespace {}", alarm.namespace);
                    return Err(refusal(RefusalKind::NotFound, text).into());
                }
                if self.cluster.alarms.len() >= limits::ALARMS {
                    let text = format!("the limit of {} alarms is reached; disarm some", limits::ALARMS);
                    return Err(refusal(RefusalKind::LimitReached, text).into());
                }
                self.cluster.alarms.insert(index, alarm);
                self.changed();
            }
        }
        Ok(CommandResult::Empty(Empty {}))
    }
}
