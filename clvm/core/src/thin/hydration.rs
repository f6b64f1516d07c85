//! Copies the blocks of an external origin into a volume while that is in use.

use std::collections::VecDeque;

use block::{IoError, IoErrorKind};

use crate::thin::admin::{PoolIoFn, PoolMessageError};
use crate::thin::log::DataIo;
use crate::thin::pool::Pool;
use crate::thin::state::{PendingMapping, PoolState};
use crate::thin::step::{StepResult, WaitReason};

impl PoolState {
    /// Takes a data block for a block that has none. The volume's writes to that block wait from then on.
    fn reserve_unmapped(&mut self, volume: u32, block: u64) -> StepResult<Option<PendingMapping>> {
        if self.find(volume, block)?.is_some() {
            return Ok(None);
        }

        self.reserve(volume, block, false)?.map(Some).ok_or(WaitReason::Wakeup)
    }
}

impl Pool {
    /// Gives whole blocks of a volume these contents, except for those that have been written. A commit makes that durable.
    ///
    /// # Errors
    /// The pool is full, or a device has failed or returns other data.
    pub fn fill_unmapped(
        &self,
        volume: u32,
        blocks: &[(u64, &[u8])],
        data_io: &dyn DataIo,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        let mut reserved = VecDeque::new();

        let mut fill = || {
            let mut writes = Vec::new();
            for &(block, contents) in blocks {
                debug_assert_eq!(contents.len() as u64, self.chunk_bytes);

                if let Some(pending) =
                    self.until_done(io, |pool| pool.write().reserve_unmapped(volume, block))?
                {
                    reserved.push_back(pending);
                    writes.push((pending.data * self.chunk_bytes, contents));
                }
            }

            write_and_compare(data_io, &writes)?;

            while let Some(pending) = reserved.front() {
                self.until_done(io, |pool| pool.write().map(pending))?;
                reserved.pop_front();
            }
            Ok(())
        };
        let result = fill();

        for abandoned in &reserved {
            self.write().release_reserved(abandoned);
        }
        self.notify_all_waiters();
        result
    }
}

fn write_and_compare(data_io: &dyn DataIo, writes: &[(u64, &[u8])]) -> Result<(), IoError> {
    data_io.write_data(writes)?;

    let ranges = Vec::from_iter(writes.iter().map(|(at, contents)| *at..at + contents.len() as u64));
    for ((at, contents), read) in writes.iter().zip(data_io.read_data(&ranges)) {
        if *read? != **contents {
            return Err(IoError::at(IoErrorKind::Medium, *at));
        }
    }

    Ok(())
}
