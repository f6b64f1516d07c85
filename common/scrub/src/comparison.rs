//! Finds blocks that differ between the two disks, although each matches its own checksum.
//!
//! That happens if a node has computed a checksum from corrupt data, or if one disk is an older clone. A write in flight looks the same,
//! so a difference counts only if it lasts. A node that has lost its checksums takes the peer's block. Otherwise, an administrator chooses.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use block::Op;
use checksums::{Access, BLOCK_BYTES, ChecksumDevice, WindowSums};
use reactor::BlockingDevice;

use crate::owner::{DiskOwner, Replica};

const DIFFERENCES_MAX: usize = 1024;
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);

struct Difference {
    sums: [u32; 2],
    since: Instant,
    is_confirmed: bool,
}

pub(crate) struct Comparison {
    sums: BlockingDevice,
    device: ChecksumDevice,
    differences: BTreeMap<u64, Difference>,
    /// Whether the current scrub has left out a block.
    pub has_gaps: bool,
}

/// Reads the checksums of the window at an offset, from a device with [`Access::Sums`].
pub fn read_sums(device: &BlockingDevice, offset: u64) -> Option<WindowSums> {
    WindowSums::decode(offset, &device.read(offset, BLOCK_BYTES as usize).ok()?)
}

fn differing([own, peer]: &[WindowSums; 2], offset: u64) -> Option<[u32; 2]> {
    Some([own.get(offset)?, peer.get(offset)?]).filter(|[own, peer]| own != peer)
}

impl Comparison {
    pub fn new(device: &ChecksumDevice) -> io::Result<Comparison> {
        Ok(Comparison {
            sums: BlockingDevice::open(device.with_access(Access::Sums))?,
            device: device.clone(),
            differences: BTreeMap::new(),
            has_gaps: true,
        })
    }

    fn read(&self, replica: &dyn Replica, offset: u64) -> Option<[WindowSums; 2]> {
        let peer = replica.peer_sums(offset)?;

        Some([read_sums(&self.sums, offset)?, peer])
    }

    /// Compares sorted ranges that are in use.
    pub fn compare(&mut self, replica: &dyn Replica, ranges: &[Range<u64>]) {
        // The disks may be larger than the device.
        let end = replica.size_bytes() / BLOCK_BYTES * BLOCK_BYTES;
        let blocks =
            ranges.iter().flat_map(|range| (range.start..range.end.min(end)).step_by(BLOCK_BYTES as usize));
        let offsets = Vec::from_iter(blocks);

        for window in offsets.chunk_by(|one, next| WindowSums::window(*one) == WindowSums::window(*next)) {
            let Some(sums) = self.read(replica, window[0]) else {
                self.has_gaps = true;
                return;
            };

            for &offset in window {
                if let Some(sums) = differing(&sums, offset) {
                    self.record(offset, sums);
                }
            }
        }
    }

    fn record(&mut self, offset: u64, sums: [u32; 2]) {
        if self.differences.len() < 2 * DIFFERENCES_MAX {
            self.differences.entry(offset).or_insert(Difference {
                sums,
                since: Instant::now(),
                is_confirmed: false,
            });
        } else {
            self.has_gaps = true;
        }
    }

    /// Checks the differences again. With `yields`, a lasting one is repaired with the peer's block.
    pub fn review(
        &mut self,
        owner: &dyn DiskOwner,
        yields: bool,
        is_stopping: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let Some(replica) = owner.replica() else { return Ok(()) };
        let is_due =
            |found: &Difference| yields && found.is_confirmed || found.since.elapsed() >= CONFIRMATION_DELAY;
        let due = Vec::from_iter(
            self.differences.iter().filter(|(_, found)| is_due(found)).map(|(offset, _)| *offset),
        );

        for offset in due.into_iter().take_while(|_| !is_stopping()) {
            let Some((sums, allocation)) = self.read(replica, offset).zip(owner.allocation(offset)) else {
                self.differences.retain(|_, found| found.is_confirmed);
                self.has_gaps = true;
                break;
            };

            let is_used = allocation.used.first().is_some_and(|used| used.start == offset);
            let earlier = self.differences.remove(&offset);
            let is_lasting =
                |now: &[u32; 2]| earlier.is_some_and(|found| found.is_confirmed || found.sums == *now);
            let Some(sums) = differing(&sums, offset).filter(|now| is_used && is_lasting(now)) else {
                continue;
            };

            if yields {
                self.take_peer_block(replica, offset, is_stopping)?;
            } else {
                self.differences
                    .insert(offset, Difference { sums, since: Instant::now(), is_confirmed: true });
            }
        }

        Ok(())
    }

    fn take_peer_block(
        &self,
        replica: &dyn Replica,
        offset: u64,
        is_stopping: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        tracing::warn!(offset, "the disks differ; saving this node's block, and taking the peer's");

        let doubts = BlockingDevice::open(self.device.with_access(Access::Doubt))?;
        doubts.apply(Op::Map, offset, BLOCK_BYTES).map_err(io::Error::other)?;
        replica.repair(Vec::from_iter(Some(offset..offset + BLOCK_BYTES)), is_stopping);

        Ok(())
    }

    pub fn has_differences(&self) -> bool {
        !self.differences.is_empty()
    }

    pub fn is_settled(&self) -> bool {
        self.differences.values().all(|found| found.is_confirmed)
    }

    /// Whether the scrub must wait for a review, so that no difference is dropped.
    pub fn is_backlogged(&self) -> bool {
        self.differences.len() >= DIFFERENCES_MAX && !self.is_settled()
    }

    pub fn confirmed(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();

        for (&offset, _) in self.differences.iter().filter(|(_, found)| found.is_confirmed) {
            match ranges.last_mut() {
                Some(last) if last.end == offset => last.end += BLOCK_BYTES,
                _ => ranges.push(offset..offset + BLOCK_BYTES),
            }
        }

        ranges
    }
}
