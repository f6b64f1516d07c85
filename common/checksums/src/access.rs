//! The kinds of access that a device offers, and the devices below it.

use std::sync::Arc;

use block::BlockDevice;

/// What is known about a block from the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerCopy {
    /// It is verified, and only the peer is primary, so it is what applications read anyway.
    Authoritative,
    /// It is current, and matches the peer's checksum.
    Verified,
    /// It is current, but the peer has no checksum for it.
    Unverified,
    /// It may lack writes.
    Stale,
}

/// A step of moving the store to the disk, after [`crate::ChecksumDevice::reserve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveStep {
    /// Waits for the requests in the reserved extents. From then on, changes go to both stores.
    Begin,
    /// Copies the checksums of the region at the request's offset.
    Copy,
    /// Makes the new store complete and durable, except for its header.
    Complete,
    /// Stops using the old store.
    Finish,
}

/// How a channel treats its requests. From `Check` on, a request covers one block, and fails if that block is still unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Reads of damaged blocks fail.
    Normal,
    /// Writes to a part of a damaged block fail too, because no other copy gets them.
    SoleCopy,
    /// Reads of blocks that are in doubt fail too, so that the caller consults another copy.
    Strict,
    /// Reads of blocks without a checksum fail too.
    Verified,
    /// A map request reads the medium, computes missing checksums, and lists the suspect blocks as extents. A flush is a checkpoint.
    Scan,
    /// A write is not performed. It succeeds once the verified blocks that it would change are in the archive.
    Preserve,
    /// A read of one block returns the input of [`crate::WindowSums::decode`] for its offset.
    Sums,
    /// Drops the checksums of a range, so that a repair saves its blocks and takes the peer's.
    Doubt,
    /// Moves the store.
    Move(MoveStep),
    /// Reads the block again.
    Check,
    /// Replaces a suspect block with the request's data, if that data is trustworthy.
    Repair(PeerCopy),
    /// Trusts the block if it is only in doubt, because no other copy can decide.
    Resolve,
    /// Drops the checksum of a damaged block, so that any current copy can replace it.
    Forget,
    /// Trusts the block even if it is damaged. An unreadable block becomes zeroes.
    Accept,
}

impl Access {
    pub(crate) fn is_foreground(self) -> bool {
        self < Access::Scan
    }
}

/// The devices below a [`crate::ChecksumDevice`].
#[derive(Clone, Debug)]
pub struct Devices {
    /// The data.
    pub disk: Arc<dyn BlockDevice>,
    /// The same disk without the page cache, if `disk` uses that.
    pub uncached: Option<Arc<dyn BlockDevice>>,
    /// The checksums, with at least [`crate::store_bytes`]. A new store is zeroed.
    pub store: Arc<dyn BlockDevice>,
}
