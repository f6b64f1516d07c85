//! Replays a journal by writing its live blocks in place.

use std::collections::{BTreeMap, HashMap};

use crate::journal::encode::Transaction;
use crate::journal::file_reader::{FileReader, FsReadError};
use crate::journal::head::{IO_BYTES_MAX, JournalLocation, write_clean, write_header};
use crate::journal::system_files::SystemFiles;
use crate::ondisk::log::{self, Descriptor, LogHeader};
use crate::ondisk::{Dinode, Disk, FieldFault, MAGIC, MetaType, StatfsChange};

/// Replay statistics, counted as the kernel does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayStats {
    /// The number of logged blocks that were not revoked.
    pub blocks: u32,
    /// The number of logged blocks.
    pub logged_blocks: u32,
    /// The number of blocks that have a revoke.
    pub revokes: u32,
}

/// The content of the journal between its tail and its head.
#[derive(Default)]
struct ActiveRegion {
    /// For each logged block: its distance from the tail, its target address, and whether its first word is escaped.
    copies: Vec<(u32, u64, bool)>,
    /// The distance from the tail of each block's last revoke.
    revoked: HashMap<u64, u32>,
}

struct JournalScan<'a> {
    disk: &'a mut dyn Disk,
    system: &'a SystemFiles,
    journal: &'a JournalLocation,
    tail: u32,
}

impl JournalScan<'_> {
    fn read(&mut self, distance: u32) -> Result<Vec<u8>, FsReadError> {
        let blkno = (self.tail + distance) % self.journal.len();
        self.journal.read(self.disk, self.system.geometry, blkno)
    }

    fn corruption_error(
        &self,
        distance: u32,
        field: &'static str,
        found: u64,
        expected: &str,
    ) -> FsReadError {
        let block = self.journal.blocks[((self.tail + distance) % self.journal.len()) as usize];
        FieldFault { block, field, found, expected: expected.into() }.into()
    }

    fn read_active_region(&mut self, end: u32) -> Result<ActiveRegion, FsReadError> {
        let mut region = ActiveRegion::default();
        let mut at = 0;
        while at < end {
            let block = self.read(at)?;
            if MetaType::LogHeader.is(&block) {
                at += 1;
                continue;
            }

            let descriptor = Descriptor::read(&block);
            if !MetaType::LogDescriptor.is(&block) {
                let expected =
                    "must be 8 (log header) or 9 (log descriptor) in the active region of a journal";
                return Err(self.corruption_error(at, "mh_type", metadata_type(&block), expected));
            }

            if descriptor.length == 0 || descriptor.length > end - at {
                let expected = "must not extend past the transaction's header";
                return Err(self.corruption_error(at, "ld_length", descriptor.length.into(), expected));
            }

            match descriptor.kind {
                log::REVOKES => self.read_revokes(at, &descriptor, &block, &mut region)?,
                log::METADATA | log::JDATA => {
                    let max_entries = Descriptor::entries_max(descriptor.kind, self.system.geometry);
                    if descriptor.count as usize > max_entries.min(descriptor.length as usize - 1) {
                        let expected = "must not exceed the number of blocks that follow";
                        return Err(self.corruption_error(at, "ld_data1", descriptor.count.into(), expected));
                    }

                    for index in 0..descriptor.count {
                        let target = descriptor.entry(&block, index as usize);
                        if target == 0 || target >= self.system.blocks {
                            let expected = "must be a block within the file system";
                            return Err(self.corruption_error(
                                at,
                                "the target of a logged block",
                                target,
                                expected,
                            ));
                        }

                        let is_escaped = descriptor.is_escaped(&block, index as usize);
                        region.copies.push((at + 1 + index, target, is_escaped));
                    }
                }
                other => {
                    let expected = "must be 300 (metadata), 301 (revokes) or 302 (journaled data)";
                    return Err(self.corruption_error(at, "ld_type", other.into(), expected));
                }
            }

            at += descriptor.length;
        }

        Ok(region)
    }

    fn read_revokes(
        &mut self,
        at: u32,
        descriptor: &Descriptor,
        block: &[u8],
        region: &mut ActiveRegion,
    ) -> Result<(), FsReadError> {
        let geometry = self.system.geometry;
        let mut left = descriptor.count as usize;
        let first = Descriptor::entries_max(log::REVOKES, geometry);
        let capacity =
            first + (descriptor.length as usize - 1) * Descriptor::revokes_per_continuation(geometry);
        if left > capacity {
            return Err(self.corruption_error(
                at,
                "ld_data1",
                left as u64,
                "must not exceed the number of revokes that fit in the descriptor's blocks",
            ));
        }

        for index in 0..descriptor.length {
            let (continued, start) = match index {
                0 => (None, Descriptor::BYTES),
                _ => (Some(self.read(at + index)?), crate::ondisk::HEADER_BYTES),
            };

            let block = continued.as_deref().unwrap_or(block);
            for entry in block[start..].as_chunks::<8>().0.iter().take(left) {
                region.revoked.insert(u64::from_be_bytes(*entry), at + index);
                left -= 1;
            }
        }

        Ok(())
    }
}

fn metadata_type(block: &[u8]) -> u64 {
    MetaType::of(block).map_or(0, |kind| kind as u64)
}

