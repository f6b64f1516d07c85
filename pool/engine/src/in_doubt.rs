//! Failed writes that a shared LUN may still execute.
//!
//! An error says only that this node has stopped waiting. The write may be in a socket buffer, or in the queue of the array, and
//! would destroy what the next node writes. This node's own writes are safe, because an initiator aborts a stale write before it
//! completes another one to the same block. Writing each block again therefore removes the doubt.

use std::collections::BTreeSet;
use std::sync::Mutex;

use base::lock;
use block::{IoError, IoErrorKind, Op};
use pool_store::DiskIo;

const WRITES_MAX: usize = 16 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SettleError {
    #[error("more than {WRITES_MAX} writes have failed")]
    TooMany,
    #[error(transparent)]
    Io(#[from] IoError),
}

/// The offsets of the writes. One more than [`WRITES_MAX`] means that some were not recorded.
#[derive(Debug, Default)]
pub(crate) struct InDoubtWrites(Mutex<BTreeSet<u64>>);

impl InDoubtWrites {
    /// Records a failed request, unless it cannot change the disk.
    pub fn record(&self, op: Op, offset: u64, error: IoErrorKind) {
        use IoErrorKind::{Misaligned, NoSpace, OutOfRange, ReadOnly, Unsupported};

        let is_write = matches!(op, Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. });
        let was_rejected = matches!(error, Misaligned | NoSpace | OutOfRange | ReadOnly | Unsupported);

        let mut offsets = lock(&self.0);
        if is_write && !was_rejected && offsets.len() <= WRITES_MAX {
            offsets.insert(offset);
        }
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// Rewrites the first block of each write with its present contents. Nothing else may write to the disk meanwhile.
    pub fn settle(&self, disk: &dyn DiskIo, block_bytes: usize) -> Result<(), SettleError> {
        let offsets = lock(&self.0).clone();
        if offsets.len() > WRITES_MAX {
            return Err(SettleError::TooMany);
        }

        for offset in offsets {
            disk.write(offset, &disk.read(offset, block_bytes)?)?;
            lock(&self.0).remove(&offset);
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use block::MemoryDevice;
    use pool_api::operations::PoolKind;

    use super::*;
    use crate::disks::PoolDisk;

    const WRITE: Op = Op::Write { fua: false };
    const DISK_BYTES: u64 = 64 << 20;

    #[test]
    fn only_writes_without_a_known_outcome_are_in_doubt() {
        let writes = InDoubtWrites::default();
        writes.record(Op::Read, 0, IoErrorKind::TimedOut);
        writes.record(WRITE, 0, IoErrorKind::NoSpace);
        assert!(writes.is_empty());

        // The kernel reports a lost path as EIO.
        writes.record(Op::Discard, 0, IoErrorKind::Medium);
        assert!(!writes.is_empty());
    }

    #[test]
    fn writes_stay_in_doubt_until_their_blocks_are_rewritten() {
        let device = Arc::new(MemoryDevice::new(2 * DISK_BYTES, 512));
        let disk = PoolDisk::new("lun", Arc::clone(&device) as _, PoolKind::Shared).unwrap();
        disk.write(4096, &[7; 512]).unwrap();

        let writes = InDoubtWrites::default();
        writes.record(WRITE, 4096, IoErrorKind::TimedOut);
        writes.record(WRITE, DISK_BYTES, IoErrorKind::TimedOut);

        device.resize(DISK_BYTES);
        assert!(matches!(writes.settle(&*disk, 512), Err(SettleError::Io(_))));
        assert!(!writes.is_empty());

        device.resize(2 * DISK_BYTES);
        writes.settle(&*disk, 512).unwrap();
        assert!(writes.is_empty());
        assert_eq!(disk.read(4096, 512).unwrap()[..], [7; 512]);

        for block in 0..=WRITES_MAX as u64 {
            writes.record(WRITE, block * 512, IoErrorKind::TimedOut);
        }
        assert!(matches!(writes.settle(&*disk, 512), Err(SettleError::TooMany)));
    }
}
