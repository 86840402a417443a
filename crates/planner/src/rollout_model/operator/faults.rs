//! The actions of a scenario that are no command to the service.

use checker::database::Loss;
use service_machine::Change;
use service_machine::command::Claim;

use super::Operator;
use crate::rollout_model::scenario::Action;

impl Operator {
    pub(super) fn inject(&mut self, fault: &Action) {
        let victim = if let Action::Kill(index) = fault {
            self.instance(*index)
        } else {
            0
        };
        let world = &mut self.world;
        let line = match fault {
            Action::Drain(id) => {
                world
                    .hosts
                    .iter_mut()
                    .for_each(|(other, host)| host.is_draining = other == id);
                format!("holdfast host drain host-{id}")
            }
            Action::Kill(_) => {
                for host in world.hosts.values_mut() {
                    host.agent
                        .kill(|id| id == victim, Loss::Nothing, &mut world.programs);
                }
                format!("# kill instance {victim}")
            }
            Action::PowerOff(id) => {
                let host = world.hosts.get_mut(id).expect("the host exists");
                host.is_off = true;
                host.agent.kill(|_| true, Loss::Nothing, &mut world.programs);
                format!("# power off host-{id}")
            }
            Action::Disconnect(id) => {
                world.host(*id).is_disconnected = true;
                format!("# disconnect host-{id}")
            }
            Action::CutOffTrial => {
                world
                    .hosts
                    .values_mut()
                    .for_each(|host| host.is_disconnected |= host.site == "trial");
                "# cut off the site trial".to_owned()
            }
            // An instance with data would rightly wait for ever.
            Action::FillDisk(_) if self.file.shape.has_volumes() => return,
            Action::FillDisk(id) => {
                world
                    .hosts
                    .iter_mut()
                    .for_each(|(other, host)| host.agent.is_full = other == id);
                format!("# fill the disk of host-{id}")
            }
            Action::Heal => {
                for host in world.hosts.values_mut() {
                    host.is_off = false;
                    host.is_disconnected = false;
                }
                "# bring all hosts back".to_owned()
            }
            _ => {
                let owner = format!("leader {}", self.script.len());
                let claimed = world.propose(
                    Change::Claim(Claim {
                        owner,
                        ..Claim::default()
                    })
                    .into(),
                );
                claimed.expect("a claim without a TTL succeeds");
                "# elect a leader".to_owned()
            }
        };
        self.script.push(line);
    }
}
