//! Gives a pool the redundant metadata of format 2, and repairs one copy from the other.

use std::ops::Range;

use checksums::{LABEL_OFFSETS, Placement};
use clvm_core::map::MappedVolume;
use clvm_core::thin::PoolDevice;
use pool_catalog::{Change, ErrorKind, NewDevice, PoolResult};

use super::Storage;
use crate::disk::{BLOCK_BYTES, DiskIo, drain, io_error};
use crate::disk_set::split;
use crate::frontend::Frontend;
use crate::journal::Journal;
use crate::label::{JOURNAL, Label};
use crate::labels::{Labels, log_bytes};
use crate::layout::{erase, erase_checksums, erase_log};
use crate::ranges::{locate, push, subtract, take, total_bytes};

/// First writes pause while this many metadata blocks are copied.
const COPY_STEP_BLOCKS: u64 = 64;

impl Storage {
    /// Finds free chunks in few runs. They are taken from the ends of the runs, where writes allocate last.
    fn find_free_chunks(&self, count: u64) -> PoolResult<Vec<Range<u64>>> {
        let total = self.thin.status().data.1;
        let mut largest = Vec::new();
        let mut next = 0;
        while next < total {
            let (used, end) =
                self.thin.run(|pool, io| pool.used_blocks(PoolDevice::Data, next..total, io))?;
            for run in subtract(Some(next..end), used) {
                push(&mut largest, run);
            }
            next = end;

            // The last run may continue in the next step, so it is kept whatever its length.
            let open = largest.pop_if(|run| run.end == end && end < total);
            largest.sort_unstable_by_key(|run| std::cmp::Reverse(run.end - run.start));
            largest.truncate(Placement::EXTENTS_MAX / 2);
            largest.extend(open);
        }

        let mut missing = count;
        for run in &mut largest {
            run.start = run.start.max(run.end.saturating_sub(missing));
            missing -= run.end - run.start;
        }
        if missing > 0 {
            let mib = (count * self.thin.chunk_bytes).div_ceil(1 << 20);
            return Err(ErrorKind::NoSpace.error(format!("the upgrade needs {mib} MiB of free space in large pieces; delete volumes or snapshots, or run `plinth pool grow`")));
        }

        largest.retain(|run| !run.is_empty());
        largest.sort_unstable_by_key(|run| run.start);
        Ok(largest)
    }

    fn copy_metadata(&self) -> PoolResult {
        let total = self.thin.status().metadata.1;
        let mut next = 0;

        while next < total {
            let (used, end) = self.thin.run(|pool, io| {
                pool.used_blocks(PoolDevice::Metadata, next..total.min(next + COPY_STEP_BLOCKS), io)
            })?;
            if !used.is_empty() {
                self.thin.rewrite_metadata(next..end)?;
            }

            next = end;
        }
        self.io.flush().map_err(io_error)
    }

