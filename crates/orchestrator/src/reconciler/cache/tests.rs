//! Tests of what the cache reads again, against the real state machine.

use machine::command::Body;
use machine::outcome::CommandResult;
use machine::service::command::{Admit, Apply, Claim, Restart};
use machine::service::guard::action;
use machine::service::policy::GuardPolicy;
use machine::service::workload::Component;
use machine::service::{Change, Spec};
use machine::{Batch, Command, LogPosition, MemView};
use planner::components::ComponentInput;
use planner::services::{ObservedHost, ServiceLimits};
use types::{NamespaceId, Slot};

use super::*;

const SPACE: Space = Space {
    slot: Slot(3),
    namespace: NamespaceId(2),
};

#[derive(Default)]
struct Leader {
    view: MemView,
    index: u64,
    cache: ServiceCache,
}

impl Leader {
    fn commit(&mut self, change: Change) {
        self.index += 1;
        let (term, index) = (1, self.index);
        let batch = Batch {
            format: machine::command::BATCH_FORMAT,
            commands: vec![Command {
                slot: SPACE.slot.0.into(),
                namespace: SPACE.namespace.0,
                body: Some(Body::Service(Box::new(change.into()))),
                ..Command::default()
            }],
            ..Batch::default()
        };
        let outcome = machine::apply(&self.view, LogPosition { term, index }, &batch).expect("apply");
        let result = &outcome.replies[0].result;
        assert!(!matches!(result, Some(CommandResult::Refused(_))), "{result:?}");
        self.view.commit(&outcome.changes);
    }

    /// Returns the hosts whose assignments have to be sent again, or `None` if everything has been read.
    fn refresh(&mut self) -> Option<BTreeSet<u64>> {
        let cache = std::mem::take(&mut self.cache).refresh(&self.view, SPACE);
        self.cache = cache.expect("read").expect("the service exists");
        let stored = read::service_records(&self.view, SPACE).expect("read");
        assert_eq!(Some(&self.cache.records), stored.as_ref());
        self.cache.changed_hosts.replace(BTreeSet::new())
    }

    /// Commits steps until none is left.
    fn reconcile(&mut self) {
        loop {
            self.refresh();
            let input = ComponentInput {
                records: &self.cache.records,
                hosts: (1..=3).map(|id| (id, ObservedHost::default())).collect(),
                now_ms: 0,
                wall_ms: 0,
            };
            let mut plan = self.cache.planner.plan(input, &ServiceLimits::default());
            let Some(step) = plan.take_reconcile() else {
                return;
            };
            self.commit(Change::Reconcile(Box::new(step.clone())));
            self.cache.committed = Some(step);
        }
    }
}

#[test]
fn admission_rereads_and_replans_only_its_group() {
    let mut component = Component {
        name: "db".to_owned(),
        shards: 3,
        ..Component::default()
    };
    component.spec.launch.command = vec!["true".to_owned()];
    (component.spec.scaling.min, component.spec.scaling.max) = (1, 1);
    let spec = Spec {
        components: vec![component],
        guard: Some(GuardPolicy {
            deletion_protection: true,
            ..GuardPolicy::default()
        }),
        ..Spec::default()
    };
    let mut leader = Leader::default();
    leader.commit(Change::Apply(Box::new(Apply {
        spec: spec.with_defaults(),
        ..Apply::default()
    })));
    leader.commit(Change::Claim(Claim {
        owner: "leader".to_owned(),
        ..Claim::default()
    }));
    leader.reconcile();
    let evicted = leader.cache.records.instances[1].clone();
    leader.commit(Change::Admit(Admit {
        instance: evicted.id,
        incarnation: evicted.incarnation,
        action: action::EVICT.to_owned(),
        bypassed: false,
    }));
    assert_eq!(leader.refresh(), Some(BTreeSet::from([evicted.host])));
    leader.reconcile();
    assert!(!leader.cache.records.instances[1].state().should_run());
    leader.commit(Change::Restart(Restart { restarts: 1 }));
    assert_eq!(leader.refresh(), None);
}
