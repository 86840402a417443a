//! Refuses an image with a `VOLUME` in a service that keeps no data, unless its file says that the data may go. Such an
//! instance would otherwise be replaced by an empty one at the next update or move.

use std::collections::BTreeMap;
use std::path::Path;

/// The driver's setting, which is `discard` or `refuse`.
const SETTING: &str = "volumes";
const REFUSE: &str = "refuse";

/// Gives the setting the default that the controllers have chosen for the version.
pub fn with_volume_rule(mut settings: BTreeMap<String, String>, refuses: bool) -> BTreeMap<String, String> {
    if refuses {
        settings
            .entry(SETTING.to_owned())
            .or_insert_with(|| REFUSE.to_owned());
    }
    settings
}

/// Checks an image's `declared` volumes. One at a path that is `mounted` from the host is not the instance's data.
pub fn check<'a>(
    settings: &BTreeMap<String, String>,
    declared: &[String],
    mounted: impl Iterator<Item = &'a String> + Clone,
) -> Result<(), String> {
    let is_own = |volume: &&String| mounted.clone().all(|path| Path::new(path) != Path::new(volume));
    match declared.iter().find(is_own) {
        Some(volume) if settings.get(SETTING).is_some_and(|rule| rule == REFUSE) => Err(format!(
            "the image has the VOLUME {volume}; add `volume = {{}}` to keep its data, or `settings.volumes = \"discard\"` if it may \
             be lost whenever an instance is replaced"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_needs_a_decision_unless_the_host_provides_it() {
        let is_accepted = |setting: Option<&str>, refuses, mounted: &[String]| {
            let settings = setting.map(|value| (SETTING.to_owned(), value.to_owned()));
            let settings = with_volume_rule(settings.into_iter().collect(), refuses);
            check(&settings, &["/data/".to_owned()], mounted.iter()).is_ok()
        };
        assert!(!is_accepted(None, true, &["/other".to_owned()]));
        assert!(is_accepted(None, true, &["/data".to_owned()]));
        assert!(is_accepted(Some("discard"), true, &[]));
        assert!(is_accepted(None, false, &[]));
    }
}
