//! Values that follow from a spec.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::policy::OrdinalRange;
use super::spec::{Launch, Spec, Traffic};
use super::workload::{Component, InstanceOverride, Listener, hook};

impl Spec {
    /// Looks up a component by name.
    pub fn component(&self, name: &str) -> Option<&Component> {
        self.components.iter().find(|component| component.name == name)
    }

    /// The number of shards of all components.
    pub fn shard_count(&self) -> usize {
        let shards = self.components.iter().map(|component| component.shards as usize);
        shards.sum()
    }

    /// The spec of the instances of a component. An empty name selects the service itself.
    pub fn part(&self, component: &str) -> Option<&Spec> {
        match component {
            "" => Some(self),
            name => self.component(name).map(|component| &component.spec),
        }
    }

    /// The components that `name` comes after, directly or not. Includes `name` only if there is a cycle.
    pub fn predecessors(&self, name: &str) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        let mut open = vec![name];
        while let Some(next) = open.pop() {
            let after = self.component(next).into_iter().flat_map(|next| &next.after);
            for earlier in after.map(String::as_str) {
                if found.insert(earlier) {
                    open.push(earlier);
                }
            }
        }
        found
    }

    /// Whether the instances keep copies of each other's data.
    pub fn is_replicated(&self) -> bool {
        let policy = self.volume.as_ref();
        self.roles.is_some() || policy.is_some_and(|policy| policy.replace_after_ms > 0)
    }

    /// Whether a component has this hook.
    pub fn has_hook(&self, name: &str) -> bool {
        let mut parts = self.components.iter();
        parts.any(|component| component.spec.hooks.contains_key(name))
    }

    /// The number of backups after which a restore drill is due; 0 if none ever is.
    pub fn drill_every(&self) -> u32 {
        self.backup.as_ref().map_or(0, |policy| policy.drill_every)
    }

    /// The longest time for which a component retains its archive. `None` if none has one.
    pub fn archive_retention_ms(&self) -> Option<u64> {
        let policies = self
            .components
            .iter()
            .filter_map(|component| component.spec.archive);
        policies.map(|policy| policy.retain_ms).max()
    }

    /// The overrides that apply to an ordinal, in increasing order of precedence.
    pub fn overrides_for(&self, ordinal: u32) -> impl Iterator<Item = &InstanceOverride> {
        let overrides = self.overrides.iter();
        overrides.filter(move |entry| entry.ordinals.contains(&ordinal))
    }

    /// How the instance with this ordinal is started.
    pub fn launch_for(&self, ordinal: u32) -> Cow<'_, Launch> {
        let mut launch = Cow::Borrowed(&self.launch);
        for entry in self.overrides_for(ordinal) {
            let launch = launch.to_mut();
            launch.environment.extend(entry.environment.clone());
            if !entry.command.is_empty() {
                launch.command.clone_from(&entry.command);
            }
            if entry.cpu_milli != 0 {
                launch.cpu_milli = entry.cpu_milli;
            }
            if entry.memory_bytes != 0 {
                launch.memory_bytes = entry.memory_bytes;
            }
        }
        launch
    }

    /// Whether a running instance of `old` has to restart to become one of this spec.
    pub fn restarts_instance(&self, old: &Spec, ordinal: u32) -> bool {
        let reloads = self.hooks.contains_key(hook::RECONFIGURE);
        let launch = self.launch_for(ordinal);
        let old_launch = old.launch_for(ordinal);
        let has_same_process =
            launch.has_process_of(&old_launch) || (reloads && launch.can_reload(&old_launch));
        !has_same_process || (self.files != old.files && !reloads)
    }

    /// Whether an instance of `old` has another template in this spec, with or without a restart.
    pub fn changes_instance(&self, old: &Spec, ordinal: u32) -> bool {
        let mut roles = self.roles.iter().zip(&old.roles);
        self.launch_for(ordinal) != old.launch_for(ordinal)
            || self.files != old.files
            || self.hooks != old.hooks
            || self.data_version != old.data_version
            || roles.any(|(new, old)| new.probe != old.probe)
    }

    /// Whether the change from `old` to this spec restarts any instance, also in a component.
    pub fn restarts_any(&self, old: &Spec) -> bool {
        self.any_instance(old, Spec::restarts_instance)
    }

    /// Whether this spec has other secrets than `old`, and the same files and hooks.
    pub fn changes_only_secrets(&self, old: &Spec) -> bool {
        old.launch.secrets != self.launch.secrets && (&old.files, &old.hooks) == (&self.files, &self.hooks)
    }

    /// Whether the change from `old` to this spec gives any instance another template, also in a component.
    pub fn changes_any(&self, old: &Spec) -> bool {
        self.any_instance(old, Spec::changes_instance)
    }

    fn any_instance(&self, old: &Spec, differs: fn(&Spec, &Spec, u32) -> bool) -> bool {
        let overrides = self.overrides.iter().chain(&old.overrides);
        let mut ordinals = overrides
            .flat_map(|entry| entry.ordinals.iter().copied())
            .chain([u32::MAX]);
        let in_component = |new: &Component| {
            old.part(&new.name)
                .is_some_and(|old| new.spec.any_instance(old, differs))
        };
        ordinals.any(|ordinal| differs(self, old, ordinal)) || self.components.iter().any(in_component)
    }

    /// The traffic settings for load balancers: those of the component that serves HTTP, with the listeners of
    /// all components and shards.
    pub fn published_traffic(&self) -> Traffic {
        // Without a listen address, a component with listeners or ports is the likeliest to face clients.
        let http = self.components.iter().max_by_key(|component| {
            let spec = &component.spec;
            (
                !spec.traffic.host_names.is_empty(),
                !spec.traffic.listen.is_empty(),
                !spec.traffic.listeners.is_empty(),
                !spec.launch.ports.is_empty(),
            )
        });
        let mut traffic = http.map_or(&self.traffic, |http| &http.spec.traffic).clone();
        traffic.component = http.map(|http| http.name.clone()).unwrap_or_default();
        traffic.listeners.clone_from(&self.traffic.listeners);
        for component in &self.components {
            for listener in &component.spec.traffic.listeners {
                traffic
                    .listeners
                    .extend((0..component.shards).filter_map(|shard| {
                        Some(Listener {
                            address: listener.address_for(shard)?,
                            component: component.name.clone(),
                            shard,
                            ..listener.clone()
                        })
                    }));
            }
        }
        traffic
    }

    /// The specs that have a program: those of the components, or else the service's own.
    pub fn programs(&self) -> impl Iterator<Item = &Spec> + Clone {
        let components = self.components.iter().map(|component| &component.spec);
        components.chain(self.components.is_empty().then_some(self))
    }

    /// Whether each of the service's sites has its own range of ordinals.
    pub fn has_ordinal_ranges(&self) -> bool {
        self.sites.iter().any(|share| share.ordinals.is_some())
    }

    /// The site whose range contains an ordinal.
    pub fn site_of_ordinal(&self, ordinal: u32) -> Option<&str> {
        let contains = |range: OrdinalRange| (range.first..=range.last).contains(&ordinal);
        let mut shares = self.sites.iter();
        Some(&shares.find(|share| share.ordinals.is_some_and(contains))?.name)
    }
}

