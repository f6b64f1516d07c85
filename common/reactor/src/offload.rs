//! How a request that another thread has executed returns to its ring.

use block::DetachedBuf;

/// Buffers that move between threads. The usual single buffer needs no allocation.
pub(crate) type DetachedBufs = smallvec::SmallVec<[DetachedBuf; 1]>;

/// Another thread's result for a parked request, with the request's buffers and the extents that [`block::Op::Map`] found.
pub(crate) struct OffloadResult {
    pub key: u64,
    pub bufs: DetachedBufs,
    pub extents: Vec<block::Extent>,
    pub result: Result<(), block::IoError>,
}
