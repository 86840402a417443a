//! The actions of a scenario that are no command to the service.

use checker::database::Loss;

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
                    .for_each(|(other, host)| host.observed.draining = other == id);
                format!("holdfast host drain host-{id}")
            }
            Action::Kill(_) => {
                world.kill(victim, Loss::Nothing);
                format!("# kill instance {victim}")
            }
            Action::PowerOff(id) => {
                world.power_off(*id, Loss::Nothing);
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
                    .for_each(|host| host.is_disconnected |= host.site() == "trial");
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
                world.heal();
                "# bring all hosts back".to_owned()
            }
            _ => {
                world.change_owner();
                "# elect a leader".to_owned()
            }
        };
        self.script.push(line);
    }
}
