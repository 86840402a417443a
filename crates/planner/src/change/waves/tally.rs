//! What the gates need to know about the members of a component, shard by shard.

use service_machine::{Instance, InstanceIntent, InstanceState};

use super::{Member, Shard, Waves};
use crate::change::instances_of;
use crate::services::sites::is_awaited;
use crate::services::{HostView, ProcessStatus};
use crate::sum::{Greatest, Least, sum_struct};

sum_struct! {
    /// Counts of members.
    pub(in crate::change) struct Tally {
        pub(in crate::change) offline: usize,
        /// Their step is running.
        pub(in crate::change) moving: usize,
        /// They have finished, and are ready.
        pub(in crate::change) updated: usize,
        pub(in crate::change) updated_since_ms: Greatest<u64>,
        /// They are stale, and get traffic.
        pub(in crate::change) serving_stale: usize,
        /// A member with data that has failed beyond the exposure: its shard, its index there, and its instance's id.
        pub(in crate::change) first_failed_outside: Least<(u32, usize, u64)>,
        /// A shard that could hand over the role of its primary, which is in the site of the service's current wave.
        pub(super) first_to_yield: Least<u32>,
        /// In the order of [`Waves::tracks`].
        pub(in crate::change) tracks: Vec<Selection>,
    }
}

sum_struct! {
    /// Counts of the members that a track's waves select, up to the current one. *The site* is that wave's, if it has one.
    pub(in crate::change) struct Selection {
        pub(in crate::change) members: usize,
        pub(in crate::change) unfinished: usize,
        pub(in crate::change) online: usize,
        pub(in crate::change) online_since_ms: Greatest<u64>,
        /// Online and finished, but not known to be ready now.
        pub(in crate::change) unheard: usize,
        pub(super) in_site: usize,
        pub(in crate::change) online_in_site: usize,
        /// The component's instances in the site, whether or not they are selected.
        pub(in crate::change) site_instances: usize,
        /// Those of them that are awaited.
        pub(in crate::change) site_awaited: usize,
    }
}

fn is_online(member: &&Member<'_>) -> bool {
    member.instance.intent() != InstanceIntent::Offline
}

impl Waves<'_> {
    /// Counts the group with this shard number. `shard` is `None` if it is not one of the desired shards.
    pub(super) fn count(&self, number: u32, shard: Option<&Shard<'_>>, hosts: &HostView) -> Tally {
        let all = self.reader.all;
        let Some(group) = self.reader.group(number) else {
            return Tally::default();
        };
        let members = shard.into_iter().flat_map(|shard| &shard.members);
        let status = group.map_or(&all.service.status, |group| &group.status);
        let updated = members
            .clone()
            .filter(|member| member.has_finished() && member.is_ready());
        let is_moving = |member: &&Member| member.has_started() && !member.has_finished();
        let is_serving_stale =
            |member: &&Member| member.is_stale && member.is_ready() && status.routes_to(member.instance);
        let failed_outside = members.clone().enumerate().find(|(_, member)| {
            let instance = member.instance;
            member.is_stale
                && !member.is_exposed
                && instance.pinned
                && instance.state() == InstanceState::Failed
        });
        let may_yield = shard.zip(self.own.site()).is_some_and(|(shard, site)| {
            let last = shard.members.last();
            last.is_some_and(|last| last.is_primary && last.instance.site == site)
                && shard.can_switch_over(self.part)
        });
        let tracks = self.tracks().enumerate().map(|(index, track)| {
            let selected = members.clone().filter(|member| match index.checked_sub(1) {
                None => member.wave <= track.current,
                Some(counting) => member.is_counted[counting],
            });
            let is_in_site = |instance: &&Instance| track.site() == Some(&instance.site);
            let is_away = |instance: &&Instance| {
                let host = hosts.get(&instance.host);
                host.is_some_and(|host| is_awaited(instance, host))
            };
            let online = selected.clone().filter(is_online);
            let finished = online.clone().filter(|member| member.has_finished());
            let site_instances = instances_of(all, group).filter(is_in_site);
            Selection {
                members: selected.clone().count(),
                unfinished: selected.clone().filter(|member| !member.has_finished()).count(),
                online: online.clone().count(),
                online_since_ms: Greatest(online.clone().map(|member| member.instance.since_ms).max()),
                unheard: finished
                    .filter(|member| !is_heard(member.instance, hosts))
                    .count(),
                in_site: selected.filter(|member| is_in_site(&member.instance)).count(),
                online_in_site: online.filter(|member| is_in_site(&member.instance)).count(),
                site_instances: site_instances.clone().count(),
                site_awaited: site_instances.filter(is_away).count(),
            }
        });
        Tally {
            tracks: tracks.collect(),
            offline: members.clone().filter(|member| !is_online(member)).count(),
            moving: members.clone().filter(is_moving).count(),
            updated: updated.clone().count(),
            updated_since_ms: Greatest(updated.map(|member| member.instance.since_ms).max()),
            serving_stale: members.filter(is_serving_stale).count(),
            first_failed_outside: Least(
                failed_outside.map(|(index, member)| (number, index, member.instance.id)),
            ),
            first_to_yield: Least(may_yield.then_some(number)),
        }
    }
}

/// Whether an instance that is recorded as ready is known to be so now.
fn is_heard(instance: &Instance, hosts: &HostView) -> bool {
    hosts.get(&instance.host).is_some_and(|host| {
        let report = host.report.instances.get(&instance.id);
        host.is_reachable()
            && host.silent_ms == 0
            && report.is_some_and(|report| {
                report.process == ProcessStatus::Running { ready: true }
                    && report.role.as_ref().is_none_or(|role| !role.stale)
            })
    })
}
