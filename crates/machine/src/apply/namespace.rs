//! Applies a key space's quota and retention settings.

use super::{CommandError, Context, refusal};
use crate::command::NamespaceSettings;
use crate::outcome::{CommandResult, Empty, RefusalKind};
use crate::record::Space;

/// Handles `NamespaceConfigure`. It may be delayed or duplicated, so settings of an older generation are
/// ignored.
pub(super) fn configure(
    context: &mut Context<'_>,
    space: Space,
    settings: &NamespaceSettings,
) -> Result<CommandResult, CommandError> {
    if settings.retain_revisions < 0 {
        let text = format!(
            "retain_revisions must not be negative, got {}",
            settings.retain_revisions
        );
        return Err(refusal(RefusalKind::Invalid, text).into());
    }
    let mut metadata = context.metadata(space)?.clone();
    let stored_generation = metadata.settings.map_or(0, |settings| settings.generation);
    if settings.generation >= stored_generation && metadata.settings.as_ref() != Some(settings) {
        metadata.settings = Some(*settings);
        context.set_metadata(space, metadata);
    }
    Ok(CommandResult::Empty(Empty {}))
}
