//! Guides a resync to a pool's disk: it creates the disk's checksums first, and leaves out the pool's free space.
//!
//! The disk of a reinstalled node may be any earlier state of the pool. Its resync covers everything, but also leaves out the blocks whose
//! checksums are the same on both nodes.

use std::time::Duration;

use checksums::{BLOCK_BYTES, LABEL_OFFSETS, WindowSums};
use reactor::BlockingDevice;
use replicator_core::peer::{SkipProgress, SkipRequest};
use scrub::{Allocation, DiskOwner};

use super::owner::VolumeHandle;
use super::{IntegrityControl, StoreCreation};
use crate::integrity::{Query, Reply};

/// The number of windows that one step compares.
const WINDOWS_MAX: usize = 64;
const BUSY_DELAY: Duration = Duration::from_millis(2);
const IDLE_DELAY: Duration = Duration::from_millis(100);

impl VolumeHandle {
    fn request(&self, request: SkipRequest) {
        self.call(|checksums| checksums.skip_unused(request));
    }

    /// Narrows an allocation to the blocks that may differ. The labels and the catalog are always copied.
    fn differences(&self, allocation: &Allocation, sums: &BlockingDevice) -> Option<Allocation> {
        let mut differing = Allocation { used: Vec::new(), ..allocation.clone() };
        let mut window: Option<(u64, [WindowSums; 2])> = None;
        let mut windows = 0;

        for offset in allocation.used.iter().flat_map(|range| range.clone().step_by(BLOCK_BYTES as usize)) {
            let start = WindowSums::window(offset).start;
            let is_next_window = window.as_ref().is_none_or(|(current, _)| *current != start);
            if differing.used.len() == Allocation::RANGES_MAX || is_next_window && windows == WINDOWS_MAX {
                return Some(Allocation { end: offset, ..differing });
            }

            if is_next_window {
                window = Some((start, [scrub::read_sums(sums, start)?, self.query_sums(start)?]));
                windows += 1;
            }

            let (_, [own, peer]) = window.as_ref()?;
            if offset > LABEL_OFFSETS[1] && own.get(offset).is_some_and(|sum| peer.get(offset) == Some(sum)) {
                continue;
            }

            match differing.used.last_mut() {
                Some(last) if last.end == offset => last.end += BLOCK_BYTES,
                _ => differing.used.push(offset..offset + BLOCK_BYTES),
            }
        }

        Some(differing)
    }

    /// The checksums of a disk that is rejoining its pool.
    fn rejoining_sums(&self) -> Option<BlockingDevice> {
        BlockingDevice::open(self.call(|checksums| checksums.rejoining_sums())??).ok()
    }

    /// Returns the delay before the next step, or `None` if the resync must do without guidance for now.
    fn skip_free_space(&self, progress: SkipProgress) -> Option<Duration> {
        let from = progress.next_offset?;
        let Reply::Ticket(peer_ticket) = self.query(Query::Ticket)? else { return None };
        let Some((ticket, peer_ticket)) = progress.ticket.zip(peer_ticket) else { return Some(BUSY_DELAY) };

        let allocation = self.allocation(from)?;
        let allocation =
            self.rejoining_sums().and_then(|sums| self.differences(&allocation, &sums)).unwrap_or(allocation);
        let unused = allocation.unused(from);
        self.query(Query::Skip(peer_ticket, unused.clone()))?;
        self.request(SkipRequest::Skip(ticket, unused, allocation.end));
        Some(Duration::ZERO)
    }
}

pub(super) fn guide(control: &IntegrityControl, minor: u32) {
    let volume = VolumeHandle { engine: control.engines.of_minor(minor), minor };

    while let Some((needs_store, progress)) = volume.call(|checksums| checksums.observe_resync()).flatten() {
        if needs_store && !progress.is_fetching {
            control.apply_settings(minor, StoreCreation::ResyncIsHeld);
        }

        let delay = if needs_store { Some(BUSY_DELAY) } else { volume.skip_free_space(progress) };
        if delay.is_none() {
            volume.request(SkipRequest::Release);
        }
        std::thread::sleep(delay.unwrap_or(IDLE_DELAY));
    }
}
