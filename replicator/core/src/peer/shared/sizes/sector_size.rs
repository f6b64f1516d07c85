//! The device's sector size, on which both nodes agree.
//!
//! Partition tables and file systems depend on the sector size that they were created with, so the size follows the data. A node that
//! gets its data from the peer adopts the peer's sector size. If its own disk has a different sector size, the node records the
//! adopted size in its metadata. The engine emulates smaller sectors on a disk with larger ones. DRBD and older releases cannot
//! emulate sectors, so such a peer is refused if its disk could not accept this node's writes.

use replicator_formats::ondisk::SuperblockFlags;
use replicator_formats::wire::packet::{Sizes, SizesFlags};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use crate::peer::api::DiskAttachment;
use crate::peer::units::{BLOCK_BYTES, SECTOR_BYTES};

/// What is known about the sector sizes of both nodes, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct SectorSize {
    local: u32,
    peer: Option<u32>,
    /// The sector size can no longer change, because the device has data that depends on it.
    is_fixed: bool,
}

/// The peer's disk cannot accept this device's writes.
#[derive(Debug, thiserror::Error)]
#[error(
    "sector size mismatch: the peer's disk has {peer}-byte sectors, but this device's data uses {local}-byte sectors; give the peer a \
     disk with {local}-byte sectors, or upgrade it to a current plinthd, which emulates them"
)]
pub struct SectorSizeMismatch {
    local: u32,
    peer: u32,
}

impl Default for SectorSize {
    fn default() -> Self {
        SectorSize { local: SECTOR_BYTES as u32, peer: None, is_fixed: false }
    }
}

impl SectorSize {
    pub fn bytes(&self) -> u32 {
        self.local
    }

    /// Takes the sector size of a newly attached disk. A primary keeps the size that its applications know.
    pub fn attached(&mut self, attachment: &DiskAttachment, role: Role) {
        if role == Role::Primary && self.is_fixed {
            return;
        }

        let flags = attachment.superblock.flags;
        self.local = flags.sector_bytes().unwrap_or(attachment.geometry.logical_block_bytes);
        self.is_fixed = flags.has(SuperblockFlags::CONSISTENT);
    }

    /// Takes the peer's sector size, unless this node has data of its own.
    pub fn adopt_peer_sector_size(&mut self) {
        if let Some(peer) = self.peer.filter(|_| !self.is_fixed) {
            self.local = peer;
        }
    }

    /// Call this with each new state, before the state is saved.
    pub fn state_changed(&mut self, new: &ReplicaState) {
        if new.connection < Conn::WFReportParams {
            self.peer = None;
        }

        let is_peer_up_to_date = new.connection >= Conn::Connected && new.peer_disk == DiskState::UpToDate;
        if is_peer_up_to_date && new.disk != DiskState::UpToDate {
            // A resync replaces the data that the sector size came from. A primary keeps the size that its applications know.
            self.is_fixed &= new.disk != DiskState::Inconsistent || new.role == Role::Primary;
            self.adopt_peer_sector_size();
        }

        self.is_fixed |= is_peer_up_to_date || new.disk == DiskState::UpToDate;
    }

    /// Records the peer's sector size.
    pub fn peer_reported(&mut self, sizes: &Sizes) -> Result<(), SectorSizeMismatch> {
        let peer = sizes.limits.logical_block;

        // Old protocol versions send no sector size.
        if !peer.is_power_of_two() || !(SECTOR_BYTES..=BLOCK_BYTES).contains(&u64::from(peer)) {
            return Ok(());
        }

        self.peer = Some(peer);
        if peer <= self.local || sizes.disk.get() == 0 || sizes.flags.has(SizesFlags::ANY_SECTOR_SIZE) {
            return Ok(());
        }
        if self.is_fixed {
            return Err(SectorSizeMismatch { local: self.local, peer });
        }

        self.local = peer;
        Ok(())
    }
}
