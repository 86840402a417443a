//! Queries on the model, for assertions.

use service_machine::{Instance, instance_name};

use super::World;

impl World {
    pub fn instance(&self, id: u64) -> &Instance {
        self.records.instance(id).expect("the instance exists")
    }

    pub fn name(&self, id: u64) -> String {
        instance_name(self.instance(id))
    }

    /// The journal's entries with one of `actions`, as `ACTION NAME`.
    pub fn journal(&self, actions: &[&str]) -> Vec<String> {
        let entries = self
            .programs
            .journal
            .iter()
            .filter(|(_, action, _)| actions.contains(&action.as_str()));
        entries
            .map(|(_, action, name)| format!("{action} {name}"))
            .collect()
    }

    /// Counts the data directories on all hosts.
    pub fn directories(&self) -> usize {
        self.hosts
            .values()
            .map(|host| host.agent.report().directories.len())
            .sum()
    }
}
