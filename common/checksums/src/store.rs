//! Where the store is, and which extents of the disk it occupies.

use std::ops::Range;
use std::sync::Arc;

use block::{Op, Request};

use crate::format::BLOCK_BYTES;
use crate::placement::Placement;

/// Where the checksums are.
#[derive(Clone, Default)]
pub(crate) enum StoreLocation {
    #[default]
    Separate,
    /// Extents of the disk are reserved, but not used yet.
    Reserved(Arc<Placement>),
    Both(Arc<Placement>),
    Disk(Arc<Placement>),
}

impl StoreLocation {
    pub fn placement(&self) -> Option<&Arc<Placement>> {
        match self {
            StoreLocation::Separate => None,
            StoreLocation::Reserved(placement)
            | StoreLocation::Both(placement)
            | StoreLocation::Disk(placement) => Some(placement),
        }
    }
}

/// The extents of the disk that belong to the store, in ascending order.
#[derive(Clone, Default)]
pub(crate) struct ReservedExtents(pub Arc<[Range<u64>]>);

impl ReservedExtents {
    /// The first extent that overlaps a byte range.
    pub fn overlap(&self, offset: u64, len: u64) -> Option<Range<u64>> {
        self.0
            .get(self.0.partition_point(|extent| extent.end <= offset))
            .filter(|extent| extent.start < offset + len)
            .cloned()
    }

    pub fn has_block(&self, block: u64) -> bool {
        self.overlap(block * BLOCK_BYTES, BLOCK_BYTES).is_some()
    }

    /// Whether a request writes anything but zeroes to an extent.
    pub fn would_drop_data(&self, request: &Request) -> bool {
        let mut start = request.offset;

        for buf in request.bufs.iter().filter(|_| matches!(request.op, Op::Write { .. })) {
            let within = |offset: u64| offset.saturating_sub(start).min(buf.len() as u64) as usize;
            if self
                .0
                .iter()
                .any(|extent| !base::bytes::is_zero(&buf[within(extent.start)..within(extent.end)]))
            {
                return true;
            }

            start = start.saturating_add(buf.len() as u64);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use block::{Buf, Bufs};

    use super::*;

    #[test]
    fn only_nonzero_writes_to_reserved_extents_drop_data() {
        let reserved = ReservedExtents(Arc::from([8192..12_288, 65_536..69_632]));
        let bufs = |values: [u8; 2]| Bufs::from_iter(values.map(|value| Buf::copy_of(&[value; 4096])));
        let drops = |offset, values| reserved.would_drop_data(&Request::write(offset, bufs(values), false));

        assert!(!drops(0, [1, 1]));
        assert!(!drops(4096, [1, 0]));
        assert!(!drops(8192, [0, 1]));
        assert!(!reserved.would_drop_data(&Request::read(8192, bufs([1, 1]))));

        assert!(drops(512, [0, 1]));
        assert!(drops(69_120, [1, 0]));
    }
}
