//! Copies a disk of a single-host pool to a new one while the pool is in use.
//!
//! ```text
//!   writes go to both disks ─▶ copy the used space ─▶ copy the first block ─▶ the caller records the new disk ─▶ drop the old one
//! ```
//!
//! The first block has the new disk's claim, so an incomplete copy is never taken for the pool. Once it is complete, a write succeeds only if
//! both disks have it, so either one may be recorded when the node crashes.

use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use base::invariant::ensure;
use block::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, CompletionQueue, Features, Geometry, IoError,
    IoErrorKind, Op, Request, ResizeWatcher,
};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use crate::copies::Copies;
use crate::disk::{BLOCK_BYTES, io_error};
use crate::disk_set::MemberDisk;
use crate::labels::Labels;
use crate::ranges::{take, total_bytes};
use crate::storage::Storage;

/// The volumes' I/O pauses while this much is copied.
const STEP_BYTES: u64 = 4 << 20;
const STEP_RANGES: usize = 64;

#[derive(Debug, Default)]
struct FollowerState {
    is_complete: AtomicBool,
    /// The first error from before that, which ends the replacement instead of failing a host's write.
    error: OnceLock<IoError>,
}

/// The new disk, as the pool's writes see it.
#[derive(Debug)]
struct Follower {
    disk: Arc<dyn BlockDevice>,
    state: Arc<FollowerState>,
}

struct FollowerChannel {
    disk: Rc<dyn Channel>,
    completion: Rc<FollowerCompletion>,
    completions: CompletionQueue,
}

struct FollowerCompletion(Arc<FollowerState>);

impl CompletionHandler for FollowerCompletion {
    fn complete(&self, _: u64, request: Request) {
        let result = match request.result {
            Err(error) if request.op == Op::Discard && error.kind == IoErrorKind::Unsupported => Ok(()),
            Err(error) if !self.0.is_complete.load(Ordering::SeqCst) => {
                self.0.error.get_or_init(|| error);
                Ok(())
            }
            result => result,
        };

        request.complete(result);
    }
}

impl Channel for FollowerChannel {
    fn submit(&self, mut request: Request) {
        let keeps_claim = request.offset == 0
            && request.op != Op::Flush
            && !self.completion.0.is_complete.load(Ordering::SeqCst);
        if keeps_claim {
            debug_assert_eq!(request.len, BLOCK_BYTES, "the first block is written by itself");
            return self.completions.push(request, Ok(()));
        }

        request.push_frame(Rc::clone(&self.completion) as _, 0);
        self.disk.submit(request);
    }
}

impl BlockDevice for Follower {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn features(&self) -> Features {
        self.disk.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(FollowerChannel {
            disk: self.disk.open(context)?,
            completion: Rc::new(FollowerCompletion(Arc::clone(&self.state))),
            completions: context.completions.clone(),
        }))
    }

    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.disk)]
    }
}

struct Replacement {
    index: usize,
    old: MemberDisk,
    new: MemberDisk,
    follower: Arc<FollowerState>,
    /// Everything before this offset is on the new disk, except for the first block.
    position: u64,
}

fn new_disk_error(error: IoError) -> PoolError {
    ErrorKind::Storage.error(format!("I/O error on the new disk: {error}"))
}

impl Replacement {
    fn is_complete(&self) -> bool {
        self.follower.is_complete.load(Ordering::SeqCst)
    }

    fn copy(&self, ranges: &[Range<u64>]) -> PoolResult {
        let reads =
            Vec::from_iter(ranges.iter().map(|range| (range.start, (range.end - range.start) as usize)));
        let data = self.old.io.read_all(&reads).into_iter().collect::<Result<Vec<_>, _>>().map_err(|error| {
            ErrorKind::Storage.error(format!("cannot read the old disk: {error}; see `plinth pool scrub` and `plinth pool integrity accept`"))
        })?;

        let writes = Vec::from_iter(ranges.iter().zip(&data).map(|(range, data)| (range.start, &data[..])));
        self.new.io.write_all(&writes).map_err(new_disk_error)
    }

    fn copy_step(&self, storage: &Storage) -> PoolResult<u64> {
        if let Some(error) = self.follower.error.get() {
            return Err(new_disk_error(*error));
        }

        let (mut used, end) = storage.allocation(self.index, self.position, STEP_RANGES, &[])?;
        let part = take(&mut used, STEP_BYTES);
        if total_bytes(&part) > 0 {
            storage.thin().suspended(|| self.copy(&part))?;
        }

        Ok(used.first().map_or(end, |rest| rest.start))
    }

