//! Repairs the superblock: the block size, the master and root directories, and the other fields.

use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{
    Dinode, DinodeFlags, Disk, FORMAT_OLD, FORMAT_XATTR, Geometry, Inum, LOCK_PROTOCOLS, MULTIHOST_FORMAT,
    MetaType, SUPERBLOCK_OFFSET, Superblock, text,
};
use crate::repair::RepairError;
use crate::repair::disk_writer::FSCK_PREFIX;
use crate::repair::run::{IO_BYTES_MAX, RepairResult, RepairRun, differences, fault, resembles};

/// How far to search for an inode that reveals the block size. The first journal's inode is near the start.
const SEARCHED_BYTES_MAX: u64 = 64 << 20;

/// Returns the block size, if `bytes` start with a dinode whose recorded block number is consistent with the disk offset `offset`.
fn block_size_from_dinode(offset: u64, bytes: &[u8]) -> Option<Geometry> {
    let addr = MetaType::Dinode.is(bytes).then(|| Dinode::read(bytes).inum.addr)?;
    let size = offset.checked_div(addr).filter(|size| size * addr == offset)?;
    Geometry::new(size.try_into().ok()?)
}

/// Reads the superblock, and derives the block size from the inodes on the disk.
pub fn find(disk: &mut dyn Disk) -> RepairResult<(Superblock, Geometry)> {
    let size = disk.size_bytes() / 512 * 512;
    if size < 4 * SUPERBLOCK_OFFSET {
        return Err(RepairError::NoFileSystem);
    }

    let mut sector = [0; 512];
    disk.read(SUPERBLOCK_OFFSET, &mut sector)?;

    let superblock = Superblock::read(&sector);
    for inum in [superblock.master, superblock.root] {
        let offset = inum.addr.saturating_mul(superblock.block_bytes.into());
        if offset <= size - 512 {
            disk.read(offset, &mut sector)?;
            if let Some(geometry) = block_size_from_dinode(offset, &sector) {
                return Ok((superblock, geometry));
            }
        }
    }

    let end = size.min(SEARCHED_BYTES_MAX);
    for first in (SUPERBLOCK_OFFSET..end).step_by(IO_BYTES_MAX) {
        let mut piece = vec![0; (end - first).min(IO_BYTES_MAX as u64) as usize];
        disk.read(first, &mut piece)?;

        let mut sectors = (first..).step_by(512).zip(piece.chunks_exact(512));
        if let Some(geometry) = sectors.find_map(|(offset, sector)| block_size_from_dinode(offset, sector)) {
            return Ok((superblock, geometry));
        }
    }

    Err(RepairError::NoFileSystem)
}

fn text_field(text: &[u8]) -> [u8; 64] {
    let mut field = [0; 64];
    let printable = text.iter().take_while(|byte| (0x20..0x7f).contains(*byte));
    for (slot, byte) in field.iter_mut().take(63).zip(printable) {
        *slot = *byte;
    }
    field
}