/// Replays a dirty journal and marks it clean. `now` is the time in seconds and nanoseconds.
///
/// Nothing else may use the journal in the meantime. All writes are on stable storage when this returns, and blocks that were
/// read earlier must be read again. An interrupted replay can be repeated.
pub fn replay(
    disk: &mut dyn Disk,
    system: &SystemFiles,
    journal: &JournalLocation,
    jid: usize,
    now: (i64, u32),
) -> Result<Option<ReplayStats>, FsReadError> {
    let Some((head, stats)) = replay_blocks(disk, system, journal)? else { return Ok(None) };
    let head = merge_journal_statfs(
        disk,
        system,
        journal,
        jid,
        LogHeader { seconds: now.0, nanoseconds: now.1, ..head },
    )?;

    write_clean(disk, system.geometry, journal, &head, log::RECOVERY, now)?;
    Ok(Some(stats))
}

/// Like `replay`, but leaves the node's statfs changes in its per-node file. They are not merged because the shared statfs file may be
/// in use, or another journal may hold a live copy of that file.
pub fn replay_without_statfs(
    disk: &mut dyn Disk,
    system: &SystemFiles,
    journal: &JournalLocation,
    now: (i64, u32),
) -> Result<Option<ReplayStats>, FsReadError> {
    let Some((head, stats)) = replay_blocks(disk, system, journal)? else { return Ok(None) };
    write_clean(disk, system.geometry, journal, &head, log::RECOVERY, now)?;
    Ok(Some(stats))
}

/// Writes the live blocks in place and returns the head. Returns `None` if the journal is clean.
fn replay_blocks(
    disk: &mut dyn Disk,
    system: &SystemFiles,
    journal: &JournalLocation,
) -> Result<Option<(LogHeader, ReplayStats)>, FsReadError> {
    let geometry = system.geometry;
    let head = journal.head(disk, geometry)?;
    if head.flags & log::CLEAN != 0 {
        return Ok(None);
    }

    let end = (head.blkno + journal.len() - head.tail) % journal.len();
    let mut scan = JournalScan { disk, system, journal, tail: head.tail };
    let region = scan.read_active_region(end)?;
    let mut stats = ReplayStats { revokes: region.revoked.len() as u32, ..ReplayStats::default() };
    let mut newest_copies = BTreeMap::new();

    for (distance, target, is_escaped) in region.copies {
        stats.logged_blocks += 1;
        if region.revoked.get(&target).is_none_or(|revoked| *revoked < distance) {
            stats.blocks += 1;
            newest_copies.insert(target, (distance, is_escaped));
        }
    }

    // Coalesce writes to contiguous blocks.
    let mut first = 0;
    let mut run = Vec::new();

    for (target, (distance, is_escaped)) in newest_copies {
        if !run.is_empty()
            && (first + run.len() as u64 / geometry.bytes() != target || run.len() >= IO_BYTES_MAX)
        {
            scan.disk.write(first * geometry.bytes(), &std::mem::take(&mut run))?;
        }

        let mut block = scan.read(distance)?;
        if is_escaped {
            block[..4].copy_from_slice(&MAGIC.to_be_bytes());
        }

        first = if run.is_empty() { target } else { first };
        run.extend(block);
    }

    if !run.is_empty() {
        scan.disk.write(first * geometry.bytes(), &run)?;
    }

    Ok(Some((head, stats)))
}

/// Merges the node's statfs changes, which the head records, into the shared statfs file. Returns the new head.
///
/// Unlike replaying a block, adding to a counter is not idempotent. The new totals therefore go through the journal as a separate
/// transaction.
fn merge_journal_statfs(
    disk: &mut dyn Disk,
    system: &SystemFiles,
    journal: &JournalLocation,
    jid: usize,
    head: LogHeader,
) -> Result<LogHeader, FsReadError> {
    let geometry = system.geometry;
    let local = StatfsChange { total: head.local_total, free: head.local_free, dinodes: head.local_dinodes };
    let Some(node) = system.nodes.get(jid).filter(|_| local != StatfsChange::default()) else {
        return Ok(head);
    };

    let mut files = FileReader { disk, geometry };
    let mut updated_block = |at: u64, change: &dyn Fn(StatfsChange) -> StatfsChange| {
        let (_, mut block) = files.dinode(at)?;
        let content = &mut block[Dinode::BYTES..];
        change(StatfsChange::read(content)).write(content);
        Ok::<_, FsReadError>((at, block.into()))
    };

    let metadata = vec![
        updated_block(system.statfs.addr, &|all| all.plus(local))?,
        updated_block(node.statfs_change.addr, &|_| StatfsChange::default())?,
    ];

    // The replayed blocks are now in place, so move the tail past them and free their journal space.
    let blkno = journal.after(head.blkno);
    let flags = log::NORMAL | log::USERSPACE;
    let head = write_header(disk, geometry, journal, LogHeader { flags, tail: blkno, blkno, ..head })?;
    let tail = journal.after(blkno);
    let mut blkno = tail;
    let transaction = Transaction { metadata, ..Transaction::default() };

    for block in transaction.encode(geometry) {
        disk.write(journal.blocks[blkno as usize] * geometry.bytes(), &block)?;
        blkno = journal.after(blkno);
    }

    let sums = LogHeader { tail, blkno, local_total: 0, local_free: 0, local_dinodes: 0, ..head };
    let head = write_header(disk, geometry, journal, sums)?;

    for (at, block) in transaction.metadata {
        disk.write(at * geometry.bytes(), &block)?;
    }
    Ok(head)
}
