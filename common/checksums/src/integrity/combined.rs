//! One status for all disks of a pool.

use std::ops::Range;

use crate::integrity::{DiskStatus, IntegrityStatus};

impl DiskStatus {
    /// The disks are scrubbed concurrently, so the slowest one decides when a scrub has finished.
    fn combine(self, other: DiskStatus) -> DiskStatus {
        let moved_bytes =
            |disk: &DiskStatus| if disk.is_on_disk { disk.size_bytes } else { disk.moved_bytes };

        DiskStatus {
            size_bytes: self.size_bytes.saturating_add(other.size_bytes),
            scrub_round: self.scrub_round.saturating_add(other.scrub_round),
            scrub_remaining_bytes: self.scrub_remaining_bytes.saturating_add(other.scrub_remaining_bytes),
            last_scrub: self.last_scrub.min(other.last_scrub),
            bad_blocks: self.bad_blocks.saturating_add(other.bad_blocks),
            recent_bad_blocks: self.recent_bad_blocks.max(other.recent_bad_blocks),
            worst_disk: if other.recent_bad_blocks > self.recent_bad_blocks {
                other.worst_disk
            } else {
                self.worst_disk.or(Some(0))
            },
            repaired_blocks: self.repaired_blocks.saturating_add(other.repaired_blocks),
            damaged_bytes: self.damaged_bytes.saturating_add(other.damaged_bytes),
            has_unresolved_blocks: self.has_unresolved_blocks || other.has_unresolved_blocks,
            saved_blocks: self.saved_blocks.saturating_add(other.saved_blocks),
            scrub_seconds_left: self.scrub_seconds_left.max(other.scrub_seconds_left),
            differing_bytes: self.differing_bytes.saturating_add(other.differing_bytes),
            is_on_disk: self.is_on_disk && other.is_on_disk,
            is_recomputed: self.is_recomputed || other.is_recomputed,
            moved_bytes: moved_bytes(&self).saturating_add(moved_bytes(&other)),
            error: self.error.or(other.error),
        }
    }
}

fn combine(first: Option<DiskStatus>, second: Option<DiskStatus>) -> Option<DiskStatus> {
    first.into_iter().chain(second).reduce(DiskStatus::combine)
}

impl IntegrityStatus {
    /// The distance between the disks of a pool in the listed ranges.
    pub const DISK_STRIDE: u64 = 1 << 50;

    /// The number of the disk that a listed range is on, and the offset on it.
    pub fn split_address(address: u64) -> (u64, u64) {
        (address / Self::DISK_STRIDE, address % Self::DISK_STRIDE)
    }

    /// Each pair of disks counts its own scrubs, so a peer that has not joined the latest one is shown with all of it ahead.
    fn align_rounds(&mut self) {
        if let (Some(local), Some(peer)) = (&self.local, &mut self.peer)
            && peer.scrub_round < local.scrub_round
        {
            peer.scrub_remaining_bytes = peer.size_bytes;
        }
    }

    /// Adds the status of a further disk.
    pub fn add_disk(&mut self, mut other: IntegrityStatus, index: usize) {
        let base = index as u64 * Self::DISK_STRIDE;

        for disk in other.local.iter_mut().chain(&mut other.peer) {
            disk.worst_disk = Some(index);
        }

        self.align_rounds();
        other.align_rounds();

        let shift = |range: Range<u64>| base + range.start..base + range.end;

        self.lacks_disk |= self.local.is_some() != other.local.is_some();
        self.lacks_disk |= self.peer.is_some() != other.peer.is_some();

        self.settings = self.settings.max(other.settings);
        self.local = combine(self.local.take(), other.local);
        self.peer = combine(self.peer.take(), other.peer);
        if let (Some(local), Some(peer)) = (&self.local, &mut self.peer) {
            peer.scrub_round = local.scrub_round;
        }

        self.damaged.extend(other.damaged.into_iter().map(shift));
        self.differing.extend(other.differing.into_iter().map(shift));
        self.error = self.error.take().or(other.error);
        self.peer_error = self.peer_error.take().or(other.peer_error);
    }
}
