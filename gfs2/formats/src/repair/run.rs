//! The state of a repair run, the order of its steps, and its calls to the prompter.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::journal::FsReadError;
use crate::ondisk::{Disk, Field, FieldFault, Geometry, MAGIC, MetaType, Owner, Superblock};
use crate::repair::allocation_map::AllocationMap;
use crate::repair::disk_writer::{FSCK_PREFIX, LOCK_PREFIX, RepairDisk};
use crate::repair::inode_summary::InodeSummary;
use crate::repair::{
    Finding, RepairDecision, RepairError, RepairOptions, RepairOutcome, RepairPass, RepairPrompter,
};

pub type RepairResult<T = ()> = Result<T, RepairError>;

/// The maximum number of contiguous bytes per disk request.
pub const IO_BYTES_MAX: usize = 1 << 20;
/// The maximum number of bytes that one pass prefetches. More might be evicted from the cache before their use.
pub const PREFETCH_BYTES_MAX: u64 = 1 << 30;

/// Memory for buffers and small tables.
const OVERHEAD_BYTES: u64 = 8 << 20;

pub struct RepairRun<'a> {
    pub disk: RepairDisk<'a>,
    pub geometry: Geometry,
    pub options: RepairOptions,
    prompter: &'a mut dyn RepairPrompter,
    pub superblock: Superblock,
    /// An earlier run was interrupted.
    pub was_repair_interrupted: bool,
    /// The size of the device in whole blocks.
    pub blocks: u64,
    pub map: AllocationMap,
    pub inodes: BTreeMap<u64, InodeSummary>,
    /// The blocks that were claimed more than once, and the number of extra claims.
    pub duplicates: (HashSet<u64>, usize),
    /// Maps a block that has several claims to the directory that keeps the block, if there is one.
    pub directory_owners: HashMap<u64, u64>,
    /// Leaves that no hash table points to, by the directory that they claim to belong to.
    pub orphaned_leaves: HashMap<u64, Vec<u64>>,
    /// The owners whose block usage a repair has changed.
    pub changed_owners: BTreeSet<Owner>,
    pub outcome: RepairOutcome,
}

pub fn fault(
    block: u64,
    field: &'static str,
    found: impl Into<u64>,
    expected: impl Into<String>,
) -> FieldFault {
    FieldFault { block, field, found: found.into(), expected: expected.into() }
}

/// Whether at least two of the three fields in a block's header match this kind.
pub fn resembles(kind: MetaType, block: &[u8]) -> bool {
    let has_word = |at: usize, word: u32| u8::from(block[at..].starts_with(&word.to_be_bytes()));
    has_word(0, MAGIC) + has_word(4, kind as u32) + has_word(16, kind.format()) >= 2
}

/// A fault for each field of a structure in block `at` that differs from its correct value.
pub fn differences(at: u64, fields: &[Field], found: &[u8], expected: &[u8]) -> Vec<FieldFault> {
    let number = |bytes: &[u8]| bytes.iter().fold(0, |all, byte| all << 8 | u64::from(*byte));
    let mut faults = Vec::new();

    for field in fields {
        let range = field.at..field.at + field.bytes;
        let mut words = found[range.clone()].chunks(8).zip(expected[range].chunks(8));
        if let Some((found, expected)) = words.find(|(found, expected)| found != expected) {
            faults.push(fault(at, field.name, number(found), format!("must be {}", number(expected))));
        }
    }

    faults
}

/// Fails unless `more` bytes can be allocated in addition to the `used` bytes. The check is made in advance because a failed
/// allocation would abort the process.
pub fn require_memory(used: u64, more: u64) -> RepairResult {
    let mut trial = Vec::<u8>::new();
    let reserved = trial.try_reserve_exact(usize::try_from(more + OVERHEAD_BYTES).unwrap_or(usize::MAX));
    std::hint::black_box(&trial);
    reserved.map_err(|_| RepairError::OutOfMemory(used + more + OVERHEAD_BYTES))
}

impl<'a> RepairRun<'a> {
    pub fn new(
        disk: &'a mut dyn Disk,
        (superblock, geometry): (Superblock, Geometry),
        options: RepairOptions,
        prompter: &'a mut dyn RepairPrompter,
    ) -> Self {
        RepairRun {
            blocks: disk.size_bytes() / geometry.bytes(),
            disk: RepairDisk::new(disk, geometry, options.is_dry_run),
            geometry,
            options,
            prompter,
            was_repair_interrupted: superblock.lock_protocol.starts_with(FSCK_PREFIX),
            superblock,
            map: AllocationMap::default(),
            inodes: BTreeMap::new(),
            duplicates: Default::default(),
            directory_owners: HashMap::new(),
            orphaned_leaves: HashMap::new(),
            changed_owners: BTreeSet::new(),
            outcome: RepairOutcome::default(),
        }
    }

    pub fn finish(mut self) -> RepairResult<RepairOutcome> {
        let result = self.run_steps();
        match result {
            Err(RepairError::Io(_)) if self.disk.is_overlay_full() => return Err(RepairError::OverlayFull),
            Err(RepairError::Io(error)) => return Err(error.into()),
            _ => {}
        }

        self.disk.flush()?;
        self.outcome.has_fsck_marker = self.disk.has_unrecorded_blocks
            || self.was_repair_interrupted && (result.is_err() || self.disk.is_dry_run);

        if self.outcome.repaired > 0 && !self.outcome.has_fsck_marker {
            self.disk.replace_protocol_prefix(FSCK_PREFIX, LOCK_PREFIX)?;
        }

        result?;
        if self.outcome.unrepaired == 0 {
            self.verify()?;
        }

        Ok(self.outcome)
    }

