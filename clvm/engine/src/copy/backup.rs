//! The coordinator of a backup, on the node that reads the volume.

use std::sync::Arc;
use std::time::Duration;

use base::Entropy;
use block::{BlockDevice, Buf};
use clvm_cluster::Step;
use clvm_metadata::vg::{Flags, PhysicalVolume};
use clvm_metadata::{Uuid, VolumeGroup};
use clvm_snapshot::shared::{Known, Layout};
use clvm_volume::space::Space;
use reactor::SystemEntropy;

use super::snapshot::{Share, Ways};
use super::turn::{Lvm, TAG, Turn, room_of};
use crate::api::{self, Deactivate};
use crate::exchange::Suspended;
use crate::refused::Refused;
use crate::volumes::Volumes;

/// By default, each node's area in the snapshot store is the volume's size divided by this.
const ROOM_SHARE: u64 = 10;
/// The minimum default size of a node's area.
const ROOM_BYTES_MIN: u64 = 256 << 20;

/// The nodes on which the volume may have a mounted file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mounted {
    /// No node, because no file system is frozen.
    Nowhere,
    /// Only this node, whose file system is frozen.
    Here,
    /// Any node, because the file system is frozen on all nodes or the user asked for no freeze.
    Anywhere,
}

/// A backup in progress. [`Backup::end`] must be called, even after a failure.
pub struct Backup<'a> {
    turn: Turn<'a>,
    lvm: &'a Lvm<'a>,
    text: VolumeGroup,
    name: String,
    id: u64,
    was_active: bool,
    reader: Option<(Known, Ways)>,
}

