//! Removes a disk from an open pool. The pool stops using it, and the command then takes it out of the nodes' configuration.

use base::shell_command;
use pool_catalog::api::DiskRemovalView;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::{Frontend, OpenPool};

use super::ServedPool;

/// The device that the pool has stopped using, until its removal is finished.
pub(super) fn removed_device(pool: &OpenPool) -> Option<String> {
    pool.details().disk_removal.filter(|removal| removal.index.is_none()).map(|removal| removal.device)
}

pub(super) fn problem(
    pool: &str,
    DiskRemovalView { device, index, error, .. }: &DiskRemovalView,
) -> Option<String> {
    let command = shell_command!("plinth pool remove-disk {} --disk {}", pool, device);

    match (index, error) {
        (None, _) => Some(format!(
            "it no longer uses {device}; unless `{command}` is running, run that to release and erase the disk"
        )),
        (_, Some(error)) => {
            Some(format!("{device} could not be removed: {error}; repeat `{command}`, or add --cancel to it"))
        }
        _ => None,
    }
}

impl ServedPool {
    fn index_of(&self, device: &str) -> PoolResult<usize> {
        let index = self.members.0.iter().position(|member| member.path == device);

        index.ok_or_else(|| ErrorKind::NotFound.error(format!("pool {} has no disk {device}", self.name)))
    }

    pub(super) fn check_removal(&self, device: &str) -> PoolResult<bool> {
        if self.target.removed_device.as_deref() == Some(device) {
            return Ok(false);
        }

        self.pool.check_removal(self.index_of(device)?, self.target.now())
    }

    pub(super) fn begin_removal(&mut self, device: &str, caller: &str) -> PoolResult<bool> {
        Ok(self.check_removal(device)?
            && self.pool.begin_removal(self.index_of(device)?, device, caller, self.target.now())?)
    }

    pub(super) fn end_removal(&mut self, is_complete: bool, caller: &str) -> PoolResult<bool> {
        let changed = self.pool.end_removal(is_complete, caller, self.target.now())?;

        self.target.removed_device = None;
        Ok(changed)
    }

    /// Returns whether more remains.
    pub(super) fn continue_removal(&mut self) -> PoolResult<bool> {
        if let Some(index) = self.pool.continue_removal(self.target.now())? {
            self.members.0.remove(index).integrity.renumber(usize::MAX);
            for (index, member) in self.members.0.iter().enumerate() {
                member.integrity.renumber(index);
            }

            self.target.removed_device = removed_device(&self.pool);
            self.disk_states = self.target.disk_states();
        }

        Ok(self.pool.is_removing())
    }
}
