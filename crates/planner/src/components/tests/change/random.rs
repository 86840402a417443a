//! Change plans under random events.

use super::*;

const RANDOM_WAVES: [&str; 9] = [
    "1 shards",
    "50% shards",
    "1 instances",
    "4 instances",
    "site west",
    "role replica",
    "role primary",
    "approve 1 shards",
    "approve site east",
];

fn random_event(world: &mut World, random: &mut Random, spec: &mut Spec) {
    let ids: Vec<u64> = world
        .records
        .instances
        .iter()
        .map(|instance| instance.id)
        .collect();
    let id = random.pick(&ids);
    let host = 1 + random.below(HOSTS);
    match random.below(16) {
        0 | 1 => world.kill(id, Loss::Nothing),
        2 => world.power_off(host, Loss::Nothing),
        3 => world.host(host).report_delay_ms = random.pick(&[1000, CUT]),
        4 => world.crash_controller(),
        5 => drop(world.switchover(world.instance(id).group_id(), 0, false)),
        6 => drop(world.propose(control(PlanControl::Pause))),
        7 => drop(world.propose(control(PlanControl::Resume))),
        8 => drop(world.propose(control(PlanControl::Approve))),
        9 if random.once_in(3) => drop(world.propose(control(PlanControl::Abort))),
        10 if random.once_in(3) => {
            spec.components[0].spec.launch.command = vec![format!("program {}", random.below(3))];
            world.commit(apply(spec.clone()));
        }
        11 if random.once_in(3) => world.commit(Change::Restart(Restart {
            restarts: world.records.service.restarts + 1,
        })),
        12 => world.host(1).observed.draining = true,
        _ => world.heal(),
    }
}

#[test]
fn steps_start_in_order_and_every_plan_ends_after_random_events() {
    check_seeds(66..82, |seed| {
        let mut random = Random(seed);
        let waves: Vec<&str> = (0..random.below(4)).map(|_| random.pick(&RANDOM_WAVES)).collect();
        let mut spec = waved(random.pick(&[2, 3]), 3, "second", &waves);
        spec.components[0].spec.update.max_shards = random.pick(&[1, 2]);
        if random.once_in(2) {
            spec = with_proxy(spec);
        }
        let mut world = updating(spec.clone());
        world.programs.random = Random(!seed);
        world.programs.is_noisy = true;
        for _ in 0..20 {
            world.run_for(random.pick(&[100, 300, 1000, 3000]));
            random_event(&mut world, &mut random, &mut spec);
        }
        world.heal();
        world.until(|world| {
            for plan in world.records.clone().plans.iter().filter(|plan| plan.is_open()) {
                let is_paused = plan.state() == PlanState::Paused;
                let verb = if is_paused {
                    PlanControl::Resume
                } else {
                    PlanControl::Approve
                };
                if is_paused || !plan.progress.unapproved.is_empty() {
                    world.commit(Change::ControlPlan(ControlPlan {
                        id: plan.id,
                        control: verb.into(),
                    }));
                }
            }
            // A drained primary that crashes is not restarted, so a second fault in its group needs an operator.
            let all = world.records.clone();
            for group in all.groups.values() {
                if all.instance(group.replication.primary).is_none()
                    && world.programs.now_ms.is_multiple_of(5000)
                {
                    unblock(world, group);
                }
            }
            all.plans.iter().all(|plan| !plan.is_open()) && world.gap().is_none()
        });
    });
}
