//! Ensures that each system directory and file exists, under its name and with valid content.

use crate::ondisk::resource_group::Index;
use crate::ondisk::{Dinode, DinodeFlags, InodeType, InumRange, MetaType, Quota, StatfsChange};
use crate::repair::inode::{QUOTA_FORMAT, RINDEX_FORMAT};
use crate::repair::run::{RepairResult, RepairRun, differences, fault};

/// The maximum number of journals to look for.
pub const JOURNALS_MAX: usize = 4096;
const MIB: u64 = 1 << 20;
const MASTER_ENTRIES: [&str; 6] = ["jindex", "per_node", "inum", "statfs", "rindex", "quota"];
const PER_NODE_ENTRIES: [&str; 3] = ["inum_range", "statfs_change", "quota_change"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SystemFileRole {
    Journals,
    PerNode,
    Journal,
    QuotaChange,
    Quota,
    Rindex,
    /// A stuffed file of this many bytes.
    Small(usize),
}

/// The addresses of the valid system files. A file is omitted if there was no space to repair it.
#[derive(Default)]
pub struct SystemInodes {
    pub inum: Option<u64>,
    pub statfs: Option<u64>,
    pub quota: Option<u64>,
    pub inum_ranges: Vec<u64>,
    pub statfs_changes: Vec<u64>,
    pub quota_changes: Vec<u64>,
}

impl RepairRun<'_> {
    /// Reads up to `max_bytes` bytes of a file in the master directory, as far as it is readable.
    pub fn peek_system_file(&mut self, name: &[u8], max_bytes: u64) -> RepairResult<Vec<u8>> {
        let master = self.peek_directory(self.superblock.master.addr)?;
        let Some(inum) = master.and_then(|master| master.find(name)) else { return Ok(Vec::new()) };
        let Some(inode) = self.inode_at(inum.addr, Some((inum.formal, InodeType::File as u16)))? else {
            return Ok(Vec::new());
        };
        if inode.summary.kind != InodeType::File {
            return Ok(Vec::new());
        }

        self.read_file(&inode.dinode, &inode.block, max_bytes)
    }

    fn read_file(&mut self, dinode: &Dinode, block: &[u8], max_bytes: u64) -> RepairResult<Vec<u8>> {
        let size = dinode.size.min(max_bytes) as usize;
        if dinode.is_stuffed() {
            return Ok(block[Dinode::BYTES..].iter().take(size).copied().collect());
        }

        let mut bytes = vec![0; size];
        let block_bytes = self.geometry.block_bytes;

        for (slot, at) in self.list_blocks(dinode, block)?.mapped_blocks {
            if let Some(part) = bytes.chunks_mut(block_bytes).nth(slot as usize) {
                part.copy_from_slice(&self.disk.block(at)?[..part.len()]);
            }
        }
        Ok(bytes)
    }

    /// Creates the master directory and the root if they are missing.
    pub fn create_master_and_root(&mut self) -> RepairResult {
        for (field, flags) in [("sb_master_dir", DinodeFlags::SYSTEM), ("sb_root_dir", 0)] {
            let is_master = flags != 0;
            if (if is_master { self.superblock.master } else { self.superblock.root }).addr == 0 {
                self.offer_risky_repair(
                    fault(
                        self.superblock_addr(),
                        field,
                        0u64,
                        "must point to a directory, but none was found",
                    ),
                    "Create the directory",
                )?;

                let inum = self.create(0o40_755, flags | DinodeFlags::JDATA, 0)?;
                *if is_master { &mut self.superblock.master } else { &mut self.superblock.root } = inum;
                self.write_superblock()?;
            }
        }
        Ok(())
    }

    pub fn repair_system_files(&mut self) -> RepairResult<SystemInodes> {
        let master = self.superblock.master.addr;
        self.repair_system_flags(master, None)?;
        self.remove_unexpected_entries(master, &MASTER_ENTRIES.map(String::from))?;

        let jindex = self.repair_system_file(master, "jindex", SystemFileRole::Journals)?;
        let per_node = self.repair_system_file(master, "per_node", SystemFileRole::PerNode)?;
        let mut system = SystemInodes {
            inum: self.repair_system_file(master, "inum", SystemFileRole::Small(8))?,
            statfs: self.repair_system_file(master, "statfs", SystemFileRole::Small(StatfsChange::BYTES))?,
            quota: self.repair_system_file(master, "quota", SystemFileRole::Quota)?,
            ..SystemInodes::default()
        };

        self.repair_system_file(master, "rindex", SystemFileRole::Rindex)?;
        let (Some(jindex), Some(per_node)) = (jindex, per_node) else { return Ok(system) };
        let journals = self.directory(jindex)?.entries.len();
        let per_node_entries = self.directory(per_node)?.entries.len();
        let count =
            journals.saturating_sub(2).max(per_node_entries.saturating_sub(1) / 3).clamp(1, JOURNALS_MAX);

        let numbered = |names: &[&str]| {
            (0..count)
                .flat_map(|jid| names.iter().map(move |name| format!("{name}{jid}")))
                .collect::<Vec<_>>()
        };

        self.remove_unexpected_entries(jindex, &numbered(&["journal"]))?;
        self.remove_unexpected_entries(per_node, &numbered(&PER_NODE_ENTRIES))?;

        let mut size = None;
        for jid in 0..count {
            system.inum_ranges.extend(self.repair_system_file(
                per_node,
                &format!("inum_range{jid}"),
                SystemFileRole::Small(InumRange::BYTES),
            )?);

            system.statfs_changes.extend(self.repair_system_file(
                per_node,
                &format!("statfs_change{jid}"),
                SystemFileRole::Small(StatfsChange::BYTES),
            )?);

            system.quota_changes.extend(self.repair_system_file(
                per_node,
                &format!("quota_change{jid}"),
                SystemFileRole::QuotaChange,
            )?);

            if let Some(at) =
                self.repair_system_file(jindex, &format!("journal{jid}"), SystemFileRole::Journal)?
            {
                let done = self.repair_journal(at, jid, size);
                size = self.tolerate_no_space(at, done)?.or(size);
            }
        }

        Ok(system)
    }

    /// Removes entries that do not belong in a system directory.
    fn remove_unexpected_entries(&mut self, at: u64, wanted: &[String]) -> RepairResult {
        for entry in self.directory(at)?.entries {
            if entry.name != b"."
                && entry.name != b".."
                && !wanted.iter().any(|wanted| wanted.as_bytes() == entry.name)
            {
                let expected = format!(
                    "must be 0 for {:?} in this system directory",
                    String::from_utf8_lossy(&entry.name)
                );

                self.offer_required_repair(
                    fault(at, "the directory entry count", 1u64, expected),
                    "Remove the entry",
                )?;

                let done = self.unlink(at, &entry.name);
                self.tolerate_no_space(at, done)?;
            }
        }
        Ok(())
    }

    fn repair_system_file(
        &mut self,
        directory: u64,
        name: &str,
        role: SystemFileRole,
    ) -> RepairResult<Option<u64>> {
        let done = self.find_or_create_system_inode(directory, name, role).and_then(|at| {
            self.repair_system_flags(at, Some(role))?;
            self.repair_system_content(at, role).map(|()| at)
        });
        self.tolerate_no_space(directory, done)
    }

    /// The inode of the system file `name`: the one that is linked under that name, a lost inode that fits the role, or a new one.
    fn find_or_create_system_inode(
        &mut self,
        directory: u64,
        name: &str,
        role: SystemFileRole,
    ) -> RepairResult<u64> {
        let kind = if matches!(role, SystemFileRole::Journals | SystemFileRole::PerNode) {
            InodeType::Directory
        } else {
            InodeType::File
        };

        let found = self.directory(directory)?.find(name.as_bytes()).map(|inum| inum.addr);
        if let Some(at) = found.filter(|at| {
            self.inodes.get(at).is_some_and(|summary| summary.kind == kind && summary.kept_links == 1)
        }) {
            return Ok(at);
        }

        let mut lost_inode = None;
        for at in self.lost_inodes() {
            if lost_inode.is_none()
                && self.inodes.get(&at).is_some_and(|summary| summary.is_system && summary.kind == kind)
                && self.matches_role(at, role)?
            {
                lost_inode = Some(at);
            }
        }

        let problem = fault(
            directory,
            "the directory entry count",
            0u64,
            format!("must be 1 for the system inode {name}"),
        );

        match (lost_inode, role) {
            (Some(_), _) => self.offer_required_repair(problem, "Relink the lost inode")?,
            (_, SystemFileRole::Quota | SystemFileRole::Journal) => {
                self.offer_risky_repair(problem, "Create an empty file")?;
            }
            _ => self.offer_required_repair(problem, "Recreate the inode")?,
        }

        self.unlink(directory, name.as_bytes())?;
        let flags = DinodeFlags::SYSTEM
            | if matches!(role, SystemFileRole::Journal | SystemFileRole::QuotaChange) {
                0
            } else {
                DinodeFlags::JDATA
            };

        let at = match lost_inode {
            Some(at) => at,
            None => {
                self.create(
                    if kind == InodeType::Directory { 0o40_700 } else { 0o100_600 },
                    flags,
                    directory,
                )?
                .addr
            }
        };

        self.link(directory, &[(name.into(), at)])?;
        Ok(at)
    }

    /// Whether a lost inode looks like a system file with this role.
    fn matches_role(&mut self, at: u64, role: SystemFileRole) -> RepairResult<bool> {
        let block = self.disk.block(at)?;
        let dinode = Dinode::read(&block);
        let has_entry_with_prefix = |run: &mut Self, start: &str| {
            Ok(run.directory(at)?.entries.iter().any(|entry| entry.name.starts_with(start.as_bytes())))
        };
        let is_index = dinode.payload_format == RINDEX_FORMAT
            || dinode.size == (self.map.groups.len() * Index::BYTES) as u64;

        match role {
            SystemFileRole::Journals => has_entry_with_prefix(self, "journal"),
            SystemFileRole::PerNode => has_entry_with_prefix(self, "inum_range"),
            SystemFileRole::Journal | SystemFileRole::QuotaChange => {
                let first = self.list_blocks(&dinode, &block)?.mapped_blocks.first().map(|(_, at)| *at);
                let Some(first) = first.filter(|_| !dinode.has(DinodeFlags::JDATA)) else { return Ok(false) };
                let is_quota_change = MetaType::QuotaChange.is(&self.disk.block(first)?);
                Ok(if role == SystemFileRole::Journal {
                    !is_quota_change && dinode.size >= 8 * MIB
                } else {
                    is_quota_change
                })
            }
            SystemFileRole::Quota => {
                let has_records = dinode.has(DinodeFlags::JDATA)
                    && dinode.size > 0
                    && dinode.size.is_multiple_of(Quota::BYTES as u64);
                Ok(dinode.payload_format == QUOTA_FORMAT || has_records && !is_index)
            }
            SystemFileRole::Rindex => Ok(is_index),
            SystemFileRole::Small(_) => Ok(false),
        }
    }

    /// Corrects a system inode's SYSTEM flag and payload format.
    fn repair_system_flags(&mut self, at: u64, role: Option<SystemFileRole>) -> RepairResult {
        let found = self.disk.block(at)?;
        let mut dinode = Dinode::read(&found);
        dinode.flags |= DinodeFlags::SYSTEM;

        let format = [(SystemFileRole::Rindex, RINDEX_FORMAT), (SystemFileRole::Quota, QUOTA_FORMAT)]
            .into_iter()
            .find(|(of, _)| Some(*of) == role);

        if !dinode.is_directory() && dinode.payload_format != 0 {
            dinode.payload_format = format.map_or(0, |(_, format)| format);
        }

        let mut expected = found.clone();
        dinode.write(&mut expected);

        if expected == found {
            return Ok(());
        }

        self.offer_field_repairs(differences(at, Dinode::FIELDS, &found, &expected))?;
        self.write_inode(&dinode, found)
    }

    fn repair_system_content(&mut self, at: u64, role: SystemFileRole) -> RepairResult {
        let block = self.disk.block(at)?;
        let dinode = Dinode::read(&block);

        match role {
            SystemFileRole::Small(size) if dinode.size != size as u64 || !dinode.is_stuffed() => {
                self.offer_required_repair(
                    fault(
                        at,
                        "di_size",
                        dinode.size,
                        format!("must be {size}, with all data stuffed in the inode"),
                    ),
                    "Rewrite the file",
                )?;
                self.rebuild_system_file(at, size as u64, &|_, _, _| ())
            }
            SystemFileRole::Quota if dinode.size == 0 => {
                self.offer_required_repair(
                    fault(at, "di_size", 0u64, "must be large enough for root's quota records"),
                    "Rewrite the file",
                )?;
                self.rebuild_system_file(at, 2 * Quota::BYTES as u64, &|_, _, _| ())
            }
            SystemFileRole::Quota if !dinode.size.is_multiple_of(Quota::BYTES as u64) => {
                let record_bytes = Quota::BYTES as u64;
                let max_bytes =
                    if dinode.is_stuffed() { self.geometry.stuffed_bytes() } else { i64::MAX as u64 };
                let size =
                    dinode.size.next_multiple_of(record_bytes).min(max_bytes / record_bytes * record_bytes);

                self.offer_required_repair(
                    fault(
                        at,
                        "di_size",
                        dinode.size,
                        format!("must be {size}, a multiple of {record_bytes}"),
                    ),
                    "Correct the value",
                )?;

                self.change_dinode(at, |dinode, _| dinode.size = size)
            }
            SystemFileRole::Rindex => self.repair_rindex(&dinode, &block),
            SystemFileRole::QuotaChange => self.repair_quota_change(&dinode, &block),
            _ => Ok(()),
        }
    }

    fn repair_rindex(&mut self, dinode: &Dinode, block: &[u8]) -> RepairResult {
        let at = dinode.inum.addr;
        let mut expected = vec![0; self.map.groups.len() * Index::BYTES];
        for (slot, group) in expected.chunks_exact_mut(Index::BYTES).zip(&self.map.groups) {
            group.index.write(slot);
        }

        let found = self.read_file(dinode, block, expected.len() as u64)?;
        let entries = found.chunks_exact(Index::BYTES).zip(expected.chunks_exact(Index::BYTES));
        let first = entries.enumerate().find_map(|(number, (found, expected))| {
            let problem = differences(at, Index::FIELDS, found, expected).into_iter().next()?;
            Some(fault(
                at,
                problem.field,
                problem.found,
                format!("{} for resource group {number}", problem.expected),
            ))
        });

        let size = fault(
            at,
            "di_size",
            dinode.size,
            format!("must be {} for {} resource groups", expected.len(), self.map.groups.len()),
        );
        let Some(problem) = (dinode.size != expected.len() as u64).then_some(size).or(first) else {
            return Ok(());
        };

        match self.map.groups.iter().any(|group| group.is_guessed) {
            true => self.offer_risky_repair(
                problem,
                "Rebuild the index from the resource group headers, inferring the locations of lost ones",
            )?,
            false => {
                self.offer_required_repair(problem, "Rebuild the index from the resource group headers")?;
            }
        }

        let block_bytes = self.geometry.block_bytes;
        self.rebuild_system_file(at, expected.len() as u64, &|slot, _, block| {
            for (slot, byte) in block.iter_mut().zip(&expected[slot as usize * block_bytes..]) {
                *slot = *byte;
            }
        })
    }

    fn repair_quota_change(&mut self, dinode: &Dinode, block: &[u8]) -> RepairResult {
        let at = dinode.inum.addr;
        let bytes = self.geometry.bytes();
        let walk = self.list_blocks(dinode, block)?;
        let size = (walk.mapped_end.saturating_mul(bytes)).clamp(MIB, 64 * MIB).next_multiple_of(MIB);
        let mut problem = (dinode.size != size || walk.blocks_before_first_hole() as u64 * bytes != size)
            .then(|| fault(at, "di_size", dinode.size, format!("must be {size}, without holes")));

        for (_, part) in &walk.mapped_blocks {
            if problem.is_none() {
                problem = MetaType::QuotaChange.check(*part, &self.disk.block(*part)?).first().err();
            }
        }

        let Some(problem) = problem else { return Ok(()) };
        self.offer_required_repair(problem, "Rewrite the node's quota change file")?;
        self.rebuild_system_file(at, size, &|_, _, block| MetaType::QuotaChange.write_header(block))
    }
}