    /// Converts a pool of format 1 to format 2. The label commits the upgrade. Before that, it has only taken
    /// space, which the next attempt frees.
    pub(super) fn add_redundancy(&mut self, is_dry_run: bool, frontend: &mut dyn Frontend) -> PoolResult {
        if self.layout.labels.is_some() {
            return Ok(());
        }
        if self.layout.journal_offset()? != JOURNAL.start {
            return Err(
                ErrorKind::Refused.error("the pool cannot be upgraded, because its catalog was moved")
            );
        }

        // An earlier pool on this disk, or an earlier attempt on the peer's, may have left a label that would outrank the new one.
        if !is_dry_run {
            for offset in LABEL_OFFSETS {
                erase(&*self.io, offset..offset + BLOCK_BYTES)?;
            }
        }

        // Free the space that an interrupted upgrade has taken.
        if self.catalog.reserved_devices.is_some() {
            if is_dry_run {
                return Ok(());
            }

            self.commit(&[Change::ReservedDevices(None)])?;
            while self.reclaim()? {}
        }

        let chunk_bytes = self.thin.chunk_bytes;
        let base_bytes = self.layout.disk_bytes()[0];
        let store_bytes = checksums::store_bytes(base_bytes).next_multiple_of(chunk_bytes);
        let log_bytes = log_bytes(base_bytes);
        let needed_bytes = store_bytes + total_bytes(&self.thin.areas.metadata) + log_bytes;
        let chunks = self.find_free_chunks(needed_bytes / chunk_bytes)?;
        let mut space = Vec::from_iter(
            chunks.iter().flat_map(|run| self.thin.disk_ranges(run.start, run.end - run.start)),
        );

        let placement = Placement {
            id: frontend.entropy().next_u64(),
            base_bytes,
            extents: take(&mut space, store_bytes),
        };
        let log = take(&mut space, log_bytes);
        let label = Label { service: self.service.clone(), ..self.layout.new_label(placement, space, log)? };
        let mut labels = Labels::assemble(vec![label])?;
        labels.check_size()?;
        if is_dry_run {
            return Ok(());
        }

        // A hidden device owns the chunks before they are written, so that no volume can allocate them.
        let id = self.thin.unused_id();
        self.thin.create(&[NewDevice { id, origin: None }])?;
        for run in chunks {
            self.thin.run(|pool, io| pool.claim_blocks(id, run, io))?;
        }
        self.commit(&[Change::ReservedDevices(Some(vec![id]))])?;

        erase_checksums(&*self.io, &labels.first().checksums)?;
        erase_log(&*self.io, &labels.ranges().log)?;

        // From here on, a failure must close the pool, which would otherwise keep writing to the copy.
        self.thin.grow(labels.ranges()).map_err(|error| self.fail(error))?;
        self.copy_metadata().map_err(|error| self.fail(error))?;
        labels.write(&*self.io).map_err(|error| self.fail(error))?;
        self.layout.labels = Some(labels);

        self.start_log(frontend).map_err(|error| self.fail(error))
    }

    /// Makes the exported volumes use the write log that an upgrade has added.
    fn start_log(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        self.thin.start_log(frontend.entropy().next_u64())?;

        for (name, device) in self.exports.devices() {
            let table = self.thin.table(&self.catalog, name, frontend)?;

            drain(&*self.io, [device], MappedVolume::suspend);
            device.exchange(table);
            device.resume();
        }

        Ok(())
    }

    /// Rewrites the damaged blocks that hold metadata with a second copy, or nothing.
    pub fn repair(&mut self, damaged: &[Range<u64>], frontend: &mut dyn Frontend) -> PoolResult {
        if self.layout.labels.is_none() {
            return Ok(());
        }

        for address in damaged.iter().flat_map(|range| range.clone().step_by(BLOCK_BYTES as usize)) {
            let (_, offset) = split(address);
            let areas = &self.thin.areas;
            let in_metadata =
                locate(&areas.metadata, address).or_else(|| locate(&areas.metadata_copy, address));

            if let Some(part) = in_metadata {
                let block = part.start / BLOCK_BYTES;
                self.thin.rewrite_metadata(block..block + 1)?;
            } else if locate(&areas.log, address).is_some() {
                self.thin.repair_log_block(address)?;
            } else if LABEL_OFFSETS.contains(&offset) {
                self.write_labels(Labels::write)?;
            } else if self.journal.used_ranges().any(|used| used.contains(&address)) {
                // Opening the journal repairs its corrupt copy.
                Journal::open(&*self.io, JOURNAL.start, self.thin.cipher.clone())?;
            } else if JOURNAL.contains(&offset) {
                self.io.write(address, &[0; BLOCK_BYTES as usize]).map_err(io_error)?;
            } else if offset < JOURNAL.start {
                self.layout.needs_rewrite = true;
            }
        }

        if self.layout.needs_rewrite {
            self.update_lvm_metadata(frontend)?;
        }
        Ok(())
    }
}
