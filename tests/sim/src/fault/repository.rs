//! Snapshot repository failures, for one node or for all. Requests other than snapshot operations must be
//! unaffected.

use super::{ActiveFault, Fault};
use crate::repository::{FAILURE_MODES, RepositoryLink};
use crate::world::World;
use workload::random::RandomStream;

/// A repository failure with a random failure mode.
pub struct Repository;

impl Fault<World> for Repository {
    fn name(&self) -> &'static str {
        "repository"
    }

    fn required_workloads(&self) -> &'static [&'static str] {
        &["snapshots", workload::archive::NAME]
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let links = world
            .controllers
            .iter()
            .map(|controller| controller.repository_link.clone());
        let mut links: Vec<(usize, RepositoryLink)> = (0..).zip(links.collect::<Option<Vec<_>>>()?).collect();
        if rng.once_in(2) {
            links = vec![rng.pick(&links).clone()];
        }
        let failure = *rng.pick(FAILURE_MODES);
        links.iter().for_each(|(_, link)| link.set_failure(Some(failure)));
        let nodes: Vec<usize> = links.iter().map(|(at, _)| *at).collect();
        Some(ActiveFault {
            duration_ms: rng.between(200, 15_000),
            text: format!("repository failure for {nodes:?}: {failure:?}"),
            heal: Box::new(move |_| links.iter().for_each(|(_, link)| link.set_failure(None))),
        })
    }
}