impl<'a> Backup<'a> {
    /// Takes the volume's copy lock. Nothing is changed yet.
    ///
    /// # Errors
    /// The volume does not exist, or another backup or restore of it is running.
    pub fn of(
        volumes: &'a Volumes,
        (group, name): (&str, &str),
        lvm: &'a Lvm<'a>,
    ) -> Result<Backup<'a>, Refused> {
        let text = volumes.text_named(group)?;
        let turn = Turn::of(volumes, &text, name)?;
        let (id, was_active) = (SystemEntropy.next_u64(), volumes.group_using(turn.lv).is_some());
        Ok(Backup { turn, lvm, text, name: name.to_owned(), id, was_active, reader: None })
    }

    /// Returns the volume's UUID.
    pub fn uuid(&self) -> Uuid {
        self.turn.lv
    }

    /// Does all the slow work before the snapshot is taken. `room_bytes` is the size of the snapshot store for all nodes
    /// together. `None` selects the default size, limited to the VG's free space.
    ///
    /// # Errors
    /// A node cannot take part.
    pub fn prepare(&mut self, room_bytes: Option<u64>, mounted: Mounted) -> Result<Layout, Refused> {
        let volumes = self.turn.volumes;
        if !self.was_active {
            self.turn.activate(&self.text, &self.name, api::Share::Local, self.lvm)?;
        }
        let device = volumes.devices.registry().get(&self.turn.device_name()?);
        let size_bytes = device.map_or(0, |device| device.geometry().size_bytes);
        self.remove_rooms()?;
        let nodes = self.turn.others.as_ref().map_or_else(|| vec![0], |others| others.nodes().1);
        // Allow for the records, which take a sixteenth of the store.
        let each = (size_bytes / ROOM_SHARE).max(ROOM_BYTES_MIN).min(size_bytes + size_bytes / 8);
        let room = self.make_room(room_bytes, each.saturating_mul(nodes.len() as u64))?;
        let step = |may_be_mounted| Step::Prepare {
            id: self.id,
            room: room.clone(),
            nodes: nodes.clone(),
            may_be_mounted,
        };
        volumes.step(self.turn.lv, &step(mounted != Mounted::Nowhere))?;
        self.turn.there(step(mounted == Mounted::Anywhere))?;
        let Share { volume, room, layout, .. } = self.share()?;
        let ways = Ways::open(volume as Arc<dyn BlockDevice>, room.map(|(_, room)| room));
        let ways = ways.map_err(|e| Refused::new(format!("the volume cannot be opened: {e}")))?;
        self.reader = Some((Known::new(layout), ways));
        Ok(layout)
    }

    fn share(&self) -> Result<Share, Refused> {
        let snapshot = self.turn.volumes.copies.get(self.turn.lv, self.id)?;
        let share = snapshot.share();
        snapshot.check(0)?;
        share.ok_or_else(|| Refused::new("the volume was deactivated"))
    }

    /// Creates the snapshot store and returns its name, or `None` if it would have no extents.
    fn make_room(&self, given: Option<u64>, usual: u64) -> Result<Option<String>, Refused> {
        let text = self.turn.volumes.text_named(&self.text.name)?;
        let (space, extent_bytes) = (Space::of(&text), u64::from(text.extent_size) * 512);
        let usable = text.pvs.iter().enumerate().filter(|(_, pv)| is_usable(pv));
        let free: u64 = usable.map(|(pv, _)| u64::from(space.free_count(pv))).sum();
        let extents =
            given.map_or(usual.div_ceil(extent_bytes).min(free), |bytes| bytes.div_ceil(extent_bytes));
        if extents == 0 {
            return Ok(None);
        }
        let (name, tag) = (format!("backup_{:08x}", self.id as u32), format!("{TAG}{}", self.turn.lv));
        let (extents, quiet) =
            (extents.to_string(), ["-an", "-Zn", "-Wn", "-An", "--setautoactivation", "n"]);
        let words =
            [&["lvcreate", "-l", &extents, "-n", &name, "--addtag", &tag, &text.name], &quiet[..]].concat();
        (self.lvm)(&words).map_err(|e| Refused { words: format!("no room for the snapshot: {e}"), ..e })?;
        Ok(Some(name))
    }

    /// Removes this volume's snapshot stores, and the stores that failed nodes left behind for other volumes of the VG.
    fn remove_rooms(&self) -> Result<(), Refused> {
        let volumes = self.turn.volumes;
        let text = volumes.text_named(&self.text.name)?;
        for (room, of) in text.lvs.iter().filter_map(|lv| Some((lv, room_of(lv)?))) {
            let other = (of != self.turn.lv).then(|| Turn::take(volumes, &text, of, Duration::ZERO));
            // The previous holder of the copy lock may have removed the store.
            if matches!(other, Some(Err(_)))
                || other.is_some() && volumes.text_named(&text.name)?.lv(&room.name).is_none()
            {
                continue;
            }
            let wish = Deactivate {
                group: text.name.clone(),
                volumes: vec![room.name.clone()],
                ..Deactivate::default()
            };
            if self.turn.others.is_some() {
                volumes.deactivate_together(&wish)?;
            }
            (self.lvm)(&["lvremove", "-f", "-An", &format!("{}/{}", text.name, room.name)])?;
        }
        Ok(())
    }

    /// Takes the snapshot. The volume is suspended on all nodes until each of them has enabled copy-on-write. The copy therefore
    /// never contains a write without the writes that preceded it.
    ///
    /// # Errors
    /// A node cannot start the snapshot.
    pub fn take(&self) -> Result<(), Refused> {
        let (turn, group) = (&self.turn, self.text.uuid);
        let _agreed = turn.others.as_ref().map(|others| others.alone(&self.text)).transpose()?;
        let begin = || {
            let _alone = turn.volumes.changes.lock();
            let mut suspended = Suspended::default();
            suspended.add(&self.share()?.volume)?;
            turn.others.as_ref().map_or(Ok(()), |others| others.suspend(group, vec![turn.lv]))?;
            turn.everywhere(Step::Begin(self.id))
        };
        let begun = begin();
        let troubles = turn.others.as_ref().map(|others| others.reload(group)).unwrap_or_default();
        begun.and(troubles.first().map_or(Ok(()), |why| Err(Refused::new(why))))
    }

    /// Reads whole chunks of the snapshot. The data is valid only once the next [`Backup::check`] has succeeded.
    ///
    /// # Errors
    /// The snapshot is invalid.
    pub fn read(&mut self, at: u64, len: usize) -> Result<Buf, Refused> {
        self.check_here(at)?;
        let (known, ways) = self.reader.as_mut().ok_or_else(|| Refused::new("there is no snapshot yet"))?;
        let read = known.read(at, len, &mut |ask| ways.volume(ask), &mut |ask| ways.room(ask));
        read.map_err(|e| Refused::new(e.to_string()))
    }

    /// Checks that this node's part of the snapshot is still valid. Data before `done` will not be read again.
    ///
    /// # Errors
    /// This node's part is invalid.
    pub fn check_here(&self, done: u64) -> Result<(), Refused> {
        self.turn.volumes.step(self.turn.lv, &Step::Check { id: self.id, done })
    }

    /// Checks that the snapshot is still valid on all nodes.
    ///
    /// # Errors
    /// A node's part is invalid, or its state is unknown.
    pub fn check(&self, done: u64) -> Result<(), Refused> {
        let said = self.turn.everywhere(Step::Check { id: self.id, done });
        // Check locally afterwards: a node that failed instead of replying has invalidated this node's part.
        self.check_here(done).and(said)
    }

    /// Ends the backup and restores the previous state. Returns a warning for each step that failed.
    pub fn end(mut self) -> Vec<String> {
        self.reader = None;
        let ended = self.turn.everywhere(Step::End(self.id));
        let removed =
            self.remove_rooms().map_err(|e| format!("the snapshot's room stays until the next backup: {e}"));
        let left = if self.was_active { Ok(()) } else { self.turn.deactivate() };
        let left = left.map_err(|e| format!("the volume stays active on this node: {e}"));
        [ended.map_err(|e| e.words), removed, left].into_iter().filter_map(Result::err).collect()
    }
}

fn is_usable(pv: &PhysicalVolume) -> bool {
    pv.flags.has(&Flags::ALLOCATABLE) && !pv.flags.has(&Flags::MISSING)
}
