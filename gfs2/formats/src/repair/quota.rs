//! Repairs the usage counts in the quota file.
//!
//! Usage is not counted while a file system is mounted without quotas, and the kernel does not count root's writes. A count that
//! differs from the actual usage is therefore not corruption in itself. A count is corrected if a limit depends on it, if its value is
//! impossible, or if it was being maintained and a repair has changed the owner's usage.

use std::collections::{BTreeMap, BTreeSet};

use crate::ondisk::{Dinode, Disk, HEADER_BYTES, Owner, Quota, QuotaChange};
use crate::repair::run::{RepairResult, RepairRun, fault};
use crate::repair::system_files::SystemInodes;

const RECORD: u64 = Quota::BYTES as u64;
/// The offset of `qu_value` in a record, after the two limits. The field never spans two blocks.
const VALUE_AT: u64 = 16;

/// The nodes' unmerged quota changes. Maps each owner to the sum of its changes and the disk offsets of the change records.
type UnmergedChanges = BTreeMap<Owner, (i64, Vec<u64>)>;

impl RepairRun<'_> {
    fn unmerged_quota_changes(&mut self, system: &SystemInodes) -> RepairResult<UnmergedChanges> {
        let mut unmerged_changes = UnmergedChanges::new();
        for file in &system.quota_changes {
            let block = self.disk.block(*file)?;
            for (_, at) in self.list_blocks(&Dinode::read(&block), &block)?.mapped_blocks {
                let block = self.disk.block(at)?;
                let offsets =
                    (at * self.geometry.bytes() + HEADER_BYTES as u64..).step_by(QuotaChange::BYTES);
                for (disk_offset, bytes) in
                    offsets.zip(block[HEADER_BYTES..].chunks_exact(QuotaChange::BYTES))
                {
                    if bytes[..8] != [0; 8] {
                        let record = QuotaChange::read(bytes);
                        let (sum, offsets) = unmerged_changes.entry(record.owner()).or_default();
                        *sum = sum.saturating_add(record.change);
                        offsets.push(disk_offset);
                    }
                }
            }
        }

        Ok(unmerged_changes)
    }

    pub fn repair_quotas(&mut self, system: &SystemInodes) -> RepairResult {
        let Some(file) = system.quota else { return Ok(()) };
        let block = self.disk.block(file)?;
        let dinode = Dinode::read(&block);
        let bytes = self.geometry.bytes();
        let blocks: BTreeMap<u64, u64> =
            self.list_blocks(&dinode, &block)?.mapped_blocks.into_iter().collect();

        // Maps a file offset to a disk offset.
        let disk_offset = |byte: u64| match dinode.is_stuffed() {
            true => Some(file * bytes + Dinode::BYTES as u64 + byte),
            false => blocks.get(&(byte / bytes)).map(|at| at * bytes + byte % bytes),
        };

        let count = (dinode.size / RECORD).min(2 << 32);
        let in_block = |number: &u64| {
            number.saturating_mul(bytes) / RECORD
                ..(number.saturating_mul(bytes) / RECORD + bytes / RECORD + 2).min(count)
        };

        let records: BTreeSet<u64> = if dinode.is_stuffed() {
            (0..count).collect()
        } else {
            blocks.keys().flat_map(in_block).collect()
        };

        let mut usage: BTreeMap<Owner, i64> = BTreeMap::new();
        for summary in self.inodes.values().filter(|summary| !summary.is_system) {
            for owner in [Owner::User(summary.owner.0), Owner::Group(summary.owner.1)] {
                let sum = usage.entry(owner).or_default();
                *sum = sum.saturating_add_unsigned(summary.blocks);
            }
        }

        let unmerged_changes = self.unmerged_quota_changes(system)?;
        let mut cached_block = (0, Vec::new());

        for number in records {
            let Some(value_at) = disk_offset(number * RECORD + VALUE_AT) else { continue };
            let mut fields = [0; 24];
            for (offset, field) in (0..).step_by(8).zip(fields.chunks_exact_mut(8)) {
                let Some(byte) = disk_offset(number * RECORD + offset) else { continue };
                if cached_block.0 != byte / bytes {
                    cached_block = (byte / bytes, self.disk.block(byte / bytes)?);
                }

                field.copy_from_slice(&cached_block.1[(byte % bytes) as usize..][..8]);
            }

            let id = (number / 2) as u32;
            let quota = Quota::read(&fields);
            let (owner, kind) =
                if number % 2 == 0 { (Owner::User(id), "user") } else { (Owner::Group(id), "group") };
            let (unmerged, offsets) =
                unmerged_changes.get(&owner).map_or((0, &[][..]), |(sum, offsets)| (*sum, offsets));
            let found = quota.value.saturating_add(unmerged);

            let expected = usage.get(&owner).copied().unwrap_or(0);
            let matters =
                quota.limit != 0 || quota.warn != 0 || found != 0 && self.changed_owners.contains(&owner);
            let is_wrong = found != expected && (id != 0 && matters || found.unsigned_abs() > self.blocks);
            if is_wrong
                && self.offer_count_repair(fault(
                    value_at / bytes,
                    "qu_value",
                    found as u64,
                    format!("must be {expected} for {kind} {id}"),
                ))?
            {
                for disk_offset in offsets {
                    self.disk.write(*disk_offset, &[0; QuotaChange::BYTES])?;
                }
                self.disk.write(value_at, &expected.to_be_bytes())?;
            }
        }

        Ok(())
    }
}
