//! What the views of a service add if it uses sites: where each instance is, and how old each site's status is.
//!
//! The status comes from `Sites.List`, which a caller may not be allowed to use. The views then show
//! what the instances themselves record.

use crate::command::Session;
use crate::command::service::display::or_dash;
use crate::failure::Result;
use crate::output::{Output, Severity, Text, cell, time};
use holdfast_client::v1;
use serde::Serialize;
use std::collections::BTreeMap;

/// The sites of one service. Empty if it uses none, and then it adds nothing to any output.
#[derive(Debug, Default)]
pub struct ServiceSites {
    sites: BTreeMap<String, SiteStatus>,
    has_nodes: bool,
}

#[derive(Debug, Default, Serialize)]
struct SiteStatus {
    name: String,
    /// As in `SiteInfo`, or `unregistered`, or `unknown` if the sites could not be listed.
    state: String,
    draining: bool,
    status_age_ms: Option<u64>,
    /// Counts only the instances of this service.
    instances: usize,
    ready: usize,
}

/// The JSON output of a view, with the additional key `sites` if there are any.
#[derive(Serialize)]
struct WithSites<'a, T> {
    #[serde(flatten)]
    value: &'a T,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sites: Vec<&'a SiteStatus>,
}

impl ServiceSites {
    /// Fetches the status of a service's sites. Makes no request if nothing in the service names a site.
    pub async fn fetch(session: &Session, view: &v1::ServiceView) -> ServiceSites {
        let is_declared = view.spec.iter().any(|spec| !spec.sites.is_empty());
        if !is_declared && view.instances.iter().all(|instance| instance.site.is_empty()) {
            return ServiceSites::default();
        }
        let listed = session.call(session.cluster.sites()).await;
        ServiceSites::new(view, listed.ok().as_deref())
    }

    fn new(view: &v1::ServiceView, listed: Option<&[v1::SiteInfo]>) -> ServiceSites {
        let info = |name: &str| listed?.iter().find(|site| site.name == name);
        let declared = view.spec.iter().flat_map(|spec| &spec.sites);
        let mut sites: BTreeMap<_, _> = declared
            .map(|site| (site.name.clone(), SiteStatus::default()))
            .collect();
        let has_nodes = view.instances.iter().any(|instance| !instance.node.is_empty());
        // A host label that is named `site` does not by itself make a service use sites.
        let is_registered = |name: &str| !name.is_empty() && (listed.is_none() || info(name).is_some());
        if sites.is_empty()
            && !has_nodes
            && !view
                .instances
                .iter()
                .any(|instance| is_registered(&instance.site))
        {
            return ServiceSites::default();
        }
        for instance in view.instances.iter().filter(|instance| !instance.site.is_empty()) {
            let site = sites.entry(instance.site.clone()).or_default();
            site.instances += 1;
            site.ready += usize::from(instance.state() == v1::InstanceState::InstanceReady);
        }
        let missing = if listed.is_some() {
            "unregistered"
        } else {
            "unknown"
        };
        for (name, site) in &mut sites {
            let info = info(name);
            site.name.clone_from(name);
            site.state = info.map_or(missing, |info| &info.state).to_owned();
            site.draining = info.is_some_and(|info| info.draining);
            site.status_age_ms = info.and_then(|info| info.status_age_ms);
        }
        ServiceSites { sites, has_nodes }
    }

    /// Whether the service uses no sites.
    pub fn is_empty(&self) -> bool {
        self.sites.is_empty()
    }

