//! Commands for volumes.

use std::collections::BTreeMap;

use super::{Edit, allocated};
use crate::command::AttachVolume;
use crate::guard::action;
use crate::{Family, GroupId, Instance, InstanceIntent, Volume, VolumeId, instance_name, read};
use machine::apply::{CommandError, refusal};
use machine::outcome::{CommandResult, Empty, RefusalKind};

impl Edit<'_, '_> {
    /// Reads the instances of a group, or all of a service without components.
    pub(super) fn peers(&self, id: &GroupId) -> Result<BTreeMap<u64, Instance>, CommandError> {
        let overlay = &self.context.overlay;
        if let Some(group) = read::group(overlay, self.space, id)? {
            return self.members(&group);
        }
        let instances = read::instances(overlay, self.space)?.into_iter();
        Ok(instances.map(|instance| (instance.id, instance)).collect())
    }

    pub(super) fn attach_volume(&mut self, request: &AttachVolume) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let volume = self.unattached_volume(request.volume)?;
        let id = volume.id;
        if volume.released {
            return Err(refusal(RefusalKind::NotFound, format!("volume {id} is being erased")).into());
        }
        let is_target = |instance: &Instance| match request.instance {
            0 => {
                (&instance.component, instance.shard, instance.ordinal)
                    == (&volume.component, volume.shard, volume.ordinal)
            }
            target => instance.id == target,
        };
        let mut instances = read::instances(&self.context.overlay, self.space)?.into_iter();
        let Some(mut old) = instances.find(|instance| instance.holds_ordinal() && is_target(instance)) else {
            let text = format!(
                "no instance to attach volume {id} to; scale up, or name a current instance with --instance"
            );
            return Err(refusal(RefusalKind::Stale, text).into());
        };
        let mut peers = self.peers(&old.group_id())?;
        let new = Instance {
            ordinal: old.ordinal,
            version: old.version,
            restarts: old.restarts,
            host: id.host,
            volume: id.directory,
            pinned: old.pinned,
            component: old.component.clone(),
            shard: old.shard,
            text: format!("takes over volume {id}"),
            ..Instance::default()
        };
        self.require_permit(&old, action::REMOVE);
        old.set_intent(InstanceIntent::Gone);
        self.put(Family::Instance.key(old.id), &old);
        self.update_instance(&mut peers, &new)?;
        self.remove(id.key());
        if let Some(mut group) = read::group(&self.context.overlay, self.space, &old.group_id())? {
            group.instances = peers.into_keys().collect();
            self.put(group.id.key(), &group);
        }
        Ok(allocated(self.service.last.instance, 0))
    }

    pub(super) fn delete_volume(&mut self, id: VolumeId) -> Result<CommandResult, CommandError> {
        let mut volume = self.unattached_volume(id)?;
        if !volume.released {
            volume.released = true;
            volume.restore_epoch = self.service.restore_epoch;
            self.put(id.key(), &volume);
            self.record_event(0, "", "", &format!("volume {id} deleted"));
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    fn unattached_volume(&self, id: VolumeId) -> Result<Volume, CommandError> {
        let overlay = &self.context.overlay;
        let instances = read::instances(overlay, self.space)?;
        if let Some(user) = instances.iter().find(|instance| instance.volume_id() == Some(id)) {
            let text = format!("volume {id} is attached to {}", instance_name(user));
            return Err(refusal(RefusalKind::Stale, text).into());
        }
        let volume = read::volume(overlay, self.space, id)?;
        volume.ok_or_else(|| refusal(RefusalKind::NotFound, format!("volume {id} not found")).into())
    }

    /// Writes the volume records of a step.
    pub(super) fn change_volumes(
        &mut self,
        changed: &[Volume],
        removed: &[VolumeId],
    ) -> Result<(), CommandError> {
        for volume in changed {
            if self.admits_volume(volume)? {
                self.put(volume.id.key(), volume);
            }
        }
        for id in removed {
            self.remove(id.key());
        }
        Ok(())
    }
}
