//! This node's disk: how it comes, and how it goes.
//!
//! One that comes while both nodes are connected is worth nothing before both have compared what they have. One that goes in order goes
//! with everything on it; one that fails goes as it is, if the peer has the data.

use block::{IoError, IoErrorKind, Request};
use replicator_ondisk::{Flags, Metadata, Superblock};
use replicator_wire::{ConnectionState as Conn, DiskState, Role, State};

use super::debt::{Debt, Marked};
use super::{BLOCK_SECTORS, Env, Volume, Work, generations};
use crate::api::{Attachment, Event};

/// This node's disk.
#[derive(Debug)]
pub(super) struct Disk {
    pub attachment: Attachment,
    pub metadata: Metadata,
    pub superblock: Superblock,
    /// All blocks may differ, whatever its bitmap says: that is being written, or moved.
    pub all_differ: bool,
    /// What its superblock says that it is worth.
    pub found: DiskState,
    /// How often the superblock changed, and the last change that is on the medium.
    pub saves: u64,
    pub saved: u64,
    pub is_being_saved: bool,
    /// The peer was there when it was used last, and nobody knows what became of that.
    pub was_connected: bool,
    /// It was a primary's when that crashed, and the peer does not have everything of it yet.
    pub crashed_primary: bool,
    /// It had been one before this process had it, maybe with its machine.
    pub crashed_before: bool,
    /// What its superblock may not deny yet.
    pub debt: Debt,
    pub marked: Marked,
}

/// Whether the disk is being given back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Going {
    #[default]
    No,
    /// Nothing new goes to it.
    InOrder,
    Flushing,
    Flushed,
    Failed,
}

impl Volume {
    /// A disk is there. Its state follows from what its superblock says, and from the peer where that is there.
    pub fn attach(&mut self, env: &mut Env<'_, '_>, attachment: Attachment) -> Result<(), IoError> {
        let superblock = attachment.superblock;
        let sectors = self.met.sizes.attached(&attachment, self.config.size_sectors);
        let blocks = sectors.div_ceil(BLOCK_SECTORS);
        let (extents, pages) = (self.config.log_extents, self.config.cached_pages);
        let metadata = Metadata::new(attachment.layout, blocks, extents, pages);
        let mut metadata = metadata.map_err(|_| IoError::new(IoErrorKind::Unsupported))?;
        metadata.bitmap().count_all();
        let (mut found, peer_disk) = generations::states(&superblock, &self.config.rules);
        if self.has_missed {
            found = found.min(DiskState::Outdated);
        }
        self.lost_newest = false;
        self.sector_size.attached(&attachment, self.state.role);
        self.disk = Some(Disk {
            attachment,
            metadata,
            superblock,
            all_differ: superblock.flags.has(Flags::FULL_SYNC),
            found,
            saves: 0,
            saved: 0,
            is_being_saved: false,
            was_connected: superblock.flags.has(Flags::CONNECTED),
            crashed_primary: generations::has_crashed(&superblock),
            crashed_before: superblock.flags.has(Flags::CRASHED_PRIMARY),
            debt: Debt::None,
            marked: Marked::Yes,
        });
        if superblock.flags.has(Flags::FULL_SYNC) {
            // Its bitmap was being moved when somebody was interrupted.
            self.mark_all();
        }
        // While both greet each other, the peer has been told of no disk already.
        let new = if self.state.connection >= Conn::WFReportParams {
            State { disk: DiskState::Attaching, ..self.state }
        } else {
            State { disk: found, peer_disk, ..self.state }
        };
        self.change(env, new);
        self.advance(env);
        Ok(())
    }

    /// Tells a peer that is there of a new disk, once its bits are counted.
    pub(super) fn advance_joining(&mut self, env: &mut Env<'_, '_>) -> bool {
        let is_due = self.state.disk == DiskState::Attaching && self.state.connection >= Conn::Connected;
        if !is_due || !self.can_meet() {
            return false;
        }
        // What the peer has now is said in answer to this.
        self.met.uuids = None;
        self.change(env, State { disk: DiskState::Negotiating, ..self.state });
        self.say_sizes(env);
        self.say_uuids(env);
        self.say_state(env);
        true
    }

    /// What the disk is worth once there is nobody to compare it with, or both have done that.
    pub(super) fn own_disk(&self) -> DiskState {
        match (self.state.disk, &self.disk) {
            (DiskState::Attaching | DiskState::Negotiating, Some(disk)) => disk.found,
            (state, _) => state,
        }
    }

