//! Draws and simplifies scenarios.

use super::file::{File, Guard, Release, Shape, Strategy};
use super::world::HOSTS;
use crate::testing::random::Random;

const WAVES: [&[&str]; 10] = [
    &[],
    &["1 instance", "rest"],
    &["1 instance", "approve", "rest"],
    &["1 instance", "approve", "2 instances", "approve"],
    &["50%", "approve"],
    &["approve"],
    &["site:trial", "rest"],
    &["site:trial", "approve", "rest"],
    &["1 shard", "approve"],
    &["role:replica", "approve"],
];

const POLICY_WAVES: [&[&str]; 3] = [&[], &["1 instance", "approve"], &["50%", "rest"]];
const BEHAVIORS: [&str; 8] = ["good", "good", "good", "good", "slow", "crash", "stuck", "flaky"];
const STRATEGIES: [Strategy; 6] = [
    Strategy::InPlace,
    Strategy::InPlace,
    Strategy::TwoInPlace,
    Strategy::Surge,
    Strategy::Surge,
    Strategy::BlueGreen,
];
const GUARDS: [Guard; 6] = [
    Guard::None,
    Guard::Protected,
    Guard::Budget,
    Guard::Budget,
    Guard::Frozen,
    Guard::Exclusive,
];
const SHAPES: [Shape; 12] = [
    Shape::Stateless,
    Shape::Stateless,
    Shape::Stateless,
    Shape::Stateless,
    Shape::Autoscaled,
    Shape::Autoscaled,
    Shape::Entities,
    Shape::Volumes,
    Shape::Sharded,
    Shape::Database(1),
    Shape::Database(2),
    Shape::Proxied,
];

/// A change to the file.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Edit {
    /// A new release with this behavior.
    Release(&'static str),
    /// Returns to the first release.
    Revert,
    Instances(u32),
    Waves(&'static [&'static str]),
    Strategy(Strategy),
    Guard(Guard),
}