    fn flush(&self) -> PoolResult {
        self.new.io.flush().map_err(new_disk_error)?;

        match self.follower.error.get() {
            Some(error) => Err(new_disk_error(*error)),
            None => Ok(()),
        }
    }

    fn complete(&self) -> PoolResult {
        // The first block replaces the claim, so everything else must be durable before it.
        self.flush()?;
        self.copy(std::slice::from_ref(&(0..BLOCK_BYTES)))?;
        self.flush()?;

        self.follower.is_complete.store(true, Ordering::SeqCst);
        Ok(())
    }
}

/// The replacement that is in progress, if any.
#[derive(Default)]
pub(crate) struct DiskReplacer {
    current: Option<Replacement>,
}

impl DiskReplacer {
    /// How far a disk has been copied, if it is being replaced.
    pub fn position(&self, index: usize) -> Option<u64> {
        self.current.as_ref().filter(|current| current.index == index).map(|current| current.position)
    }

    pub fn check_idle(&self) -> PoolResult {
        match &self.current {
            Some(Replacement { index, .. }) => Err(ErrorKind::InUse.error(format!(
                "disk {index} is being replaced; repeat `plinth pool replace-disk` to finish that"
            ))),
            None => Ok(()),
        }
    }

    pub fn begin(&mut self, storage: &mut Storage, index: usize, new: MemberDisk) -> PoolResult {
        ensure(self.current.is_none(), "one disk is replaced at a time")?;

        let old = storage
            .disks()
            .member(index)
            .ok_or_else(|| ErrorKind::NotFound.error(format!("the pool has no disk {index}")))?;

        let follower = Arc::<FollowerState>::default();
        let following = Follower { disk: Arc::clone(&new.device), state: Arc::clone(&follower) };
        let device: Arc<dyn BlockDevice> =
            Arc::new(Copies::of_disks(vec![Arc::clone(&old.device), Arc::new(following)]));
        let io = old.io.open(Arc::clone(&device)).map_err(io_error)?.into();

        storage.use_disk(index, MemberDisk { device, io })?;
        self.current = Some(Replacement { index, old, new, follower, position: BLOCK_BYTES });
        Ok(())
    }

    /// Runs a step of the replacement. An error cancels it.
    fn advance(
        &mut self,
        storage: &mut Storage,
        step: fn(&Replacement, &Storage) -> PoolResult<u64>,
    ) -> PoolResult<bool> {
        let mut replacement =
            self.current.take().ok_or_else(|| ErrorKind::NotFound.error("no disk is being replaced"))?;

        match step(&replacement, storage) {
            Ok(position) => replacement.position = position,
            Err(error) => {
                storage.use_disk(replacement.index, replacement.old)?;
                return Err(error);
            }
        }

        let is_copied = replacement.position == u64::MAX;
        self.current = Some(replacement);
        Ok(is_copied)
    }

    pub fn copy_step(&mut self, storage: &mut Storage) -> PoolResult<bool> {
        self.advance(storage, Replacement::copy_step)
    }

    pub fn complete(&mut self, storage: &mut Storage) -> PoolResult<bool> {
        self.advance(storage, |replacement, storage| {
            if replacement.position == u64::MAX && !replacement.is_complete() {
                storage.thin().suspended(|| replacement.complete())?;
            }

            Ok(replacement.position)
        })
    }

    pub fn cancel(&mut self, storage: &mut Storage) -> PoolResult {
        let Some(replacement) = self.current.take() else { return Ok(()) };
        storage.use_disk(replacement.index, replacement.old)
    }

    pub fn finish(&mut self, storage: &mut Storage) -> PoolResult {
        let replacement = self.current.take_if(|replacement| replacement.is_complete());
        let Replacement { index, new, .. } =
            replacement.ok_or_else(|| ErrorKind::Refused.error("no disk has been copied completely"))?;

        storage.use_disk(index, new)?;
        storage.write_labels(Labels::outdate_copies)
    }
}

#[cfg(test)]
mod tests {
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn complete_follower_keeps_the_device_contract() {
        contract::check(Exceptions::default(), |disks| {
            let state = FollowerState { is_complete: true.into(), error: OnceLock::new() };

            Arc::new(Follower { disk: disks.add(DEVICE_BYTES), state: Arc::new(state) })
        });
    }
}