    /// The additional columns of a table of instances.
    pub fn header(&self) -> &'static [&'static str] {
        match (self.is_empty(), self.has_nodes) {
            (true, _) => &[],
            (false, false) => &["SITE"],
            (false, true) => &["SITE", "NODE"],
        }
    }

    /// The cells of an instance in those columns.
    pub fn cells(&self, instance: &v1::Instance) -> impl Iterator<Item = Text> {
        let cells = [or_dash(&instance.site), or_dash(&instance.node)];
        cells.into_iter().take(self.header().len())
    }

    /// Renders the sites, unless there are none.
    pub fn table(&self, output: &Output) -> Option<String> {
        let rows = self.sites.values().map(|site| {
            vec![
                cell(&site.name),
                state_cell(&site.state, site.draining),
                age(site.status_age_ms),
                cell(format!("{}/{}", site.ready, site.instances)),
            ]
        });
        (!self.is_empty()).then(|| output.table(&["SITE", "STATE", "STATUS AGE", "READY"], rows.collect()))
    }

    /// Describes the sites whose instances may be out of reach.
    pub fn warnings(&self) -> Vec<String> {
        let used = self.sites.values().filter(|site| site.instances > 0);
        used.filter_map(|site| describe_outage(&site.name, &site.state, site.status_age_ms))
            .collect()
    }

    /// Like [`Output::show`], with the sites added to the JSON.
    pub fn show<T: Serialize>(
        &self,
        output: &Output,
        value: &T,
        text: impl FnOnce(&Output) -> String,
    ) -> Result {
        let sites = self.sites.values().collect();
        output.show(&WithSites { value, sites }, text)
    }
}

/// The state of a site.
pub fn state(site: &v1::SiteInfo) -> Text {
    state_cell(&site.state, site.draining)
}

fn state_cell(state: &str, is_draining: bool) -> Text {
    let known = v1::SiteState::from_name(state);
    let severity = match (known, is_draining) {
        (v1::SiteState::Unreachable, _) => Severity::Bad,
        (v1::SiteState::Degraded, _) | (_, true) => Severity::Warn,
        (v1::SiteState::Ready, _) => Severity::Good,
        _ => Severity::Plain,
    };
    match (known, is_draining) {
        (_, false) => Text::styled(state, severity),
        (v1::SiteState::Ready, true) => Text::styled("draining", severity),
        (_, true) => Text::styled(format!("{state}, draining"), severity),
    }
}

/// The age of a status report.
pub fn age(age_ms: Option<u64>) -> Text {
    or_dash(&age_ms.map(time).unwrap_or_default())
}

/// Describes a site if some of its hosts are unreachable.
pub fn warning(site: &v1::SiteInfo) -> Option<String> {
    describe_outage(&site.name, &site.state, site.status_age_ms)
}

fn describe_outage(name: &str, state: &str, age_ms: Option<u64>) -> Option<String> {
    match (v1::SiteState::from_name(state), age_ms) {
        (v1::SiteState::Unreachable, Some(age_ms)) => Some(format!(
            "site {name} is unreachable; its status is {} old",
            time(age_ms)
        )),
        (v1::SiteState::Unreachable, None) => Some(format!("site {name} is unreachable")),
        (v1::SiteState::Degraded, _) => Some(format!("some hosts of site {name} are unreachable")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    fn view() -> v1::ServiceView {
        let instance = |site: &str| v1::Instance {
            site: site.to_owned(),
            state: v1::InstanceState::InstanceReady.into(),
            ..Default::default()
        };
        v1::ServiceView {
            instances: vec![instance("east"), instance("west"), instance("")],
            ..Default::default()
        }
    }

    #[test]
    fn a_label_alone_adds_nothing() {
        let sites = ServiceSites::new(&view(), Some(&[]));
        assert!(sites.header().is_empty() && sites.table(&Output::new(Format::Table)).is_none());
    }

    #[test]
    fn shows_the_age_of_each_status() {
        let west = v1::SiteInfo {
            name: "west".to_owned(),
            state: "unreachable".to_owned(),
            status_age_ms: Some(180_000),
            ..Default::default()
        };
        let sites = ServiceSites::new(&view(), Some(&[west]));
        assert_eq!(
            sites.table(&Output::new(Format::Table)).expect("sites"),
            "SITE   STATE          STATUS AGE   READY\n\
             east   unregistered   -            1/1\n\
             west   unreachable    3 min        1/1"
        );
        assert_eq!(
            sites.warnings(),
            ["site west is unreachable; its status is 3 min old"]
        );
    }

    #[test]
    fn works_without_the_list_of_sites() {
        let mut view = view();
        view.instances[0].node = "n1".to_owned();
        let sites = ServiceSites::new(&view, None);
        assert_eq!(sites.header(), ["SITE", "NODE"]);
        assert_eq!(
            sites.cells(&view.instances[0]).collect::<Vec<_>>(),
            ["east", "n1"].map(cell)
        );
        assert_eq!(sites.sites["west"].state, "unknown");
    }
}
