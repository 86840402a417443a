//! Lists a repository's sets by their user-visible numbers.

use std::cmp::Reverse;

use repository::{CatalogEntry, Error, Repository, SetId, SetManifest};

/// Returns all sets, newest first. Of sets that were published concurrently under the same number, only one
/// is returned, preferably a readable one.
pub(crate) async fn sets(repository: &Repository) -> Result<Vec<CatalogEntry<SetId, SetManifest>>, Error> {
    let mut found = repository.sets().await?;
    found.sort_by_key(|set| (Reverse(set.id.number), set.content.is_err()));
    found.dedup_by_key(|set| set.id.number);
    Ok(found)
}
