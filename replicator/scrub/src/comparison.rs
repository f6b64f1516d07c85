//! Finds data that differs between the two disks, although each matches its own checksums.
//!
//! That happens if a node has computed a checksum from corrupt data. A write in flight looks the same, so a difference counts only if it lasts.
//! It also happens if one disk is an older clone, whose checksums are as valid as the newer ones. Only an administrator can choose the copy.
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use block::Op;
use checksums::{Access, BLOCK_BYTES, ChecksumDevice, DIGEST_DATA_BYTES, PAGE_DATA_BYTES, PageDigests};
use reactor::BlockingDevice;

use crate::owner::DiskOwner;

const DIFFERENCES_MAX: usize = 1024;
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);

struct Difference {
    digests: [u32; 2],
    since: Instant,
    is_confirmed: bool,
}

pub(crate) struct Comparison {
    pages: BlockingDevice,
    device: ChecksumDevice,
    differences: BTreeMap<u64, Difference>,
}

/// Reads the digests at an offset, from a device with [`Access::Digests`].
pub fn read_digests(pages: &BlockingDevice, offset: u64) -> Option<PageDigests> {
    PageDigests::decode(&pages.read(offset, BLOCK_BYTES as usize).ok()?)
}

fn differing([own, peer]: &[PageDigests; 2], offset: u64) -> Option<[u32; 2]> {
    let index = (offset % PAGE_DATA_BYTES / DIGEST_DATA_BYTES) as usize;

    Some([(*own.digests.get(index)?)?, (*peer.digests.get(index)?)?]).filter(|[own, peer]| own != peer)
}

impl Comparison {
    pub fn new(device: &ChecksumDevice) -> io::Result<Comparison> {
        Ok(Comparison {
            pages: BlockingDevice::open(device.with_access(Access::Digests))?,
            device: device.clone(),
            differences: BTreeMap::new(),
        })
    }

    fn read(&self, owner: &dyn DiskOwner, offset: u64) -> Option<[PageDigests; 2]> {
        let peer = owner.replica()?.peer_digests(offset)?;

        Some([read_digests(&self.pages, offset)?, peer])
    }

    /// Compares a range within one page of checksums.
    pub fn compare(&mut self, owner: &dyn DiskOwner, range: &Range<u64>) {
        let units = range.start.div_ceil(DIGEST_DATA_BYTES)..range.end / DIGEST_DATA_BYTES;
        let Some(pages) = (!units.is_empty()).then(|| self.read(owner, range.start)).flatten() else {
            return;
        };

        for offset in units.map(|unit| unit * DIGEST_DATA_BYTES) {
            if let Some(digests) =
                differing(&pages, offset).filter(|_| self.differences.len() < DIFFERENCES_MAX)
            {
                self.differences.entry(offset).or_insert(Difference {
                    digests,
                    since: Instant::now(),
                    is_confirmed: false,
                });
            }
        }
    }

    /// Checks the differences again. With `accepts`, takes the peer's data.
    pub fn review(
        &mut self,
        owner: &dyn DiskOwner,
        accepts: bool,
        is_stopping: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let Some(replica) = owner.replica() else { return Ok(()) };
        let due = self
            .differences
            .iter()
            .filter(|(_, found)| accepts || found.since.elapsed() >= CONFIRMATION_DELAY);

        for (offset, digests) in Vec::from_iter(due.map(|(offset, found)| (*offset, found.digests)))
            .into_iter()
            .take_while(|_| !is_stopping())
        {
            let range = offset..offset + DIGEST_DATA_BYTES;
            let Some((pages, allocation)) = self.read(owner, offset).zip(owner.allocation(offset)) else {
                self.differences.retain(|_, found| found.is_confirmed);
                break;
            };

            let is_used =
                allocation.used.first().is_some_and(|used| used.start == offset && used.end >= range.end);
            let was_confirmed = self.differences.remove(&offset).is_some_and(|found| found.is_confirmed);
            let Some(digests) =
                differing(&pages, offset).filter(|now| is_used && (was_confirmed || *now == digests))
            else {
                continue;
            };

            if accepts {
                tracing::warn!(offset, "the disks differ; saving this node's blocks, and taking the peer's");
                BlockingDevice::open(self.device.with_access(Access::Doubt))?
                    .apply(Op::Map, offset, DIGEST_DATA_BYTES)
                    .map_err(io::Error::other)?;
                replica.repair(vec![range], is_stopping);
            } else {
                self.differences
                    .insert(offset, Difference { digests, since: Instant::now(), is_confirmed: true });
            }
        }
        Ok(())
    }

    pub fn is_settled(&self) -> bool {
        self.differences.values().all(|found| found.is_confirmed)
    }

    pub fn confirmed(&self) -> impl Iterator<Item = Range<u64>> {
        self.differences
            .iter()
            .filter(|(_, found)| found.is_confirmed)
            .map(|(offset, _)| *offset..offset + DIGEST_DATA_BYTES)
    }
}
