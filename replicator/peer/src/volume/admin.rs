//! What an admin says of a volume's data, and of when it goes on.

use std::ops::Range;

use base::Mono;
use replicator_wire::state::StateAnswer;
use replicator_wire::{
    ConnectionState as Conn, DataPacket, DiskState, Role, State, StateChange, Uuid, UuidFlags, Uuids,
};

use super::verify::whole;
use super::{Env, Volume};

/// What an admin wants of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wish {
    /// All of the peer's data are copied to this node.
    Invalidate,
    /// All of this node's data are copied to the peer.
    InvalidatePeer,
    /// Both disks are compared: these sectors, to the end where that is 0.
    Verify(Range<u64>),
    /// This node's data are old, though nobody told it so.
    Outdate,
    /// A resync waits, or goes on.
    PauseSync(bool),
    /// Requests wait, or go on.
    SuspendIo(bool),
    /// A new generation begins, and the bitmap counts from the one before: from nothing, if it is cleared. Whoever gets a copy of the
    /// disk as it is now has that one.
    NewGeneration {
        /// Nothing differs from the copy.
        clear_bitmap: bool,
    },
    /// What both disks have grown by is equal on both.
    GrowthIsClean,
    /// The peer, which is not there, has room for all that this disk has.
    PeerHasSpace,
    /// The configuration says anew how much of the disks is used.
    LimitSize,
    /// This node was primary, and is to be that again once it is known that the peer did not take over. Until then it has the time to
    /// come, also where it was gone before.
    Return(Mono),
    /// Both disks have the same data, though nobody copied any: the first resync is left out.
    DisksAreEqual,
}

impl Volume {
    /// Does what an admin wants. [`Event::Answered`] follows.
    pub fn wish(&mut self, env: &mut Env<'_, '_>, wish: Wish) {
        match wish {
            Wish::Invalidate => self.invalidate(env),
            Wish::InvalidatePeer => self.invalidate_peer(env),
            Wish::Verify(sectors) => self.verify(env, whole(sectors)),
            Wish::Outdate => {
                self.want(env, StateChange { disk: Some(DiskState::Outdated), ..StateChange::default() });
            }
            Wish::PauseSync(paused) => self.set(env, State { paused_by_user: paused, ..self.state }),
            Wish::SuspendIo(suspended) => {
                if !suspended && self.state.suspended_fencing {
                    // Whoever wants that knows what became of the peer.
                    self.peer_is_harmless(env);
                }
                self.errs_without_data |= !suspended && self.state.suspended_no_data;
                if !suspended {
                    self.give_up_hope();
                }
                self.before_resuming(env, suspended);
                self.set(env, State { suspended, ..self.state });
            }
            Wish::NewGeneration { clear_bitmap } => {
                let answer = if self.disk.is_some() { Ok(()) } else { Err(StateAnswer::IS_DISKLESS) };
                if answer.is_ok() {
                    self.count_from_now(env);
                    if clear_bitmap {
                        self.clear_all();
                    }
                }
                self.answer_admin(env, answer);
                self.advance(env);
            }
            Wish::GrowthIsClean => {
                self.growth_is_clean();
                self.answer_admin(env, Ok(()));
            }
            Wish::PeerHasSpace => self.grow_alone(env),
            Wish::LimitSize => self.limit_size(env),
            Wish::Return(due) => self.return_as_primary(env, due),
            Wish::DisksAreEqual => self.take_disks_as_equal(env),
        }
    }

    /// Requests wait, or go on as far as that was in the way: nobody asks for it now, and nobody gets an answer.
    pub fn hold(&mut self, env: &mut Env<'_, '_>, suspended: bool) {
        self.before_resuming(env, suspended);
        self.change(env, State { suspended, ..self.state });
        self.thaw(env);
        self.advance(env);
    }

    /// A snapshot that was taken during a suspension must have an older superblock than the writes that follow it.
    fn before_resuming(&mut self, env: &mut Env<'_, '_>, stays_suspended: bool) {
        if self.state.suspended && !stays_suspended {
            self.rewrite_superblock(env);
        }
    }

    /// The `fence-peer` handler found that the peer is primary. A primary cannot outdate the data that it is using.
    pub fn outdate_self(&mut self, env: &mut Env<'_, '_>) {
        let State { connection, role, disk, .. } = self.state;
        if connection < Conn::WFReportParams && role == Role::Secondary && disk > DiskState::Outdated {
            self.change(env, State { disk: DiskState::Outdated, ..self.state });
            self.advance(env);
        }
    }

    /// A resync waits for another device's, or goes on.
    pub fn pause_after(&mut self, env: &mut Env<'_, '_>, paused: bool) {
        self.change(env, State { paused_after: paused, ..self.state });
        self.advance(env);
    }

    fn set(&mut self, env: &mut Env<'_, '_>, new: State) {
        self.change(env, new);
        self.answer_admin(env, Ok(()));
        self.thaw(env);
        self.advance(env);
    }

    fn invalidate(&mut self, env: &mut Env<'_, '_>) {
        let alone = self.state.connection == Conn::StandAlone && self.state.role == Role::Secondary;
        if !alone || self.disk.is_none() {
            return self.ask_for_resync(env, Conn::StartingSyncT);
        }
        self.mark_all();
        self.set(env, State { disk: DiskState::Inconsistent, ..self.state });
    }

    fn invalidate_peer(&mut self, env: &mut Env<'_, '_>) {
        let alone = self.state.connection == Conn::StandAlone && self.state.role == Role::Primary;
        if !alone || self.disk.is_none() {
            return self.ask_for_resync(env, Conn::StartingSyncS);
        }
        self.mark_all();
        self.set(env, State { peer_disk: DiskState::Inconsistent, ..self.state });
    }

    fn take_disks_as_equal(&mut self, env: &mut Env<'_, '_>) {
        if self.disk.is_none() {
            return self.answer_admin(env, Err(StateAnswer::IS_DISKLESS));
        }
        let uuid = Uuid(env.cx.entropy.next_u64() | 1 << 63);
        self.take_uncompared(env);
        self.save(env, |own| *own = Uuids { current: uuid, ..Uuids::default() });
        self.clear_all();
        let uuids = self.own_uuids(false);
        if let Some(mut uuids) = uuids {
            uuids.bitmap = Uuid::JUST_CREATED;
            uuids.flags = UuidFlags::SKIP_INITIAL_SYNC;
            self.send(env, DataPacket::Uuids(uuids));
        }
        self.met.says_equal = self.state.connection >= Conn::Connected;
        let peer_disk = if self.met.says_equal { DiskState::UpToDate } else { self.state.peer_disk };
        self.set(env, State { disk: DiskState::UpToDate, peer_disk, ..self.state });
    }
}