/// Instances and versions are named by an index, so that an action keeps a meaning when others are dropped.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Apply(Vec<Edit>),
    /// Sets the waves of a cluster policy.
    Policy(&'static [&'static str]),
    Approve,
    /// An approval by the author of the update.
    ApproveOwn,
    Promote,
    PauseChange,
    ResumeChange,
    Abort,
    Cancel,
    Rollback(Option<usize>),
    Restart,
    /// Scales by hand or, if the service is autoscaled, by the number of jobs.
    Scale(u32),
    PauseService,
    ResumeService,
    Offline(usize),
    Online(usize),
    Replace(usize),
    Drain(u64),
    Kill(usize),
    PowerOff(u64),
    Disconnect(u64),
    CutOffTrial,
    FillDisk(u64),
    Heal,
    ChangeLeader,
    /// Applies a release, and upgrades the cluster before the update has begun. A scenario with this action begins with the
    /// records of cluster version 13, so that update may have no plan.
    ApplyAndUpgrade(&'static str),
    /// In seconds.
    Wait(u64),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Scenario {
    /// The first version, which runs before the actions begin.
    pub file: File,
    /// Whether callers have credentials.
    pub is_secured: bool,
    pub actions: Vec<Action>,
}

impl Scenario {
    pub fn draw(seed: u64) -> Scenario {
        let random = &mut Random(seed);
        let mut files = std::iter::repeat_with(|| draw_file(random)).take(1000);
        let file = files
            .find(|file| file.spec().is_some())
            .expect("many files are valid");
        let mut actions = Vec::new();
        let is_upgraded = random.once_in(8);
        if is_upgraded {
            actions.extend([
                Action::ApplyAndUpgrade(random.pick(&BEHAVIORS)),
                Action::Wait(random.pick(&[1, 3, 8, 40])),
            ]);
        }
        let count = 3 + random.below(7);
        let first_update = random.below(3);
        for index in 0..count {
            actions.push(if index == first_update && !is_upgraded {
                Action::Apply(vec![Edit::Release(random.pick(&BEHAVIORS))])
            } else {
                draw_action(random)
            });
            let seconds = random.pick(&[0, 0, 1, 3, 8, 15, 40, 100]);
            actions.extend((seconds != 0).then_some(Action::Wait(seconds)));
        }
        // An update that began without a plan has no place for the progress of a policy's waves.
        actions.retain(|action| !is_upgraded || !matches!(action, Action::Policy(_)));
        Scenario {
            file,
            is_secured: !random.once_in(4),
            actions,
        }
    }

    /// The scenarios that lack one action, edit or setting of this one.
    pub fn simplifications(&self) -> Vec<Scenario> {
        let mut all = Vec::new();
        let mut add = |change: &dyn Fn(&mut Scenario)| {
            let mut simpler = self.clone();
            change(&mut simpler);
            if simpler != *self && simpler.file.spec().is_some() {
                all.push(simpler);
            }
        };
        for (index, action) in self.actions.iter().enumerate().rev() {
            add(&|scenario| drop(scenario.actions.remove(index)));
            if let Action::Apply(edits) = action {
                edits
                    .iter()
                    .for_each(|edit| add(&|scenario| scenario.actions[index] = Action::Apply(vec![*edit])));
            }
        }
        let plain = File::default();
        add(&|scenario| scenario.file.shape = plain.shape);
        add(&|scenario| scenario.file.strategy = plain.strategy);
        add(&|scenario| scenario.file.has_canary = plain.has_canary);
        add(&|scenario| scenario.file.waves = plain.waves);
        add(&|scenario| scenario.file.has_sites = plain.has_sites);
        add(&|scenario| scenario.file.guard = plain.guard);
        add(&|scenario| scenario.file.max_restarts = plain.max_restarts);
        all
    }
}

fn draw_file(random: &mut Random) -> File {
    let shape = random.pick(&SHAPES);
    let mut file = File {
        shape,
        instances: if shape.has_components() {
            2 + random.below(2)
        } else {
            1 + random.below(5)
        } as u32,
        strategy: random.pick(&STRATEGIES),
        has_canary: !shape.has_components() && random.once_in(4),
        waves: if random.once_in(4) {
            &[]
        } else {
            random.pick(&WAVES)
        },
        has_sites: random.once_in(2),
        guard: if random.once_in(3) {
            random.pick(&GUARDS[..4])
        } else {
            Guard::None
        },
        max_restarts: random.pick(&[5, 5, 5, 1]),
        ..File::default()
    };
    if file.strategy == Strategy::BlueGreen {
        file.waves = &[];
        file.has_canary = false;
    }
    file
}

fn draw_edit(random: &mut Random) -> Edit {
    match random.below(12) {
        0..=4 => Edit::Release(random.pick(&BEHAVIORS)),
        5 => Edit::Revert,
        6 | 7 => Edit::Instances(1 + random.below(5) as u32),
        8 => Edit::Waves(random.pick(&WAVES)),
        9 => Edit::Strategy(random.pick(&STRATEGIES)),
        _ => Edit::Guard(random.pick(&GUARDS)),
    }
}

fn draw_action(random: &mut Random) -> Action {
    let index = random.below(60) as usize;
    let host = 1 + random.below(HOSTS);
    match random.below(44) {
        0..=8 => Action::Apply((0..=random.below(2)).map(|_| draw_edit(random)).collect()),
        9 | 10 => Action::Policy(random.pick(&POLICY_WAVES)),
        11..=13 => Action::Approve,
        14 => Action::ApproveOwn,
        15 => Action::Promote,
        16 => Action::PauseChange,
        17 => Action::ResumeChange,
        18 => Action::Abort,
        19 => Action::Cancel,
        20 => Action::Rollback(None),
        21 => Action::Rollback(Some(index)),
        22 | 23 => Action::Restart,
        24..=28 => Action::Scale(random.below(7) as u32),
        29 => Action::PauseService,
        30 => Action::ResumeService,
        31 | 32 => Action::Offline(index),
        33 => Action::Online(index),
        34 => Action::Replace(index),
        35 | 36 => Action::Drain(host),
        37 => Action::Kill(index),
        38 => Action::PowerOff(host),
        39 => Action::Disconnect(host),
        40 => Action::CutOffTrial,
        41 => Action::FillDisk(host),
        42 => Action::Heal,
        _ => Action::ChangeLeader,
    }
}

/// Faults that users have met, whatever the seeds draw.
pub fn known_cases() -> Vec<Scenario> {
    use Action::*;
    let release = |behavior| Apply(vec![Edit::Release(behavior)]);
    let case = |file, actions: &[Action]| Scenario {
        file,
        is_secured: actions.iter().any(|action| matches!(action, Policy(_))),
        actions: actions.to_vec(),
    };
    let shaped = |shape, instances| File {
        shape,
        instances,
        ..File::default()
    };
    let approved = |shape| File {
        waves: WAVES[2],
        ..shaped(shape, 4)
    };
    let with_sites = |waves| File {
        has_sites: true,
        waves,
        ..File::default()
    };
    let grow = Apply(vec![Edit::Instances(5), Edit::Guard(Guard::Protected)]);
    let shrink_and_grow = [release("good"), Wait(40), Scale(1), Wait(40), Scale(4), Wait(40)];
    let cut_off = [CutOffTrial, Wait(100), release("good"), Wait(100)];
    let migrating = File {
        release: Release {
            behavior: "good",
            number: 2,
        },
        ..shaped(Shape::Entities, 2)
    };
    vec![
        case(
            shaped(Shape::Stateless, 2),
            &[grow, Wait(40), release("crash"), Wait(40)],
        ),
        case(approved(Shape::Stateless), &shrink_and_grow),
        case(approved(Shape::Autoscaled), &shrink_and_grow),
        case(with_sites(WAVES[6]), &cut_off),
        case(with_sites(&[]), &cut_off),
        case(
            shaped(Shape::Database(1), 3),
            &[Offline(2), Wait(15), release("good"), Wait(40)],
        ),
        case(shaped(Shape::Database(1), 3), &[Drain(1), PauseService, Wait(40)]),
        case(
            shaped(Shape::Volumes, 3),
            &[release("stuck"), Apply(vec![Edit::Strategy(Strategy::BlueGreen)])],
        ),
        case(
            File::default(),
            &[
                Policy(POLICY_WAVES[1]),
                release("good"),
                Wait(40),
                Apply(vec![Edit::Strategy(Strategy::BlueGreen)]),
                Wait(40),
            ],
        ),
        case(migrating, &[release("flaky"), Wait(100)]),
        case(File::default(), &[Apply(vec![Edit::Guard(Guard::Exclusive)])]),
        case(
            File::default(),
            &[FillDisk(1), Kill(0), Kill(1), Kill(2), Kill(3), Wait(100)],
        ),
        case(
            approved(Shape::Stateless),
            &[
                release("good"),
                Wait(40),
                Apply(vec![Edit::Guard(Guard::Frozen)]),
                Rollback(None),
            ],
        ),
    ]
}