    fn run_steps(&mut self) -> RepairResult {
        self.find_master()?;
        self.replay()?;
        self.load_groups()?;
        self.find_root()?;
        self.scan_references()?;
        self.repair_superblock()?;
        self.free_unlinked()?;
        self.claim_directory_blocks()?;
        self.repair_inodes()?;

        // Flush, so that inodes point to their cloned blocks before any original block is modified.
        self.disk.flush()?;
        self.repair_directories()?;
        self.progress(RepairPass::System, 0, 1);
        self.create_master_and_root()?;

        let system = self.repair_system_files()?;
        self.link_into_lost_found()?;
        self.repair_link_counts()?;
        self.repair_inum_ranges(&system)?;
        self.repair_quotas(&system)?;
        self.repair_bitmaps()?;

        self.repair_statfs(&system)
    }

    fn verify(&mut self) -> RepairResult {
        self.progress(RepairPass::Verify, 0, 1);

        // The checker builds its own tables.
        (self.map, self.inodes) = Default::default();
        let faults = match crate::check::check(&mut self.disk) {
            Ok(report) => report.faults,
            Err(FsReadError::Io(error)) => return Err(error.into()),
            Err(FsReadError::Corrupt(fault)) => vec![fault],
            Err(missing) => {
                vec![fault(self.superblock.block(), "the directory entry count", 0u64, missing.to_string())]
            }
        };

        for fault in faults {
            self.report_unrepaired(fault, "Run fsck.gfs2 again");
        }
        Ok(())
    }

    pub fn progress(&mut self, pass: RepairPass, done: usize, all: usize) {
        self.prompter.progress(pass, done as u64, all as u64);
    }

    /// Asks the prompter, and returns whether the repair is to be written to the disk.
    fn confirm_repair(&mut self, finding: &Finding) -> RepairResult<bool> {
        let decision = if self.disk.is_dry_run {
            self.prompter.report(finding);
            RepairDecision::No
        } else {
            self.prompter.prompt(finding)
        };

        match decision {
            RepairDecision::Stop => return Err(RepairError::Stopped),
            RepairDecision::No => self.outcome.unrepaired += 1,
            RepairDecision::Yes => {
                if self.outcome.repaired == 0 {
                    self.disk.replace_protocol_prefix(LOCK_PREFIX, FSCK_PREFIX)?;
                }
                self.outcome.repaired += 1;
            }
        }

        Ok(decision == RepairDecision::Yes)
    }

    /// Offers a repair that the caller makes whatever the answer is. If the repair is declined, it and all later repairs are made only
    /// in memory.
    pub fn offer_required_repair(&mut self, fault: FieldFault, remedy: &'static str) -> RepairResult {
        self.disk.is_dry_run |= !self.confirm_repair(&Finding { fault, remedy, is_risky: false })?;
        Ok(())
    }

    /// Like `offer_required_repair`, for a repair that discards something.
    pub fn offer_risky_repair(&mut self, fault: FieldFault, remedy: &'static str) -> RepairResult {
        self.disk.is_dry_run |= !self.confirm_repair(&Finding { fault, remedy, is_risky: true })?;
        Ok(())
    }

    /// Like `offer_required_repair`, for fields that are set to their expected values.
    pub fn offer_field_repairs(&mut self, faults: Vec<FieldFault>) -> RepairResult {
        faults.into_iter().try_for_each(|fault| self.offer_required_repair(fault, "Correct the value"))
    }

    /// Offers to correct a count that nothing depends on. Returns whether the repair was accepted.
    pub fn offer_count_repair(&mut self, fault: FieldFault) -> RepairResult<bool> {
        self.confirm_repair(&Finding { fault, remedy: "Correct the value", is_risky: false })
    }

    pub fn report_unrepaired(&mut self, fault: FieldFault, remedy: &'static str) {
        self.outcome.unrepaired += 1;
        self.prompter.report(&Finding { fault, remedy, is_risky: false });
    }

    /// Reports that the repair at block `at` ran out of space, and lets the run continue.
    pub fn tolerate_no_space<T>(&mut self, at: u64, result: RepairResult<T>) -> RepairResult<Option<T>> {
        let Err(RepairError::Full(needed)) = result else { return result.map(Some) };
        let problem = fault(
            at,
            "the number of blocks needed for the repair",
            needed,
            "must not exceed the number of free blocks",
        );

        self.report_unrepaired(problem, "Remove files or grow the file system, and run fsck.gfs2 again");
        Ok(None)
    }

    /// Calls `visit` for the blocks from `from` up to `end`, until it returns a value.
    pub fn scan_blocks<T>(
        &mut self,
        from: u64,
        end: u64,
        mut visit: impl FnMut(u64, &[u8]) -> Option<T>,
    ) -> RepairResult<Option<T>> {
        let bytes = self.geometry.block_bytes;
        let mut piece = vec![0; IO_BYTES_MAX.min(end.saturating_sub(from).min(1 << 20) as usize * bytes)];

        for first in (from..end).step_by(IO_BYTES_MAX / bytes) {
            let count = (end - first).min((IO_BYTES_MAX / bytes) as u64) as usize;
            self.disk.read(first * self.geometry.bytes(), &mut piece[..count * bytes])?;

            let mut blocks = (first..).zip(piece[..count * bytes].chunks_exact(bytes));
            if let Some(found) = blocks.find_map(|(at, block)| visit(at, block)) {
                return Ok(Some(found));
            }
        }

        Ok(None)
    }
}
