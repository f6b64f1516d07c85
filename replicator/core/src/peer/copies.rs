//! Writes whose data the peer mostly has already, such as the copy of a snapshot's chunk with one changed block.
//!
//! Only the changed part crosses the link. The peer reads the rest from its own disk, and verifies the result with a checksum. If that
//! fails, it answers RETRY_WRITE, and gets the whole data. A wrong [`CopyHint`] therefore only costs a round trip.

use std::hash::Hasher;

use block::{Bufs, CopyHint, Pool, Request};
use replicator_formats::wire::Extent;
use replicator_formats::wire::packet::{CopyWrite, DataHead};
use twox_hash::XxHash3_64;

use crate::peer::buffer_copy;
use crate::peer::shared::context::Context;
use crate::peer::units::SECTOR_BYTES;

/// A CRC would not do: all data whose blocks end with their own CRC has the same one.
fn checksum(bufs: &Bufs) -> u32 {
    let mut hasher = XxHash3_64::new();
    for buf in bufs {
        hasher.write(buf);
    }

    hasher.finish() as u32
}

/// The packet and the payload that let the peer compute a write's data, unless the hint is unusable.
pub(crate) fn encode(
    cx: &Context<'_>,
    head: DataHead,
    hint: CopyHint,
    data: &Bufs,
) -> Option<(CopyWrite, Bufs)> {
    let source = Extent::new(hint.source / SECTOR_BYTES, head.extent.bytes())?;
    let copy = CopyWrite {
        head,
        source: source.sector(),
        patch_offset: hint.changed_offset,
        patch_bytes: hint.changed_len,
        checksum: checksum(data),
    };
    let is_usable = hint.source.is_multiple_of(SECTOR_BYTES) && cx.size.contains(source) && copy.is_valid();

    is_usable
        .then(|| (copy, buffer_copy::copy(cx.pool, data, copy.patch_offset.into(), copy.patch_bytes.into())))
}

/// A write from the peer that waits for its source to be read.
#[derive(Debug)]
pub(crate) struct PendingCopy {
    packet: CopyWrite,
    patch: Bufs,
}

impl PendingCopy {
    pub fn new(packet: CopyWrite, patch: Bufs) -> PendingCopy {
        PendingCopy { packet, patch }
    }

    pub fn source(&self) -> Option<Extent> {
        Extent::new(self.packet.source.get(), self.packet.head.extent.bytes())
    }

    pub fn read_request(&self, pool: &Pool) -> Request {
        let buf = pool.get(self.packet.head.extent.bytes() as usize);

        Request::read(self.packet.source.byte(), Bufs::from_iter([buf]))
    }

    /// Returns the write's data, unless this disk's source is unreadable or differs from the peer's.
    pub fn apply(self, read: Request) -> Option<Bufs> {
        let mut data = read.result.is_ok().then_some(read.bufs)?;
        let mut rest = data.first_mut()?.get_mut(self.packet.patch_offset as usize..)?;

        for buf in &self.patch {
            let part;
            (part, rest) = rest.split_at_mut_checked(buf.len())?;
            part.copy_from_slice(buf);
        }

        (checksum(&data) == self.packet.checksum).then_some(data)
    }
}
