//! The node that copies a volume in: nobody else has it meanwhile.

use std::sync::Arc;

use block::BlockDevice;
use clvm_cluster::Step;
use clvm_metadata::VolumeGroup;

use super::turn::{Lvm, Turn};
use crate::api::{Activate, Share};
use crate::refused::Refused;
use crate::volumes::Volumes;

/// A restore under way. Whatever fails after [`Restore::borrow`] was called, [`Restore::end`] follows.
pub struct Restore<'a> {
    turn: Turn<'a>,
    text: VolumeGroup,
    name: String,
    /// How the volume was active on this node.
    before: Option<Activate>,
    /// It is not in the registry meanwhile, so that nobody begins to use it.
    hidden: Option<Arc<dyn BlockDevice>>,
}

impl<'a> Restore<'a> {
    /// Whether a group has a volume of that name.
    ///
    /// # Errors
    /// There is no such group.
    pub fn is_there(volumes: &Volumes, (group, name): (&str, &str)) -> Result<bool, Refused> {
        Ok(volumes.text_named(group)?.lv(name).is_some())
    }

    /// Takes the right to write so many bytes; nothing is changed yet.
    ///
    /// # Errors
    /// There is no such volume, it is too small, or somebody uses it.
    pub fn of(volumes: &'a Volumes, (group, name): (&str, &str), bytes: u64) -> Result<Restore<'a>, Refused> {
        let text = volumes.text_named(group)?;
        let turn = Turn::of(volumes, &text, name)?;
        // A snapshot is as large as its origin.
        let sized = clvm_volume::snapshot::of_store(&text, name).map_or(name, |snapshot| &snapshot.origin);
        let extents = text.lv(sized).map_or(0, |lv| u64::from(lv.extents()));
        let size = extents * u64::from(text.extent_size) * 512;
        if size < bytes {
            return Err(Refused::new(format!(
                "{group}/{name} has {size} bytes, and the image {bytes}; `lvextend -L {bytes}b {group}/{name}` makes room"
            )));
        }
        turn.everywhere(Step::Unused).map_err(|e| Refused::busy(e.words))?;
        let before = volumes.as_active(turn.lv);
        Ok(Restore { turn, text, name: name.to_owned(), before, hidden: None })
    }

    /// Takes the volume from all nodes; gives its device.
    ///
    /// # Errors
    /// Somebody has begun to use it.
    pub fn borrow(&mut self, lvm: &Lvm<'_>) -> Result<Arc<dyn BlockDevice>, Refused> {
        let (volumes, lv) = (self.turn.volumes, self.turn.lv);
        self.turn.there(Step::Lend).map_err(|e| Refused::busy(e.words))?;
        self.turn.activate(&self.text, &self.name, Share::Exclusive, lvm)?;
        let _alone = volumes.changes.lock();
        let (name, gone) = (self.turn.device_name()?, || Refused::new("the volume was deactivated"));
        let group = volumes.group_using(lv).ok_or_else(gone)?;
        volumes.check_unused(&group, &[lv])?;
        self.hidden = volumes.devices.registry().remove(&name);
        // Who was quicker than that.
        volumes.check_unused(&group, &[lv])?;
        self.hidden.clone().ok_or_else(gone)
    }

    /// Gives it back to the nodes that had it. What could not be done, in words.
    pub fn end(self) -> Vec<String> {
        let (volumes, lv) = (self.turn.volumes, self.turn.lv);
        let alone = volumes.changes.lock();
        let name = volumes.group_using(lv).and_then(|group| group.device_name(lv));
        if let Some((name, device)) = name.zip(self.hidden) {
            // A volume that was renamed meanwhile is there already.
            drop(volumes.devices.registry().insert(&name, device));
            volumes.around.came(&name);
        }
        drop(alone);
        let here = self.before.map_or_else(|| self.turn.deactivate(), |before| volumes.activate(&before));
        let failed = [here, self.turn.there(Step::Return)].into_iter().filter_map(Result::err);
        failed.map(|e| format!("the volume is not active as it was before: {e}")).collect()
    }
}
