//! Adds and grows a pool's disks.

use base::{Entropy, shell_command};
use checksums::LABEL_OFFSETS;
use clvm_metadata::Uuid;
use pool_catalog::{ErrorKind, PoolResult};

use crate::disk::{DiskIo, io_error};
use crate::disk_set::{DISKS_MAX, MemberDisk, disk_base};
use crate::label::Label;
use crate::labels::Labels;
use crate::layout::{self, Layout};
use crate::open_pool::{Frontend, OpenPool};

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
        self.layout.labels.as_ref().map_or(&[], Labels::all)
    }

    /// The pool's UUID.
    pub fn uuid(&self) -> String {
        self.layout.uuid()
    }

    /// After a failure, the disks' generations are unknown, so the pool must be opened again.
    pub(crate) fn write_labels(&mut self, write: fn(&mut Labels, &dyn DiskIo) -> PoolResult) -> PoolResult {
        let result = self.layout.labels.as_mut().map_or(Ok(()), |labels| write(labels, &*self.io));

        result.map_err(|error| self.fail(error))
    }

    /// Makes the copies of a disk that exist now, such as a failed one or a clone, unusable with the pool's other disks.
    pub fn outdate_copies(&mut self) -> PoolResult {
        self.check()?;

        self.write_labels(Labels::outdate_copies)
    }

    /// Notes that the pool is no longer served at its portals. The next generation stores that.
    pub fn clear_portals(&mut self) {
        self.service.portals.clear();
        if let Some(labels) = &mut self.layout.labels {
            labels.update(|label| label.service.portals.clear());
        }
    }

    /// Notes that both copies of a replicated disk have its current label. The next generation stores that.
    pub fn mark_paired(&mut self, index: usize) {
        if let Some(labels) = &mut self.layout.labels {
            labels.mark_paired(index);
        }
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
        self.write_labels(Labels::write)
    }

    /// Fails unless a further or a new disk with this sector size can be used.
    pub(crate) fn check_new_disk(&self, disk: &MemberDisk) -> PoolResult<&Labels> {
        self.check()?;
        let name = self.layout.name();
        let Some(labels) = &self.layout.labels else {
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

        self.check_no_replacement().map(|()| labels)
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
        let index = self.io.count();
        debug_assert_eq!(labels.all().len(), index + 1, "the pool has changed since the disk was formatted");

        let layout = Layout::of_labels(labels)?;
        self.io.put(index, disk)?;
        self.layout = layout;
        self.write_labels(Labels::outdate_copies)?;

        layout::release_claim(&*self.io, disk_base(index))
            .and_then(|()| self.thin.grow(self.layout.areas()?))
            .map_err(|error| self.fail(error))
    }

    /// Extends the pool over the first `bytes` of a disk. Returns whether it has grown.
    pub fn grow(&mut self, index: usize, bytes: u64, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.check().and_then(|()| self.check_no_replacement())?;

        let has_grown = match self.layout.labels.clone() {
            Some(mut labels) => {
                let has_grown = labels.extend(index, bytes);
                if has_grown {
                    labels.check_size()?;
                    self.layout = Layout::of_labels(labels)?;
                    self.write_labels(Labels::write)?;
                }
                has_grown
            }
            None => {
                let result = self.layout.grow_unlabeled(&*self.io, bytes, frontend.now(), frontend.entropy());
                result.map_err(|error| self.fail(error))?
            }
        };

        self.thin.grow(self.layout.areas()?).map(|()| has_grown)
    }
}
