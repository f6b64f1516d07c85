//! Administrative actions that change one node's view of its data or its I/O without asking the peer.

use std::ops::Range;

use base::Mono;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use crate::peer::effect::{ApplicationStep, Effect};
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::superblock;

/// An administrative action on a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAction {
    /// Copy all of the peer's data to this node.
    Invalidate,
    /// Copy all of this node's data to the peer.
    InvalidatePeer,
    /// Compare these sectors of both disks. An end of 0 means the end of the device.
    Verify(Range<u64>),
    /// Mark this node's data as outdated.
    Outdate,
    /// Pause or resume a resync.
    PauseSync(bool),
    /// Suspend or resume I/O.
    SuspendIo(bool),
    /// Start a new generation. The bitmap becomes relative to the previous one, and is optionally cleared. A copy of the disk
    /// that is taken now has the new generation.
    NewGeneration {
        /// Clear the bitmap, because nothing differs from the copy.
        clear_bitmap: bool,
    },
    /// Assume that the absent peer has at least as much space as this disk.
    PeerHasSpace,
    /// Promote this former primary again once it is known that the peer did not take over. Wait until the given time for the peer to
    /// connect, even if the peer was already disconnected before the restart.
    Repromote(Mono),
    /// Declare both disks identical without copying, which skips the initial resync.
    SkipInitialSync,
}

pub fn change_state_and_reply(cx: &mut Context<'_>, new: ReplicaState) {
    cx.change_state(new);
    cx.emit(Effect::Reply(Ok(())));
    cx.emit(ApplicationStep::Thaw);
}

/// Returns the state in which I/O is suspended or resumed.
pub fn suspend_io(cx: &mut Context<'_>, suspended: bool) -> ReplicaState {
    // A snapshot that was taken during the suspension must have an older superblock than the writes that follow.
    if cx.state().suspended && !suspended {
        superblock::rewrite(cx);
    }

    ReplicaState { suspended, ..cx.state() }
}

/// Whether this node has this role and a disk, and is not even trying to connect. It can then schedule a full resync on its own.
pub fn is_alone_as(cx: &Context<'_>, role: Role) -> bool {
    cx.state().connection == Conn::StandAlone && cx.state().role == role && cx.has_disk()
}

fn is_disconnected_secondary(state: &ReplicaState) -> bool {
    state.connection < Conn::WFReportParams && state.role == Role::Secondary
}

/// Marks the local disk as outdated, because the `fence-peer` handler found that the peer is primary. Does nothing on a primary, whose data
/// is in use.
pub fn outdate_self(cx: &mut Context<'_>) {
    let state = cx.state();

    if is_disconnected_secondary(&state) && state.disk > DiskState::Outdated {
        cx.change_state(ReplicaState { disk: DiskState::Outdated, ..state });
    }
}

/// Marks all of a disconnected secondary's data for replacement by the peer's.
pub fn discard_data(cx: &mut Context<'_>) {
    let state = cx.state();

    if is_disconnected_secondary(&state) && state.disk >= DiskState::Inconsistent {
        cx.mark_all_out_of_sync();
        cx.change_state(ReplicaState { disk: DiskState::Inconsistent, ..state });
    }
}

/// Adds blocks to the next resync.
pub fn mark_out_of_sync(cx: &mut Context<'_>, ranges: Vec<Range<u64>>) {
    let Some(size) = cx.disk.bitmap().map(|bitmap| bitmap.blocks()) else { return };

    for blocks in ranges {
        cx.disk.marks.set(blocks.start..blocks.end.min(size));
    }
}

/// Records that the peer is fenced and that its disk is in the state `peer_disk`, and resumes the requests that were waiting for that.
pub fn peer_fenced(cx: &mut Context<'_>, peer_disk: DiskState) {
    let state = cx.state();
    if state.connection >= Conn::Connected {
        return;
    }

    // No newer data can exist now.
    let disk = if state.disk == DiskState::Consistent { DiskState::UpToDate } else { state.disk };

    cx.change_state(ReplicaState { disk, peer_disk, suspended_fencing: false, ..state });
    cx.emit(ApplicationStep::Thaw);
    cx.emit(ApplicationStep::ContinueWithoutPeer);
}