impl RepairRun<'_> {
    /// The block of the superblock.
    pub fn superblock_addr(&self) -> u64 {
        SUPERBLOCK_OFFSET / self.geometry.bytes()
    }

    /// If there is a directory at `at`, returns whether it is its own parent and whether it is a system directory.
    fn probe_directory(&mut self, at: u64) -> RepairResult<Option<(bool, bool)>> {
        let Some(directory) = self.peek_directory(at)? else { return Ok(None) };
        let evidence = [
            directory.dinode.has(DinodeFlags::SYSTEM),
            directory.find(b"jindex").is_some(),
            directory.find(b"per_node").is_some(),
        ];

        let is_system = evidence[0] && (evidence[1] || evidence[2] || at != self.superblock.root.addr)
            || evidence[1] && evidence[2] && at == self.superblock.master.addr;
        Ok(Some((directory.find(b"..").is_some_and(|parent| parent.addr == at), is_system)))
    }

    /// Finds the master or root directory: the one in the superblock, or a better candidate from the bitmaps. Returns 0 if there
    /// is none.
    fn find_master_or_root(&mut self, recorded: u64, is_master: bool) -> RepairResult<u64> {
        let candidate = self.probe_directory(recorded)?;
        if candidate == Some((true, is_master)) {
            return Ok(recorded);
        }

        if self.map.groups.is_empty() {
            self.read_groups(&[], None)?;
        }

        for number in 0..self.map.groups.len() {
            for at in self.map.unclaimed(number, &[BlockState::Dinode]) {
                if self.probe_directory(at)? == Some((true, is_master)) {
                    return Ok(at);
                }
            }
        }

        Ok(if candidate.is_some_and(|(_, is_system)| is_system == is_master) { recorded } else { 0 })
    }

    pub fn find_master(&mut self) -> RepairResult {
        self.superblock.master.addr = self.find_master_or_root(self.superblock.master.addr, true)?;
        self.map.groups.clear();
        Ok(())
    }

    pub fn find_root(&mut self) -> RepairResult {
        let root = self.find_master_or_root(self.superblock.root.addr, false)?;
        self.superblock.root.addr = if root == self.superblock.master.addr { 0 } else { root };
        Ok(())
    }

    pub fn repair_superblock(&mut self) -> RepairResult {
        let at = self.superblock_addr();
        let found = self.disk.block(at)?;
        let old = Superblock::read(&found);
        let inum =
            |addr: u64| Inum { formal: self.inodes.get(&addr).map_or(0, |summary| summary.formal), addr };
        let protocol = text(&old.lock_protocol).replacen("fsck_", "lock_", 1);

        let table = text_field(&old.lock_table);
        let is_known = LOCK_PROTOCOLS.contains(&protocol.as_str());
        let master = inum(self.superblock.master.addr);
        let root = inum(self.superblock.root.addr);

        // If in doubt, choose lock_dlm. A mount that demands a cluster is less harmful than nodes that write without locks.
        let is_nolock = match is_known {
            true => protocol == LOCK_PROTOCOLS[0],
            false => {
                old.lock_protocol[5..].starts_with(b"nolock")
                    || !table.contains(&b':') && self.peek_journals()?.len() < 2
            }
        };

        let is_lost = !resembles(MetaType::Superblock, &found);
        self.superblock = Superblock {
            format: if old.format == FORMAT_OLD { FORMAT_OLD } else { FORMAT_XATTR },
            multihost_format: MULTIHOST_FORMAT,
            block_bytes: self.geometry.block_bytes as u32,
            block_shift: self.geometry.block_bytes.trailing_zeros(),
            master,
            root,
            lock_protocol: text_field(LOCK_PROTOCOLS[usize::from(!is_nolock)].as_bytes()),
            lock_table: if is_lost && !is_known { [0; 64] } else { table },
            uuid: if is_lost && !is_known { self.options.uuid } else { old.uuid },
        };

        let before = self.outcome;
        if is_lost {
            let problem = fault(
                at,
                "the number of superblocks",
                0u64,
                "must be 1; use tunegfs2 to set the lock table of a new superblock",
            );

            self.offer_risky_repair(problem, "Create a new superblock")?;
            return self.write_superblock();
        }

        let mut expected = found.clone();

        // A missing directory is reported later, when one can be created.
        let or_old = |new: Inum, old| if new.addr == 0 { old } else { new };
        Superblock { master: or_old(master, old.master), root: or_old(root, old.root), ..self.superblock }
            .write(&mut expected);

        let mut faults = MetaType::Superblock.check(at, &found).list();
        faults.extend(differences(at, &Superblock::FIELDS[..6], &found, &expected));
        self.offer_field_repairs(faults)?;

        // By now, this run may have set the `fsck_` prefix itself.
        let lock_protocol =
            if self.was_repair_interrupted { old.lock_protocol } else { text_field(protocol.as_bytes()) };
        let is_padded = old.lock_protocol[protocol.len().min(64)..].iter().all(|byte| *byte == 0);

        let seen = Superblock {
            lock_protocol: if is_padded { lock_protocol } else { old.lock_protocol },
            lock_table: old.lock_table,
            ..self.superblock
        };

        for problem in seen.check(&found, self.blocks).list() {
            match (problem.field, is_known, is_nolock) {
                ("sb_lockproto", true, _) => {
                    self.offer_required_repair(problem, "Restore the lock protocol when this run completes")?;
                }
                ("sb_lockproto", _, true) => {
                    self.offer_risky_repair(problem, "Set the lock protocol to lock_nolock")?;
                }
                ("sb_lockproto", ..) => {
                    self.offer_risky_repair(problem, "Set the lock protocol to lock_dlm")?;
                }
                ("sb_locktable", ..) => {
                    self.offer_risky_repair(problem, "Truncate the lock table to its printable text")?;
                }
                _ => {}
            }
        }

        if self.outcome != before { self.write_superblock() } else { Ok(()) }
    }

    pub fn write_superblock(&mut self) -> RepairResult {
        let mut block = self.disk.block(self.superblock_addr())?;
        if !resembles(MetaType::Superblock, &block) {
            block.fill(0);
        }

        let mut marked = self.superblock;
        marked.lock_protocol[..FSCK_PREFIX.len()].copy_from_slice(FSCK_PREFIX);
        MetaType::Superblock.write_header(&mut block);
        marked.write(&mut block);
        self.disk.write_block(self.superblock_addr(), &block)?;

        Ok(self.disk.flush()?)
    }
}