    /// Gives the disk back, once everything is on it. [`Event::Detached`] follows. The peer has agreed.
    pub(super) fn let_disk_go(&mut self, env: &mut Env<'_, '_>) {
        if self.disk.is_some() && self.going == Going::No {
            self.rewrite_superblock(env);
            self.going = Going::InOrder;
            self.change(env, State { disk: DiskState::Failed, ..self.state });
        }
    }

    /// Lets go of the disk as soon as nothing of it is in memory alone. Whether anything moved.
    pub(super) fn advance_going(&mut self, env: &mut Env<'_, '_>) -> bool {
        if self.going == Going::No || self.disk_ios > 0 {
            return false;
        }
        if self.going == Going::Flushed {
            // What waits for the log goes on without it.
            self.end_trail();
            if self.waits_for_log() {
                return false;
            }
        }
        let Some(disk) = &mut self.disk else { return false };
        match self.going {
            Going::InOrder => {
                self.going = Going::Flushing;
                let key = self.works.insert(Work::LastFlush);
                self.ask_disk(env, key, Request::flush());
                return true;
            }
            Going::Flushing => return false,
            Going::Flushed => {
                disk.metadata.settle();
                if !disk.metadata.bitmap().is_clean() {
                    return false;
                }
                if !disk.debt.is_none() && self.state.role != Role::Primary {
                    disk.debt = Debt::None;
                    self.save(env, |_| ());
                    return true;
                }
            }
            Going::No | Going::Failed => {}
        }
        (self.disk, self.going) = (None, Going::No);
        self.forget_trail();
        self.leave_log();
        self.change(env, State { disk: DiskState::Diskless, ..self.state });
        self.tell(env, Event::Detached);
        if self.drop_marks() {
            self.thaw(env);
        }
        true
    }

    pub(super) fn last_flushed(&mut self, env: &mut Env<'_, '_>, key: usize, result: Result<(), IoError>) {
        self.works.try_remove(key);
        match result {
            // It may have failed meanwhile.
            Ok(()) if self.going == Going::Flushing => self.going = Going::Flushed,
            Ok(()) => {}
            Err(_) => self.fail_disk(env),
        }
    }

    /// The disk could not read or write data. It goes where the peer has them; otherwise whoever asked hears of it, and all the rest of
    /// the only disk can still be used.
    pub(super) fn data_failed(&mut self, env: &mut Env<'_, '_>) {
        let state = &self.state;
        let peer_has_data = state.connection >= Conn::Connected && state.peer_disk == DiskState::UpToDate;
        if peer_has_data || state.role != Role::Primary && state.peer != Role::Primary {
            return self.fail_disk(env);
        }
        self.tell(env, Event::DiskErrs);
    }

    /// The disk could not read what the peer wants to copy or to compare. Nothing is lost by that: a disk that has more than the peer's
    /// stays, and the block goes on to differ.
    pub(super) fn copy_failed(&mut self, env: &mut Env<'_, '_>) {
        if self.state.peer_disk == DiskState::UpToDate {
            return self.fail_disk(env);
        }
        self.tell(env, Event::DiskErrs);
    }

    /// The disk cannot be used any more: what the peer has goes on.
    pub(super) fn fail_disk(&mut self, env: &mut Env<'_, '_>) {
        if self.disk.is_none() || self.going == Going::Failed {
            return;
        }
        self.going = Going::Failed;
        let alone = self.state.connection < Conn::Connected && self.state.peer_disk == DiskState::Outdated;
        // Also where it is no primary any more: it may have given up a moment ago.
        let has_more = self.disk.as_ref().is_some_and(|disk| disk.superblock.bitmap & !1 != 0);
        self.lost_newest = alone && (self.state.role == Role::Primary || has_more);
        if let Some(disk) = &mut self.disk {
            disk.metadata.fail();
        }
        if self.state.connection >= Conn::Connected && self.state.peer_disk == DiskState::UpToDate {
            self.mark_outdated(env);
        }
        self.tell(env, Event::DiskFailed);
        self.change(env, State { disk: DiskState::Failed, ..self.state });
        self.change(env, State { disk: DiskState::Diskless, ..self.state });
        self.log_failed(env);
    }
}
