//! Ensures that each system directory and file exists, under its name and with valid content.

use gfs2_ondisk::resource_group::Index;
use gfs2_ondisk::{Dinode, DinodeFlags, InodeType, InumRange, MetaType, Quota, StatfsChange};

use crate::inode::{QUOTA_FORMAT, RINDEX_FORMAT};
use crate::run::{RepairResult, RepairRun, differences, fault};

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

/// The addresses of the valid system files. A file is missing if there was no space to repair it.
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
    /// Reads up to `most` bytes of a file in the master directory, as far as it is readable.
    pub fn peek_system_file(&mut self, name: &[u8], most: u64) -> RepairResult<Vec<u8>> {
        let master = self.peek_directory(self.superblock.master.addr)?;
        let Some(inum) = master.and_then(|master| master.find(name)) else { return Ok(Vec::new()) };
        let Some(inode) = self.inode_at(inum.addr, Some((inum.formal, InodeType::File as u16)))? else {
            return Ok(Vec::new());
        };
        if inode.known.kind != InodeType::File {
            return Ok(Vec::new());
        }
        self.bytes(&inode.dinode, &inode.block, most)
    }

    fn bytes(&mut self, dinode: &Dinode, block: &[u8], most: u64) -> RepairResult<Vec<u8>> {
        let size = dinode.size.min(most) as usize;
        if dinode.is_stuffed() {
            return Ok(block[Dinode::BYTES..].iter().take(size).copied().collect());
        }
        let (mut bytes, each) = (vec![0; size], self.geometry.block_bytes);
        for (place, at) in self.list(dinode, block)?.content {
            if let Some(part) = bytes.chunks_mut(each).nth(place as usize) {
                part.copy_from_slice(&self.store.block(at)?[..part.len()]);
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
                    fault(self.first(), field, 0u64, "has to name a directory, and none was found"),
                    "Make one",
                )?;
                let inum = self.create(0o40_755, flags | DinodeFlags::JDATA, 0)?;
                *if is_master { &mut self.superblock.master } else { &mut self.superblock.root } = inum;
                self.put_superblock()?;
            }
        }
        Ok(())
    }

    pub fn repair_system_files(&mut self) -> RepairResult<SystemInodes> {
        let master = self.superblock.master.addr;
        self.repair_system_flags(master, None)?;
        self.prune(master, &MASTER_ENTRIES.map(String::from))?;
        let jindex = self.own(master, "jindex", SystemFileRole::Journals)?;
        let per_node = self.own(master, "per_node", SystemFileRole::PerNode)?;
        let mut own = SystemInodes {
            inum: self.own(master, "inum", SystemFileRole::Small(8))?,
            statfs: self.own(master, "statfs", SystemFileRole::Small(StatfsChange::BYTES))?,
            quota: self.own(master, "quota", SystemFileRole::Quota)?,
            ..SystemInodes::default()
        };
        self.own(master, "rindex", SystemFileRole::Rindex)?;
        let (Some(jindex), Some(per_node)) = (jindex, per_node) else { return Ok(own) };
        let (journals, others) = (self.directory(jindex)?.names.len(), self.directory(per_node)?.names.len());
        let count = journals.saturating_sub(2).max(others.saturating_sub(1) / 3).clamp(1, JOURNALS_MAX);
        let numbered = |names: &[&str]| {
            (0..count)
                .flat_map(|jid| names.iter().map(move |name| format!("{name}{jid}")))
                .collect::<Vec<_>>()
        };
        self.prune(jindex, &numbered(&["journal"]))?;
        self.prune(per_node, &numbered(&PER_NODE_ENTRIES))?;
        let mut size = None;
        for jid in 0..count {
            own.inum_ranges.extend(self.own(
                per_node,
                &format!("inum_range{jid}"),
                SystemFileRole::Small(InumRange::BYTES),
            )?);
            own.statfs_changes.extend(self.own(
                per_node,
                &format!("statfs_change{jid}"),
                SystemFileRole::Small(StatfsChange::BYTES),
            )?);
            own.quota_changes.extend(self.own(
                per_node,
                &format!("quota_change{jid}"),
                SystemFileRole::QuotaChange,
            )?);
            if let Some(at) = self.own(jindex, &format!("journal{jid}"), SystemFileRole::Journal)? {
                let done = self.repair_journal(at, jid, size);
                size = self.tolerate_no_space(at, done)?.or(size);
            }
        }
        Ok(own)
    }

    /// Removes entries that do not belong in a system directory.
    fn prune(&mut self, at: u64, wanted: &[String]) -> RepairResult {
        for name in self.directory(at)?.names {
            if name.name != b"."
                && name.name != b".."
                && !wanted.iter().any(|known| known.as_bytes() == name.name)
            {
                let right = format!(
                    "has to be 0 for {:?} in this directory of the file system's own",
                    String::from_utf8_lossy(&name.name)
                );
                self.settle(fault(at, "the number of its names", 1u64, right), "Remove the name")?;
                let done = self.unlink(at, &name.name);
                self.tolerate_no_space(at, done)?;
            }
        }
        Ok(())
    }

    fn own(&mut self, directory: u64, name: &str, role: SystemFileRole) -> RepairResult<Option<u64>> {
        let done = self.named(directory, name, role).and_then(|at| {
            self.repair_system_flags(at, Some(role))?;
            self.repair_system_content(at, role).map(|()| at)
        });
        self.tolerate_no_space(directory, done)
    }

    /// The inode for a system file's name: the one that has the name, a lost inode that fits, or a new one.
    fn named(&mut self, directory: u64, name: &str, role: SystemFileRole) -> RepairResult<u64> {
        let kind = if matches!(role, SystemFileRole::Journals | SystemFileRole::PerNode) {
            InodeType::Directory
        } else {
            InodeType::File
        };
        let found = self.directory(directory)?.find(name.as_bytes()).map(|inum| inum.addr);
        if let Some(at) =
            found.filter(|at| self.inodes.get(at).is_some_and(|known| known.kind == kind && known.names == 1))
        {
            return Ok(at);
        }
        let mut spare = None;
        for at in self.lost() {
            if spare.is_none()
                && self.inodes.get(&at).is_some_and(|known| known.is_system && known.kind == kind)
                && self.fits(at, role)?
            {
                spare = Some(at);
            }
        }
        let wrong = fault(
            directory,
            "the number of its names",
            0u64,
            format!("has to be 1 for the file system's {name}"),
        );
        match (spare, role) {
            (Some(_), _) => self.settle(wrong, "Give the name to the inode that lost it")?,
            (_, SystemFileRole::Quota | SystemFileRole::Journal) => {
                self.offer_risky_repair(wrong, "Make an empty one")?;
            }
            _ => self.settle(wrong, "Make it anew")?,
        }
        self.unlink(directory, name.as_bytes())?;
        let flags = DinodeFlags::SYSTEM
            | if matches!(role, SystemFileRole::Journal | SystemFileRole::QuotaChange) {
                0
            } else {
                DinodeFlags::JDATA
            };
        let at = match spare {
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
    fn fits(&mut self, at: u64, role: SystemFileRole) -> RepairResult<bool> {
        let block = self.store.block(at)?;
        let dinode = Dinode::read(&block);
        let begins = |run: &mut Self, start: &str| {
            Ok(run.directory(at)?.names.iter().any(|name| name.name.starts_with(start.as_bytes())))
        };
        let is_index = dinode.payload_format == RINDEX_FORMAT
            || dinode.size == (self.map.parts.len() * Index::BYTES) as u64;
        match role {
            SystemFileRole::Journals => begins(self, "journal"),
            SystemFileRole::PerNode => begins(self, "inum_range"),
            SystemFileRole::Journal | SystemFileRole::QuotaChange => {
                let first = self.list(&dinode, &block)?.content.first().map(|(_, at)| *at);
                let Some(first) = first.filter(|_| !dinode.has(DinodeFlags::JDATA)) else { return Ok(false) };
                let is_changes = MetaType::QuotaChange.is(&self.store.block(first)?);
                Ok(if role == SystemFileRole::Journal {
                    !is_changes && dinode.size >= 8 * MIB
                } else {
                    is_changes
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
        let found = self.store.block(at)?;
        let mut dinode = Dinode::read(&found);
        dinode.flags |= DinodeFlags::SYSTEM;
        let format = [(SystemFileRole::Rindex, RINDEX_FORMAT), (SystemFileRole::Quota, QUOTA_FORMAT)]
            .into_iter()
            .find(|(of, _)| Some(*of) == role);
        if !dinode.is_directory() && dinode.payload_format != 0 {
            dinode.payload_format = format.map_or(0, |(_, format)| format);
        }
        let mut right = found.clone();
        dinode.write(&mut right);
        if right == found {
            return Ok(());
        }
        self.settle_all(differences(at, Dinode::FIELDS, &found, &right))?;
        self.put_inode(&dinode, found)
    }

    fn repair_system_content(&mut self, at: u64, role: SystemFileRole) -> RepairResult {
        let block = self.store.block(at)?;
        let dinode = Dinode::read(&block);
        match role {
            SystemFileRole::Small(size) if dinode.size != size as u64 || !dinode.is_stuffed() => {
                self.settle(
                    fault(at, "di_size", dinode.size, format!("has to be {size}, all of it in the inode")),
                    "Write the file anew",
                )?;
                self.rebuild_system_file(at, size as u64, &|_, _, _| ())
            }
            SystemFileRole::Quota if dinode.size == 0 => {
                self.settle(
                    fault(at, "di_size", 0u64, "has to have room for the records of root"),
                    "Write the file anew",
                )?;
                self.rebuild_system_file(at, 2 * Quota::BYTES as u64, &|_, _, _| ())
            }
            SystemFileRole::Quota if !dinode.size.is_multiple_of(Quota::BYTES as u64) => {
                let each = Quota::BYTES as u64;
                let most = if dinode.is_stuffed() { self.geometry.stuffed_bytes() } else { i64::MAX as u64 };
                let size = dinode.size.next_multiple_of(each).min(most / each * each);
                self.settle(
                    fault(at, "di_size", dinode.size, format!("has to be a multiple of {each}: {size}")),
                    "Set it",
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
        let mut right = vec![0; self.map.parts.len() * Index::BYTES];
        right
            .chunks_exact_mut(Index::BYTES)
            .zip(&self.map.parts)
            .for_each(|(place, part)| part.index.write(place));
        let found = self.bytes(dinode, block, right.len() as u64)?;
        let entries = found.chunks_exact(Index::BYTES).zip(right.chunks_exact(Index::BYTES));
        let first = entries.enumerate().find_map(|(number, (found, right))| {
            let wrong = differences(at, Index::FIELDS, found, right).into_iter().next()?;
            Some(fault(at, wrong.field, wrong.found, format!("{} for resource group {number}", wrong.right)))
        });
        let size = fault(
            at,
            "di_size",
            dinode.size,
            format!("has to be {} for {} resource groups", right.len(), self.map.parts.len()),
        );
        let Some(wrong) = (dinode.size != right.len() as u64).then_some(size).or(first) else {
            return Ok(());
        };
        match self.map.parts.iter().any(|part| part.is_guessed) {
            true => self.offer_risky_repair(
                wrong,
                "Write the index anew, by the groups' headers and, where these are gone, their places",
            )?,
            false => self.settle(wrong, "Write the index anew, by the groups' headers")?,
        }
        let each = self.geometry.block_bytes;
        self.rebuild_system_file(at, right.len() as u64, &|place, _, block| {
            block.iter_mut().zip(&right[place as usize * each..]).for_each(|(place, byte)| *place = *byte);
        })
    }

    fn repair_quota_change(&mut self, dinode: &Dinode, block: &[u8]) -> RepairResult {
        let (at, bytes) = (dinode.inum.addr, self.geometry.bytes());
        let walk = self.list(dinode, block)?;
        let size = (walk.reached.saturating_mul(bytes)).clamp(MIB, 64 * MIB).next_multiple_of(MIB);
        let mut wrong = (dinode.size != size || walk.unbroken() as u64 * bytes != size)
            .then(|| fault(at, "di_size", dinode.size, format!("has to be {size}, without holes")));
        for (_, part) in &walk.content {
            if wrong.is_none() {
                wrong = MetaType::QuotaChange.check(*part, &self.store.block(*part)?).first().err();
            }
        }
        let Some(wrong) = wrong else { return Ok(()) };
        self.settle(wrong, "Write the node's file of quota changes anew")?;
        self.rebuild_system_file(at, size, &|_, _, block| MetaType::QuotaChange.begin(block))
    }
}
