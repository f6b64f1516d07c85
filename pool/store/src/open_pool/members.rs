//! Adds, grows and replaces a pool's disks.

use base::invariant::ensure;
use base::{Entropy, shell_command};
use checksums::LABEL_OFFSETS;
use clvm_formats::metadata::Uuid;
use pool_catalog::{ErrorKind, PoolResult};

use super::OpenPool;
use crate::disk::io_error;
use crate::disk_set::{DISKS_MAX, MemberDisk, disk_base};
use crate::frontend::Frontend;
use crate::label::Label;
use crate::labels::Labels;
use crate::layout::{self, Layout};

/// A disk that is formatted for a pool, but is not a member yet.
pub struct NewMember(Labels);

impl NewMember {
    /// Its label.
    pub fn label(&self) -> &Label {
        self.0.all().last().unwrap_or(self.0.first())
    }
}

impl OpenPool {
    /// The labels of the disks. A pool of format 1 has none.
    pub fn labels(&self) -> &[Label] {
        self.storage.labels()
    }

    /// Makes the copies of a disk that exist now, such as a failed one or a clone, unusable with the pool's other disks.
    pub fn outdate_copies(&mut self) -> PoolResult {
        self.storage.check()?;

        self.storage.write_labels(Labels::outdate_copies)
    }

    /// Notes that the pool is no longer served at its portals. The next generation stores that.
    pub fn clear_portals(&mut self) {
        self.storage.clear_portals();
    }

    /// Notes that both copies of a replicated disk have its current label. The next generation stores that.
    pub fn mark_paired(&mut self, index: usize) {
        self.storage.mark_paired(index);
    }

    /// Writes a generation after the last write, and stores that it is paired if the replicated disks are still in sync.
    pub fn write_final_labels(&mut self, is_in_sync: impl Fn() -> bool) -> PoolResult {
        self.outdate_copies()?;
        if !is_in_sync() {
            return Ok(());
        }

        for index in 0..self.labels().len() {
            self.mark_paired(index);
        }
        self.storage.write_labels(Labels::write)
    }

    /// Fails unless a further or a new disk with this sector size can be used.
    fn check_new_disk(&self, disk: &MemberDisk) -> PoolResult<&Labels> {
        self.storage.check()?;
        let name = self.storage.layout().name();
        let Some(labels) = &self.storage.layout().labels else {
            return Err(ErrorKind::Refused.error(format!(
                "pool {name} has format 1; run `{}` first",
                shell_command!("plinth pool upgrade {}", name)
            )));
        };

        let sector_bytes = disk.device.geometry().logical_block_bytes;
        let block_bytes = labels.first().block_bytes;
        if sector_bytes > block_bytes {
            return Err(ErrorKind::Refused.error(format!(
                "the new disk has sectors of {sector_bytes} bytes, but the pool's volumes have {block_bytes}"
            )));
        }

        self.check_disks_are_settled().map(|()| labels)
    }

    fn check_disks_are_settled(&self) -> PoolResult {
        self.details().check_no_removal()?;

        self.replacer.check_idle()
    }

    /// Formats the first `bytes` of a disk as the pool's next one. The disk stays claimed until [`OpenPool::add_member`].
    pub fn format_member(
        &self,
        disk: &MemberDisk,
        bytes: u64,
        entropy: &mut dyn Entropy,
    ) -> PoolResult<NewMember> {
        let mut labels = self.check_new_disk(disk)?.clone();
        let index = labels.all().len();
        if index == DISKS_MAX {
            return Err(
                ErrorKind::Limit.error(format!("too many disks in the pool: the limit is {DISKS_MAX}"))
            );
        }

        let uuid = Uuid::random(entropy);
        labels.push(&uuid.to_string(), layout::new_placement(bytes, entropy));
        labels.extend(index, bytes);
        labels.check_size()?;
        let member = NewMember(Labels::assemble(labels.all().to_vec())?);
        let label = member.label();

        layout::claim_for(&*disk.io, &label.uuid)?;
        layout::erase_earlier_pool(&*disk.io, Some(&label.checksums))?;
        layout::write_pv(&*disk.io, 0, uuid, label.bytes)?;
        for offset in LABEL_OFFSETS {
            disk.io.write(offset, &label.encode(offset)?).map_err(io_error)?;
        }
        disk.io.flush().map_err(io_error)?;

        Ok(member)
    }

    /// Starts to allocate space on a disk that was just formatted. The first disk's label commits that.
    pub fn add_member(&mut self, disk: MemberDisk, NewMember(labels): NewMember) -> PoolResult {
        let index = self.storage.disks().count();
        ensure(
            labels.all().len() == index + 1,
            "the pool has the disks that it had when the new one was formatted",
        )?;

        let layout = Layout::of_labels(labels)?;
        self.storage.disks().put(index, disk)?;
        self.storage.commit_layout(layout, Labels::outdate_copies)?;

        // The claim goes only after the commit, so that a disk which has not become a member can be formatted again.
        layout::release_claim(self.storage.disks(), disk_base(index))
            .and_then(|()| self.use_new_areas())
            .map_err(|error| self.storage.fail(error))
    }

    /// Extends the pool over the first `bytes` of a disk. Returns whether it has grown.
    pub fn grow(&mut self, index: usize, bytes: u64, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.storage.check().and_then(|()| self.check_disks_are_settled())?;

        let has_grown = match self.storage.layout().labels.clone() {
            Some(mut labels) => {
                let has_grown = labels.extend(index, bytes);
                if has_grown {
                    labels.check_size()?;
                    self.storage.commit_layout(Layout::of_labels(labels)?, Labels::write)?;
                }
                has_grown
            }
            None => self.storage.grow_unlabeled(bytes, frontend)?,
        };

        self.use_new_areas().map(|()| has_grown)
    }

    fn use_new_areas(&mut self) -> PoolResult {
        let areas = self.storage.layout().areas()?;

        self.storage.thin_mut().grow(areas)
    }

    /// Checks that `new` can replace a disk, and returns that disk's label.
    pub fn check_replacement(&self, index: usize, new: &MemberDisk, bytes: u64) -> PoolResult<&Label> {
        let label = self.check_new_disk(new)?.all().get(index);
        let label =
            label.ok_or_else(|| ErrorKind::NotFound.error(format!("the pool has no disk {index}")))?;
        if bytes < label.bytes {
            return Err(ErrorKind::Refused.error(format!(
                "the new disk has {bytes} usable bytes, but the pool needs {}",
                label.bytes
            )));
        }

        Ok(label)
    }

    /// Starts to copy a disk to one that has passed [`OpenPool::check_replacement`] and [`crate::layout::claim_as_replacement`].
    pub fn begin_replacement(&mut self, index: usize, new: MemberDisk) -> PoolResult {
        self.replacer.begin(&mut self.storage, index, new)
    }

    /// Copies a bounded part, and returns whether only the first block remains.
    pub fn continue_replacement(&mut self) -> PoolResult<bool> {
        self.replacer.copy_step(&mut self.storage)
    }

    /// Copies the first block if only that remains, and returns whether both disks are identical. The caller should record the new disk at once,
    /// because an abandoned copy looks like the pool from now on.
    pub fn complete_replacement(&mut self) -> PoolResult<bool> {
        self.replacer.complete(&mut self.storage)
    }

    /// Stops writing to the new disk. The caller must not have recorded it.
    pub fn cancel_replacement(&mut self) -> PoolResult {
        self.replacer.cancel(&mut self.storage)
    }

    /// Stops using the old disk of a complete replacement.
    pub fn finish_replacement(&mut self) -> PoolResult {
        self.replacer.finish(&mut self.storage)
    }
}
