//! What the nodes have reported to each other about a volume's data.

use replicator_wire::{ConnectionState as Conn, DiskState, Uuids};

/// The values that the nodes have exchanged.
#[derive(Debug, Default)]
pub struct VolumeHandshake {
    peer_uuids: Option<Uuids>,
    /// The number of out-of-sync blocks that this node last reported.
    reported_bits: Option<u64>,
    /// The result of a dry-run connection is known.
    is_dry_run_done: bool,
    /// This node has declared both disks identical. An earlier Inconsistent state from the peer may still arrive.
    has_declared_in_sync: bool,
    /// One of the nodes crashed as primary.
    follows_crash: bool,
}

impl VolumeHandshake {
    /// The peer's current generations.
    pub fn peer_uuids(&self) -> Option<Uuids> {
        self.peer_uuids
    }

    pub fn set_peer_uuids(&mut self, uuids: Option<Uuids>) {
        self.peer_uuids = uuids;
    }

    /// Records that both nodes have the same generations.
    pub fn share_generations(&mut self, local: Uuids) {
        if let Some(peer) = &mut self.peer_uuids {
            *peer = local;
        }
    }

    pub fn reported_bits(&self) -> Option<u64> {
        self.reported_bits
    }

    pub fn record_reported_bits(&mut self, count: u64) {
        self.reported_bits = Some(count);
    }

    pub fn is_dry_run_done(&self) -> bool {
        self.is_dry_run_done
    }

    pub fn finish_dry_run(&mut self) {
        self.is_dry_run_done = true;
    }

    /// Records that this node has declared both disks identical.
    pub fn declared_in_sync(&mut self, peer_follows: bool) {
        self.has_declared_in_sync = peer_follows;
    }

    /// Corrects a disk state that the peer sent before it received this node's declaration.
    pub fn correct_peer_disk(&mut self, peer_disk: DiskState, peer_connection: Conn) -> DiskState {
        self.has_declared_in_sync &=
            peer_disk == DiskState::Inconsistent && peer_connection <= Conn::Connected;
        if self.has_declared_in_sync { DiskState::UpToDate } else { peer_disk }
    }

    pub fn follows_crash(&self) -> bool {
        self.follows_crash
    }

    pub fn set_follows_crash(&mut self, follows_crash: bool) {
        self.follows_crash = follows_crash;
    }

    pub fn connection_lost(&mut self) {
        (self.peer_uuids, self.is_dry_run_done, self.has_declared_in_sync) = (None, false, false);
    }
}
