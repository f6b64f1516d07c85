//! Starts, continues and ends the removal of a disk.

use pool_catalog::{Change, DiskRemoval, ErrorKind, PoolResult};

use super::OpenPool;
use crate::removal::DiskRemover;
use crate::storage::Storage;

impl OpenPool {
    fn with_remover<T>(&mut self, now: u64, work: impl FnOnce(&mut DiskRemover, &mut Storage) -> T) -> T {
        let mut remover = std::mem::take(&mut self.remover);
        let result = self.without_waiting_writes(now, |storage, _, _| work(&mut remover, storage));

        self.remover = remover;
        result
    }

    /// Fails unless a disk can be removed. Returns false if it is being removed already.
    pub fn check_removal(&self, index: usize, now: u64) -> PoolResult<bool> {
        self.replacer.check_idle()?;

        self.remover.check(&self.storage, index, now)
    }

    /// Starts to remove a disk, which the nodes know as `device`. Returns false if it is being removed already.
    pub fn begin_removal(&mut self, index: usize, device: &str, caller: &str, now: u64) -> PoolResult<bool> {
        if !self.check_removal(index, now)? {
            return Ok(false);
        }

        let member = self.labels()[0].members[index].clone();
        let record =
            Change::DiskRemoval(Some(DiskRemoval { member, device: device.to_owned(), error: None }));
        self.storage.commit_audited(
            vec![record],
            &format!("remove disk {index} device={device}"),
            caller,
            now,
        )?;

        self.with_remover(now, DiskRemover::resume).map(|()| true)
    }

    /// Whether [`OpenPool::continue_removal`] has work.
    pub fn is_removing(&self) -> bool {
        self.remover.is_running()
    }

    /// Does a bounded part of the removal. Returns the disk's number once the pool has stopped using it. The later disks have moved up then.
    pub fn continue_removal(&mut self, now: u64) -> PoolResult<Option<usize>> {
        if !self.is_removing() {
            return Ok(None);
        }

        let removed = self.with_remover(now, |remover, storage| remover.step(storage, now))?;

        Ok(removed.inspect(|_| self.transfers.close_devices()))
    }

    /// Deletes the record of a removal that `is_complete`, or else cancels one that is not. Returns whether there was one.
    pub fn end_removal(&mut self, is_complete: bool, caller: &str, now: u64) -> PoolResult<bool> {
        self.check()?;
        let Some(view) = self.remover.view(&self.storage) else { return Ok(false) };
        let device = &view.device;

        let action = match (view.index, is_complete) {
            (None, true) => format!("finish the removal of {device}"),
            (Some(_), false) => format!("cancel the removal of {device}"),
            (None, false) => {
                return Err(ErrorKind::Refused.error(format!(
                    "the pool no longer uses {device}; repeat the command without --cancel, and then add the disk again"
                )));
            }
            (Some(_), true) => return Err(ErrorKind::InUse.error(format!("the pool still uses {device}"))),
        };

        self.remover.stop(&self.storage);
        self.storage.recount_reservations();
        self.storage.commit_audited(vec![Change::DiskRemoval(None)], &action, caller, now).map(|()| true)
    }
}