impl OrdinalRange {
    /// The number of ordinals in the range.
    pub fn size(self) -> u64 {
        (u64::from(self.last) + 1).saturating_sub(self.first.into())
    }
}

impl Launch {
    /// Whether one of its secrets changes without a restart.
    pub fn reloads_secrets(&self) -> bool {
        self.secrets.iter().any(|secret| secret.reload)
    }

    /// Whether it differs from `old` only in secrets that are reloaded. The first secret gives an instance its private
    /// directory, and in a container the first file gives it a mount, so those need a restart.
    fn can_reload(&self, old: &Launch) -> bool {
        let without_reloaded = |launch: &Launch| {
            let mut launch = launch.clone();
            launch.secrets.retain(|secret| !secret.reload && !secret.registry);
            launch
        };
        let has_mount =
            |launch: &Launch| launch.driver != "exec" && launch.secrets.iter().any(|secret| secret.file);
        self.secrets.is_empty() == old.secrets.is_empty()
            && has_mount(self) == has_mount(old)
            && without_reloaded(self) == without_reloaded(old)
    }
}

impl Listener {
    /// The listen address for a shard, or `None` if that is not a valid `host:port`.
    pub fn address_for(&self, shard: u32) -> Option<String> {
        let (host, port) = self.address.rsplit_once(':')?;
        let port = port
            .parse::<u16>()
            .ok()
            .filter(|port| *port != 0 && !host.is_empty())?;
        Some(format!("{host}:{}", port.checked_add(shard.try_into().ok()?)?))
    }
}
