//! Faults of the members of the `entities` workload.

use super::{ActiveFault, Fault};
use crate::net::Link;
use crate::world::{CLIENTS, World};
use workload::random::RandomStream;

/// The range of durations of a fault, in milliseconds. About half outlast a member's lease.
const DURATION_MS: (u64, u64) = (100, 9000);

/// A fault of one member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MemberFault {
    /// Kills the process, and starts another later.
    Kill,
    /// Freezes the process.
    Pause,
    /// Cuts the host off from the controllers, from its callers or from both.
    Cut,
    /// Replaces the process gracefully, as a rolling update does. No call may fail because of it.
    Restart,
}

impl MemberFault {
    /// All of them. A seed does not choose among these, so they leave the plans of other workloads as they are.
    pub const ALL: [MemberFault; 4] = [Self::Kill, Self::Pause, Self::Cut, Self::Restart];
}

impl Fault<World> for MemberFault {
    fn name(&self) -> &'static str {
        match self {
            MemberFault::Kill => "member-kill",
            MemberFault::Pause => "member-pause",
            MemberFault::Cut => "member-cut",
            MemberFault::Restart => "member-restart",
        }
    }

    fn required_workloads(&self) -> &'static [&'static str] {
        &[workload::entities::NAME]
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let index = rng.below(world.members.len() as u64) as usize;
        let serving = world.members.iter().filter(|host| host.is_serving()).count();
        if !world.members[index].is_serving() || (*self == MemberFault::Restart && serving == 1) {
            return None;
        }
        let mut text = format!("{} of {}", self.name(), world.members[index].name());
        let heal: Box<dyn FnOnce(&mut World)> = match self {
            MemberFault::Kill => {
                world.members[index].kill();
                Box::new(move |world| world.members[index].start())
            }
            MemberFault::Pause => {
                world.members[index].pause();
                Box::new(move |world| world.members[index].resume())
            }
            MemberFault::Cut => {
                let mut links = pick_links(world, index, rng);
                links.retain(|link| world.links.block(link.clone()));
                text += &format!(": {links:?}");
                Box::new(move |world| links.iter().for_each(|link| world.links.unblock(link)))
            }
            MemberFault::Restart => {
                world.members[index].restart();
                Box::new(|_| ())
            }
        };
        Some(ActiveFault {
            duration_ms: rng.between(DURATION_MS.0, DURATION_MS.1),
            text,
            heal,
        })
    }
}

/// Picks the links to block. Most often only the controllers are cut off, so that callers still reach a deposed owner.
fn pick_links(world: &World, index: usize, rng: &mut RandomStream) -> Vec<Link> {
    let member = world.members[index].name();
    let mut peers: Vec<&str> = world.controllers.iter().map(|it| it.name.as_str()).collect();
    match rng.below(6) {
        0 => peers = vec![CLIENTS],
        1 => peers = vec![*rng.pick(&peers)],
        2 => peers.push(CLIENTS),
        _ => {}
    }
    let (outbound, inbound) = *rng.pick(&[(true, true), (true, true), (true, false), (false, true)]);
    let links = peers.into_iter().flat_map(|peer| {
        [
            outbound.then_some((member, peer)),
            inbound.then_some((peer, member)),
        ]
    });
    links
        .flatten()
        .map(|(from, to)| (from.to_owned(), to.to_owned()))
        .collect()
}
