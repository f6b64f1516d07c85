//! What the nodes tell each other about a volume: their states and generations, and the sequence numbers of these messages.

use std::ops::Range;

use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, DiskState, ReplicaState, Role, Seq, UuidFlags, Uuids,
};

use crate::peer::effect::ResyncStep;
use crate::peer::shared::context::Context;
use crate::peer::units::extent;

/// The node that was primary most recently, as far as this node has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LastPrimary {
    /// Neither node has been primary since this daemon started.
    #[default]
    Unknown,
    Local,
    Peer,
    /// Both nodes were primary together, and this node still is.
    Both,
}

/// The values that the nodes have exchanged.
#[derive(Debug, Default)]
pub struct Reports {
    peer_uuids: Option<Uuids>,
    /// The number of out-of-sync blocks that this node last reported.
    reported_bits: Option<u64>,
    last_primary: LastPrimary,
    /// The last comparison showed that one of the nodes crashed as primary.
    follows_crash: bool,
    /// One of the nodes has lost its disk on this connection, so replies to aborted requests may still arrive.
    has_lost_a_disk: bool,
    last_seq: u32,
}

impl Reports {
    /// The peer's current generations.
    pub fn peer_uuids(&self) -> Option<Uuids> {
        self.peer_uuids
    }

    pub fn set_peer_uuids(&mut self, uuids: Option<Uuids>) {
        self.peer_uuids = uuids;
    }

    pub fn peer_reports(&self, flag: UuidFlags) -> bool {
        self.peer_uuids.is_some_and(|uuids| uuids.flags.has(flag))
    }

    pub fn reported_bits(&self) -> Option<u64> {
        self.reported_bits
    }

    /// Records the values on which a comparison of the generations is based.
    pub fn record_comparison(&mut self, local: &Uuids, peer: &Uuids) {
        self.reported_bits = Some(local.bits_set);
        self.follows_crash = [local, peer].iter().any(|uuids| uuids.flags.has(UuidFlags::CRASHED_PRIMARY));
    }

    pub fn follows_crash(&self) -> bool {
        self.follows_crash
    }

    pub fn last_primary(&self) -> LastPrimary {
        self.last_primary
    }

    pub fn state_changed(&mut self, old: &ReplicaState, new: &ReplicaState) {
        self.last_primary = match (new.role, new.peer) {
            (Role::Primary, Role::Primary) => LastPrimary::Both,
            (_, Role::Primary) => LastPrimary::Peer,
            _ if old.role != new.role => LastPrimary::Local,
            _ => self.last_primary,
        };
    }

    /// Records that either node has lost its disk, or is about to.
    pub fn record_disk_loss(&mut self) {
        self.has_lost_a_disk = true;
    }

    pub fn has_lost_a_disk(&self) -> bool {
        self.has_lost_a_disk
    }

    /// The sequence number of the next write or acknowledgement on this connection.
    pub fn next_seq(&mut self) -> Seq {
        let seq = Seq(self.last_seq).next();

        self.last_seq = seq.0;
        seq
    }

    pub fn connection_lost(&mut self) {
        self.peer_uuids = None;
        self.has_lost_a_disk = false;
        self.last_seq = 0;
    }
}

/// The generations that this node reports to its peer. `None` without a disk, or before its bits were first counted.
pub fn local_uuids(cx: &mut Context<'_>) -> Option<Uuids> {
    // While a resized bitmap is being recounted, report the previous count.
    let bits_set = cx.disk.out_of_sync().or(cx.reports.reported_bits)?;
    cx.reports.reported_bits = Some(bits_set);

    let flags = UuidFlags::NONE
        .with(
            UuidFlags::DISCARD_MY_DATA,
            cx.parameters().is_some_and(|parameters| parameters.discard_my_data),
        )
        .with(UuidFlags::CRASHED_PRIMARY, cx.disk.is_crashed_primary())
        .with(UuidFlags::INCONSISTENT, cx.local_disk_state() == DiskState::Inconsistent)
        .with(UuidFlags::FOUND_DIFFERING, cx.disk.has_verify_mismatch());

    Some(Uuids { bits_set, flags, ..cx.disk.uuids()? })
}

pub fn send_uuids(cx: &mut Context<'_>) {
    let Some(uuids) = local_uuids(cx) else { return };
    let last_primary = if cx.peer().role_history { cx.reports.last_primary } else { LastPrimary::Unknown };

    let flags = uuids
        .flags
        .with(UuidFlags::RECEIVER_WAS_LAST_PRIMARY, last_primary == LastPrimary::Peer)
        .with(UuidFlags::SENDER_WAS_LAST_PRIMARY, last_primary == LastPrimary::Local)
        .with(UuidFlags::BOTH_WERE_PRIMARY, last_primary == LastPrimary::Both);
    cx.send(DataPacket::Uuids(Uuids { flags, ..uuids }));
}

pub fn send_state(cx: &mut Context<'_>) {
    let mut state = cx.state();

    // Report the state as the peer sees it: the peer is not connected until it has received this packet.
    if state.connection == Conn::WFReportParams {
        state.connection = Conn::WFConnection;
    }

    // A disk whose bits are still being counted is reported as absent.
    if state.disk == DiskState::Attaching {
        state.disk = DiskState::Diskless;
    }

    cx.send(DataPacket::State(state));
}

/// Tells the peer that these sectors differ, although it has received no write for them.
pub fn send_out_of_sync(cx: &mut Context<'_>, sectors: &Range<u64>) {
    if let Some(extent) = extent(sectors) {
        cx.send(DataPacket::OutOfSync(extent));
    }
}

/// Tells a resync target that a write has failed on this disk. It would otherwise finish with data that this disk does not have.
pub fn report_failed_write(cx: &mut Context<'_>, sectors: &Range<u64>) {
    cx.emit(ResyncStep::DistrustDigests);

    if matches!(cx.state().connection, Conn::SyncSource | Conn::PausedSyncS) && cx.peer().out_of_sync {
        send_out_of_sync(cx, sectors);
    }
}

/// Records that the peer now has this node's generations. It does not report them again before a requested full resync.
pub fn record_shared_generations(cx: &mut Context<'_>) {
    if cx.reports.peer_uuids.is_some()
        && let Some(local) = cx.disk.uuids()
    {
        cx.reports.peer_uuids = Some(local);
    }
}
